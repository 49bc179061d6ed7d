"""Calls a tokenizer's chat template, and detects its conventions by rendering small test conversations."""

from __future__ import annotations

import json
import re
from collections.abc import Mapping, Sequence
from typing import Any

from fairlead.data.rendering.jinja import find_template_arguments, with_defaults, with_system_in_user
from fairlead.data.rendering.reasoning import ReasoningFormat
from fairlead.errors import DataError
from fairlead.images.markers import list_digests
from fairlead.images.processor import apply_chat_template
from fairlead.types import Message, Tools
from fairlead.utils.words import find_common_prefix

SYSTEM_IN_USER = "system_in_user"
"""An extra argument that Fairlead accepts for every chat template. It merges the system and first user messages."""
NO_SYSTEM_HINT = (
    f"set data.chat_template_kwargs={{{SYSTEM_IN_USER}: true}} to prepend it to the first user message, as Gemma's "
    "authors recommend; or remove it from the rows, or choose another data.template"
)
_MARKERS = re.compile(r"\{%-?\s*generation\s*-?%\}")
_EMPTY_TAGS = re.compile(r"<(\w+)>\s*</\1>")
_OPEN_TAG = re.compile(r"<(\w+)>\s*\Z")
_QUESTION = "Quartzite"
_ANSWER = "Xylophone"
_THOUGHT = "Zeppelin"
_USER = Message(role="user", content=_QUESTION)
_ASSISTANT = Message(role="assistant", content=_ANSWER)
_CALL = Message(
    role="assistant",
    content="",
    tool_calls=[{"id": "call00000", "type": "function", "function": {"name": _ANSWER, "arguments": {"a": 1}}}],
)
_RESULT = Message(role="tool", content="b", name=_ANSWER, tool_call_id="call00000")


class ChatTemplate:
    """A chat template with its ``arguments``. Raises DataError for an argument that the template does not read."""

    def __init__(self, tokenizer: Any, arguments: Mapping[str, Any]) -> None:
        self._tokenizer = tokenizer
        self._arguments = dict(arguments)
        self._moves_system = bool(self._arguments.pop(SYSTEM_IN_USER, False))
        self._check_arguments()
        added = [str(token) for token in tokenizer.added_tokens_decoder.values() if token.special]
        self._specials = {*tokenizer.all_special_tokens, *added} - {""}
        self._typed_content = self._json_arguments = self._null_content = False
        self.reasoning_key: str | None = None
        """The field of a message from which the template reads reasoning, if there is one."""
        self._find_message_format()
        self.end, self.suffix, self.next_role = self._find_end()
        """`end` is the token that ends a response, and `suffix` is that token with the text after it. `next_role` is
        the marker of the next user turn in templates that have no end token, such as GLM's."""
        self.call_end = self._find_call_end()
        """The token that ends a tool call, if it is not `end`."""
        self.reasoning = self._find_reasoning()
        self.marks = self._find_marks()

    def render(self, turns: Sequence[Message], tools: Tools, *, opens: bool) -> str:
        """Render the turns. With ``opens``, add the generation prompt."""
        from jinja2 import TemplateError

        try:
            messages = list(map(self._convert, turns))
            return apply_chat_template(self._tokenizer, messages, **self._build_arguments(turns, tools, opens))
        except (TemplateError, TypeError, ValueError) as error:
            if len(turns) > 1 and turns[0]["role"] == "system" and self.try_render(turns[1:], tools, opens=opens):
                raise DataError(f"the chat template rejects system messages: {error}", hint=NO_SYSTEM_HINT) from error
            raise DataError(
                f"the chat template rejects a conversation with the roles {', '.join(turn['role'] for turn in turns)}: "
                f"{error}",
                hint="correct the conversation, or choose another data.template",
            ) from error

    def try_render(self, turns: Sequence[Message], tools: Tools = (), *, opens: bool = False) -> str:
        """Render like `render`, but return an empty string if the template rejects the turns."""
        try:
            return self.render(turns, tools, opens=opens)
        except DataError:
            return ""

    def find_marked_spans(self, turns: Sequence[Message], tools: Tools) -> list[tuple[int, int]]:
        """Return the character ranges of the template's `{% generation %}` blocks."""
        from transformers.utils import chat_template_utils

        if not _MARKERS.search(self._get_template(tools)) or list_digests(turns):
            return []
        render: Any = chat_template_utils.render_jinja_template
        arguments = self._tokenizer.special_tokens_map | self._build_arguments(turns, tools, True)
        return render([list(map(self._convert, turns))], return_assistant_tokens_mask=True, **arguments)[1][0]

    def _build_arguments(self, turns: Sequence[Message], tools: Tools, opens: bool) -> dict[str, Any]:
        fixed = {
            "tools": _tools_to_list(tools),
            "chat_template": self._get_template(tools),
            "add_generation_prompt": opens,
        }
        return self._arguments | (turns[0].get("chat_template_kwargs", {}) if turns else {}) | fixed

    def _convert(self, turn: Message) -> dict[str, Any]:
        """Convert a turn to the message format that this template expects."""
        message: dict[str, Any] = {
            key: value for key, value in turn.items() if key not in ("counts", "chat_template_kwargs")
        }
        if self.reasoning_key and "reasoning_content" in message:
            message[self.reasoning_key] = message.pop("reasoning_content")
        if self._typed_content:
            message["content"] = [{"type": "text", "text": turn["content"]}]
        if calls := message.get("tool_calls"):
            if self._null_content:
                message["content"] = turn["content"] or None
            if self._json_arguments:
                message["tool_calls"] = [_encode_arguments(call) for call in calls]
        return message

    def _find_message_format(self) -> None:
        if _QUESTION not in self.try_render([_USER]):  # Multimodal templates may read only lists of typed parts.
            self._typed_content = True
            self._typed_content = _QUESTION in self.try_render([_USER])
        for options in ((False, False), (True, False), (False, True), (True, True), (False, False)):
            self._json_arguments, self._null_content = options
            if _ANSWER in self.try_render([_USER, _CALL]):
                break

    def _match_special(self, text: str) -> str:
        return max((token for token in self._specials if text.lstrip().startswith(token)), key=len, default="")

    def _find_end(self) -> tuple[str, str, str]:
        after = self.try_render([_USER, _ASSISTANT]).rpartition(_ANSWER)[2]
        in_history = self.try_render([_USER, _ASSISTANT, _USER]).rpartition(_ANSWER)[2]
        end = self._match_special(after)
        second = after.strip().removeprefix(end)
        if end and second in self._specials and in_history.startswith(after):
            end = second  # The first token only closes the message, and the second one ends the turn.
        end = end or self._tokenizer.eos_token or ""
        if end in after:
            return end, after[after.find(end) :], ""
        return end, end, self._match_special(in_history)

    def _find_call_end(self) -> str:
        text = self.try_render([_USER, _CALL])
        if _ANSWER not in text or self.end in text.rpartition(_ANSWER)[2]:
            return ""
        if self.next_role:
            continued = self.try_render([_USER, _CALL, _RESULT])
            return self._match_special(continued[len(text) :]) if continued.startswith(text) else ""
        return max((token for token in self._specials if text.rstrip().endswith(token)), key=len, default="")

    def _find_reasoning(self) -> ReasoningFormat:
        user: Message = {**_USER, "chat_template_kwargs": {"enable_thinking": True, "thinking": True}}
        prompt = self.try_render([user], opens=True)
        plain = self.try_render([user, _ASSISTANT])
        open_tag = _OPEN_TAG.search(prompt)
        for key in ("reasoning_content", "thinking", "reasoning"):
            self.reasoning_key = key
            before, thought, after = self.try_render([user, {**_ASSISTANT, "reasoning_content": _THOUGHT}]).partition(
                _THOUGHT
            )
            if not thought:
                continue
            closing = after.partition(_ANSWER)[0]
            tag = _OPEN_TAG.search(before)
            if tag and closing.strip() == f"</{tag[1]}>":
                return ReasoningFormat(tag[0], closing)
            opening = remove_common_prefix(before, prompt)
            header = plain[len(prompt) :].partition(_ANSWER)[0] if plain.startswith(prompt) else ""
            if not (opening.strip() and closing.strip()):
                return ReasoningFormat()
            return ReasoningFormat(opening, closing, header if header.strip() and closing.endswith(header) else "")
        self.reasoning_key = None
        if open_tag and not plain.startswith(prompt):
            return ReasoningFormat(open_tag[0], f"\n</{open_tag[1]}>\n\n")
        return ReasoningFormat()

    def _find_marks(self) -> list[str]:
        """Return the special tokens that appear between turns, except the tags of an empty reasoning block."""
        between = "".join(self.try_render([_USER, _ASSISTANT, _USER]).split(_QUESTION)[1:-1])
        text = _EMPTY_TAGS.sub("", between)
        tags = "" if self.reasoning.answer_header else "".join(self.reasoning.tags)
        return [token for token in self._specials if token in text and token not in tags]

    def _get_template(self, tools: Tools) -> str:
        template = self._tokenizer.get_chat_template(tools=_tools_to_list(tools))
        return with_system_in_user(template) if self._moves_system else template

    def as_jinja(self, *, has_bos: bool) -> str:
        plain = self._get_template(())
        with_tools = self._get_template(({},))
        if with_tools != plain:
            with_tools, plain = (template.removesuffix("\n") for template in (with_tools, plain))
            plain = f"{{%- if tools %}}\n{with_tools}{{%- else %}}\n{plain}{{%- endif %}}"
        return with_defaults(plain, self._arguments)

    def _check_arguments(self) -> None:
        if not self._arguments:
            return
        reserved = {"messages", "add_generation_prompt", *self._tokenizer.special_tokens_map}
        accepted = (
            find_template_arguments(self._get_template(())) | find_template_arguments(self._get_template(({},)))
        ) - reserved
        if unread := [name for name in self._arguments if name not in accepted]:
            raise DataError(
                f"data.chat_template_kwargs has {', '.join(unread)}, which the tokenizer's chat template does not read",
                hint=f"the template accepts {', '.join(sorted(accepted | {SYSTEM_IN_USER}))}",
            )


def remove_common_prefix(text: str, other: str) -> str:
    return text.removeprefix(find_common_prefix(text, other))


def _encode_arguments(call: dict[str, Any]) -> dict[str, Any]:
    arguments = json.dumps(call["function"]["arguments"], ensure_ascii=False)
    return call | {"function": call["function"] | {"arguments": arguments}}


def _tools_to_list(tools: Tools) -> list[dict[str, Any]] | None:
    return [dict(tool) for tool in tools] or None
