"""Converts records to token ids, and applies end tokens, loss masks and length limits.

A conversation is split into segments, which are tokenised separately and then concatenated. Training and sampling use
the same procedure, so the ids of a prompt are always a prefix of the ids of its row, and an earlier response has the
ids that the model would have generated. The end token is appended once and is included in the loss. A response that
was truncated at the length limit has no end token.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from copy import copy
from dataclasses import replace
from typing import Any, Literal, get_args

from fairlead.config.schema import SYSTEM_PROMPT_KEY
from fairlead.data.rendering.branches import MaskedRow, list_rows
from fairlead.data.rendering.chat import Chat
from fairlead.data.rendering.conversations import EncodedRow, cut_conversation, get_opening, locate_turns
from fairlead.data.rendering.drafts import (
    Draft,
    ends_in_reasoning,
    exclude_empty_reasoning,
    join_segments,
    split_last_turn,
    to_turns,
    write_drafts,
)
from fairlead.data.rendering.jinja import with_defaults, with_system_prompt
from fairlead.data.rendering.pieces import PieceTokenizer
from fairlead.data.rendering.reasoning import ReasoningFormat
from fairlead.data.rendering.templates import TEMPLATES, Segment, Template
from fairlead.data.rendering.trees import (
    EMPTY_PROMPT,
    IDENTICAL_PAIR,
    IDENTICAL_RESPONSES,
    NOT_TRAINED_ON,
    PROMPT_TOO_LONG,
    LengthCounts,
    LengthLimit,
    Rendered,
    Tree,
    build_tree,
    count_truncation,
)
from fairlead.errors import DataError
from fairlead.images.markers import MARKER, keep_last
from fairlead.images.processor import open_processor
from fairlead.types import (
    Conversation,
    Message,
    Prompt,
    Record,
    Response,
    Text,
    Tools,
    list_turns,
)

LossOn = Literal["auto", "response", "assistant", "all"]
END_TOKEN_KEY = "response_end_token"
"""The key in tokenizer_config.json that overrides the end token, for a model that cannot generate the template's."""
_STRUCTURAL = ("bos_token", "eos_token", "pad_token", "unk_token", "sep_token", "cls_token", "mask_token")


class Renderer:
    """Converts records to trees of token ids, using a tokenizer, a template and length limits.

    ``chat_template_kwargs`` are passed to the tokenizer's chat template, for example ``enable_thinking``. The
    ``tools`` entry works with every template, and applies to rows that define no tools themselves. Raises DataError
    for an argument that the template does not read.
    """

    reads_images = True
    """Without a model to read the ids, the markers of images may remain text."""
    truncates_prompts = False
    """Whether `prompt_ids` removes the beginning of a prompt that exceeds the limit."""

    def __init__(
        self,
        tokenizer: Any,
        *,
        template: str = "auto",
        max_length: int,
        max_prompt_length: int | None = None,
        loss_on: LossOn = "auto",
        chat_template_kwargs: Mapping[str, Any] | None = None,
        train_on_empty_reasoning: bool = True,
        cut_conversations: bool = False,
    ) -> None:
        if template == "auto":
            template = "chat" if getattr(tokenizer, "chat_template", None) else "plain"
        if template != "chat" and template not in TEMPLATES:
            raise DataError(f"unknown template {template!r}", hint=f"available: chat, {', '.join(sorted(TEMPLATES))}")
        if template == "chat" and not getattr(tokenizer, "chat_template", None):
            raise DataError(
                "data.template=chat, but the tokenizer has no chat template",
                hint=f"set data.template to one of {', '.join(sorted(TEMPLATES))}",
            )
        if loss_on not in get_args(LossOn):
            raise DataError(f"loss_on={loss_on!r} is not one of {', '.join(get_args(LossOn))}")
        self.tokenizer = tokenizer
        self.template = template
        self.loss_on = loss_on
        self.train_on_empty_reasoning = train_on_empty_reasoning
        self.cut_conversations = cut_conversations
        self.max_length = max_length
        self.max_prompt_length = max_length - 1 if max_prompt_length is None else min(max_prompt_length, max_length - 1)
        arguments = dict(chat_template_kwargs or {})
        self.system_prompt: str = tokenizer.init_kwargs.get(SYSTEM_PROMPT_KEY) or ""
        """The system message of the prompts that have none."""
        self._tools: Tools = tuple(arguments.pop("tools", None) or ())
        self._template = _create_template(tokenizer, template, loss_on, arguments)
        end = self._find_end_token()
        self._turn_end = int(tokenizer.convert_tokens_to_ids(end))
        self._other_ends = tuple(tokenizer.convert_tokens_to_ids(list(self._template.other_ends)))
        self.eos = int(tokenizer.convert_tokens_to_ids(tokenizer.init_kwargs.get(END_TOKEN_KEY, end)))
        """The id that ends a response: the template's end token if it has one, and otherwise the EOS token."""
        self._text_end = self.eos if tokenizer.eos_token_id is None else int(tokenizer.eos_token_id)
        self.ends = tuple(dict.fromkeys((self.eos, self._text_end, self._turn_end, *self._other_ends)))
        """All ids at which generation stops. The first one is `eos`."""
        special_tokens = [tokenizer.special_tokens_map.get(name) for name in _STRUCTURAL]
        marks = tokenizer.convert_tokens_to_ids([*filter(None, special_tokens), *self._template.marks])
        self.structural = frozenset([*marks, *self.ends])
        """The ids that begin, end, pad or separate turns. Unlike tags such as <think>, they are not decoded as text."""
        bos = tokenizer.bos_token_id
        self.piece_ids: Callable[[Sequence[tuple[str, str]]], list[list[int]]] = PieceTokenizer(tokenizer)
        """Tokenises each (text, preceding text) as a continuation."""
        self._bos = () if bos is None or tokenizer("a").input_ids[:1] != [bos] else (int(bos),)

    def _find_end_token(self) -> str:
        end = self._template.end or self.tokenizer.eos_token
        if not end:
            raise DataError(
                f"the tokenizer has no end-of-sequence token, and data.template={self.template} defines none",
                hint='set "eos_token" in the model\'s tokenizer_config.json, or use a template that defines one: '
                "data.template=chatml model.add_tokens=['<|im_start|>', '<|im_end|>']",
            )
        return end

    @property
    def chat_template(self) -> str:
        """The Jinja template to save with the tokenizer, so that servers render prompts as this renderer does."""
        defaults = {"tools": self._tools} if self._tools else {}
        template = with_defaults(self._template.as_jinja(has_bos=bool(self._bos)), defaults)
        return with_system_prompt(template, self.system_prompt)

    @property
    def reasoning_format(self) -> ReasoningFormat:
        return self._template.reasoning

    @property
    def response_lead(self) -> str:
        """The space that a built-in template puts before a response. It is generated, but is not part of the text."""
        return getattr(self._template, "lead", "")

    # --- Text ---

    def prompt_text(self, prompt: Conversation | Prompt, *, with_end_tokens: bool = False) -> str:
        """``with_end_tokens`` also shows the EOS token after earlier responses, if the template has no end token."""
        end = self._find_end_token() if with_end_tokens else self._template.end
        return join_segments(self._render_prompt(prompt), end)

    def response_text(self, prompt: Conversation | Prompt, response: str | Message) -> str:
        """Return the response as the template renders it, without the end token."""
        turns, tools = self._get_turns_and_tools(prompt)
        prompt_text = self.prompt_text(prompt)
        try:
            return self._template.response(prompt_text, turns, list_turns(response)[0], tools)
        except DataError:
            if not isinstance(response, str) or self._template.reasoning.split(response) is None:
                raise
            return response  # A model may reason even if thinking is disabled, and its response must still be scored.

    def _render_prompt(self, prompt: Conversation | Prompt) -> list[Segment]:
        return self._template.prompt(*self._get_turns_and_tools(prompt), is_trained=False)

    def _get_turns_and_tools(self, prompt: Conversation | Prompt) -> tuple[Sequence[Message], Tools]:
        conversation, tools = (prompt.prompt, prompt.tools) if isinstance(prompt, Prompt) else (prompt, ())
        return to_turns(self._add_system_prompt(conversation)), tools or self._tools

    def _add_system_prompt(self, prompt: Conversation) -> Conversation:
        if not self.system_prompt or not prompt or to_turns(prompt)[0]["role"] == "system":
            return prompt
        first, *others = to_turns(prompt)
        system = Message(role="system", content=self.system_prompt)
        if "chat_template_kwargs" in first:  # They are read from the first turn.
            system["chat_template_kwargs"] = first["chat_template_kwargs"]
        return (system, first, *others)

    def split_reasoning(self, prompt: Conversation | Prompt, text: str, *, finished: bool = True) -> tuple[str, str]:
        """Return the reasoning and the final answer of a sampled response. Either may be empty."""
        reasoning = self._template.reasoning
        prompt_text = self.prompt_text(prompt)
        if not finished and ends_in_reasoning(reasoning, prompt_text, text):
            return text.strip(), ""
        parts = reasoning.split(text, is_opened=reasoning.is_opened_by(prompt_text))
        return ("", text) if parts is None else (parts.reasoning.strip(), parts.answer.strip())

    # --- Token ids ---

    def prompts(self, prompts: Sequence[Prompt]) -> tuple[list[tuple[Prompt, tuple[int, ...]]], LengthCounts]:
        """Return the prompts that fit the limit, each with its token ids, and the length counts."""
        counts = LengthCounts()
        kept: list[tuple[Prompt, tuple[int, ...]]] = []
        for prompt, ids in zip(prompts, self.prompt_ids(prompts), strict=True):
            if self.check_prompt_length(ids, counts):
                kept.append((prompt, ids))
                counts.kept += 1
        self.refuse_none(kept, counts)
        return kept, counts

    def shorten_prompts(self, prompts: Sequence[Prompt], limit: int) -> Sequence[Prompt]:
        """If conversations are cut, replace each one of more than ``limit`` tokens by its opening, for sampling."""
        if not self.cut_conversations:
            return prompts
        return [
            get_opening(prompt) if len(ids) > limit else prompt
            for prompt, ids in zip(prompts, self.prompt_ids(prompts), strict=True)
        ]

    def prompt_ids(self, prompts: Sequence[Conversation | Prompt]) -> list[tuple[int, ...]]:
        """Render and tokenise prompts. The ids are the same as in `trees`."""
        drafts = [Draft(self._render_prompt(prompt), []) for prompt in prompts]
        pieces = self._tokenize_drafts(drafts)
        encoded = [self._encode_prompt(draft.prompt, pieces)[0] for draft in drafts]
        return [keep_last(ids, self.max_prompt_length) for ids in encoded] if self.truncates_prompts else encoded

    def response_ids(self, pairs: Sequence[tuple[Conversation | Prompt, str | Message]]) -> list[tuple[int, ...]]:
        """Render and tokenise responses with their end token, as in `trees`. No length limit is applied."""
        texts = [(self.response_text(prompt, response), self.prompt_text(prompt)) for prompt, response in pairs]
        return [self._append_end(ids) for ids in self.piece_ids(texts)]

    def conversation_ids(self, pairs: Sequence[tuple[Conversation | Prompt, Response]]) -> list[tuple[int, ...]]:
        """Return the ids of each prompt with all turns of its response, as a reward model is trained on them."""
        split: list[tuple[Conversation | Prompt, str | Message]] = []
        for prompt, response in pairs:
            if isinstance(response, tuple):
                turns, tools = self._get_turns_and_tools(prompt)
                turns, response = split_last_turn(turns, response)
                prompt = Prompt(turns, tools=tools)
            split.append((prompt, response))
        prompts = self.prompt_ids([prompt for prompt, _ in split])
        return [(*prompt, *response) for prompt, response in zip(prompts, self.response_ids(split), strict=True)]

    def sampled_ids(self, prompt: Prompt, text: str, *, finished: bool) -> tuple[int, ...]:
        """Tokenise a sampled response again. A truncated one gets no end token, and its reasoning is left open."""
        if not finished and ends_in_reasoning(self._template.reasoning, prompt_text := self.prompt_text(prompt), text):
            return tuple(self.piece_ids([(text, prompt_text)])[0])
        ids = self.response_ids([(prompt, text)])[0]
        return ids if finished else ids[:-1]

    def trees(self, records: Sequence[Record]) -> Rendered:
        """Return the trees of the records that fit, the record index of each tree, and the length counts.

        A conversation produces several trees if the template rewrites earlier turns that are trained on. A plain
        text becomes one response without a prompt and is never truncated. A labelled response without a prompt
        follows the BOS token, or the EOS token if the tokenizer does not add a BOS token. Raises DataError if no
        record fits.
        """
        rendered = self.limited(records)
        self.refuse_none(rendered[0], rendered[2])
        return rendered

    def limited(self, records: Sequence[Record]) -> Rendered:
        """Render records like `trees`, but do not raise an error if all of them are dropped."""
        counts = LengthCounts()
        trees: list[Tree] = []
        kept: list[int] = []
        if self.system_prompt:
            add = self._add_system_prompt
            records = [each if isinstance(each, Text) else replace(each, prompt=add(each.prompt)) for each in records]
        drafts = [write_drafts(record, self._template, self.loss_on, self._tools) for record in records]
        if num_excluded := drafts.count([]):
            counts.dropped[NOT_TRAINED_ON] += num_excluded
        if not self.train_on_empty_reasoning:
            drafts = [
                [exclude_empty_reasoning(draft, record, self._template) for draft in own]
                for record, own in zip(records, drafts, strict=True)
            ]
        pieces = self._tokenize_drafts([draft for own in drafts for draft in own])
        for index, (record, own) in enumerate(zip(records, drafts, strict=True)):
            built = self._build_trees(record, own, pieces, counts)
            trees += built
            kept += [index] * len(built)
        counts.kept = len(trees)
        return trees, kept, counts

    def close_responses(self, tree: Tree) -> Tree:
        """Prepare a tree for a reward model, which reads its score at the end token of the whole conversation.

        Truncated and unfinished responses get that token too, within `max_length`.
        """
        prompt = tree.prompt
        responses = tree.responses
        if any(tree.inserts):
            responses = [list_rows(*response)[-1].ids for response in zip(responses, tree.inserts, strict=True)]
        elif all(ids and ids[-1] in self.ends for ids in responses):
            return tree
        room = self.max_length - len(prompt) - 1
        return Tree(prompt, [ids if ids and ids[-1] in self.ends else (*ids[:room], self.eos) for ids in responses])

    def decode(self, ids: Sequence[int]) -> str:
        """Decode a response and strip the surrounding whitespace."""
        return self.text(ids).strip()

    def text(self, ids: Sequence[int]) -> str:
        """Decode token ids, skipping the `structural` tokens but keeping all other special tokens.

        Reasoning in a named channel is placed between <think> and </think>.
        """
        if self._template.reasoning.answer_header:
            raw = self.tokenizer.decode([token for token in ids if token not in self.ends])
            if (converted := self._template.reasoning.convert_channels(raw)) is not None:
                return re.sub("|".join(map(re.escape, self._template.marks)), " ", converted).rstrip(" ")
        return self.tokenizer.decode([token for token in ids if token not in self.structural])

    def stopping_at(self, ends: Iterable[int]) -> Renderer:
        """Return a copy of this renderer with additional stop token ids.

        Ids of ordinary tokens are ignored. They can occur when a model is used with another model's tokenizer.
        """
        special_ids = {*self.tokenizer.added_tokens_decoder, *self.tokenizer.all_special_ids}
        renderer = copy(self)
        renderer.ends = tuple(dict.fromkeys((*self.ends, *(token for token in ends if token in special_ids))))
        renderer.structural = self.structural.union(renderer.ends)
        return renderer

    def find_exceeded_limit(self, reason: str) -> LengthLimit | None:
        """Return the limit behind a key of `LengthCounts.dropped`, or None if a higher limit would not help."""
        if reason == PROMPT_TOO_LONG.format(limit=self.max_prompt_length):
            return LengthLimit.PROMPT
        return LengthLimit.TOTAL if reason in (IDENTICAL_PAIR, IDENTICAL_RESPONSES) else None

    # --- Building a tree ---

    def _build_trees(
        self, record: Record, drafts: Sequence[Draft], pieces: Iterator[list[int]], counts: LengthCounts
    ) -> list[Tree]:
        if isinstance(record, Text):
            return [Tree((), ((*self._bos, *self._append_end(next(pieces), self._text_end)),))]
        rows = [self._encode_row(draft, pieces) for draft in drafts]
        if drafts and drafts[0].owner is not None:
            tree = self._join_turns(record, drafts, rows, counts)
            return [] if tree is None else [tree]

        is_shortened = False
        if self.cut_conversations and drafts and drafts[0].learns_prompt:
            whole = rows
            rows = cut_conversation(whole, self.max_length, self.max_prompt_length)
            is_shortened = rows != whole
        num_cut = counts.cut
        trees = [tree for row in rows if (tree := self._apply_limits(record, row, counts)) is not None]
        if is_shortened and trees:
            counts.cut = num_cut + 1  # A conversation counts once, even if its only remaining turn is truncated too.
        return trees

    def _join_turns(
        self, record: Record, drafts: Sequence[Draft], rows: Sequence[EncodedRow], counts: LengthCounts
    ) -> Tree | None:
        """Return one tree for compared or labelled responses that have several turns, or None if it is dropped."""
        responses: dict[int | None, list[MaskedRow]] = {}
        for draft, row in zip(drafts, rows, strict=True):
            mask = [*(row.mask or [False] * len(row.prompt)), *[True] * len(row.responses[0])]
            responses.setdefault(draft.owner, []).append(MaskedRow((*row.prompt, *row.responses[0]), mask))

        first_rows = [min(own, key=lambda row: row.context_length) for own in responses.values()]
        if not all(self.check_prompt_length(row.ids[: row.context_length], counts) for row in first_rows):
            return None
        whole = build_tree(list(responses.values()))
        tree = whole.truncate(self.max_length)
        before, after = (list(zip(each.responses, each.inserts, strict=True)) for each in (whole, tree))
        return tree if count_truncation(record, before, after, counts) else None

    def _encode_row(self, draft: Draft, pieces: Iterator[list[int]]) -> EncodedRow:
        prompt_pieces = [next(pieces) for _ in draft.prompt]
        loss_on_all = self.loss_on == "all" and draft.owner is None
        prompt, mask = self._encode_prompt(draft.prompt, iter(prompt_pieces), loss_on_all=loss_on_all)
        if not draft.prompt:
            prompt = self._bos or (self._text_end,)
        responses = [self._append_end(next(pieces)) if ends else tuple(next(pieces)) for ends in draft.finished]
        if not draft.learns_prompt:
            return EncodedRow(prompt, [], responses)
        return EncodedRow(prompt, mask, responses, locate_turns(draft.prompt, prompt_pieces, len(prompt), self.eos))

    def _encode_prompt(
        self, segments: Sequence[Segment], pieces: Iterator[list[int]], *, loss_on_all: bool = False
    ) -> tuple[tuple[int, ...], list[bool]]:
        """Return the ids of a prompt and the loss mask that applies if the record is a demonstration.

        The BOS token is prepended if the tokenizer normally adds it, unless the tokenizer's chat template is used.
        """
        ids: list[int] = []
        mask: list[bool] = []
        for segment in segments:
            ids += next(pieces)
            if segment.ends:
                ids.append(self._turn_end)
            mask += [not segment.excluded if loss_on_all else segment.counts] * (len(ids) - len(mask))
            if segment.ends and self._turn_end != self.eos:  # The model cannot learn to generate this token.
                mask[-1] = False
        if segments and self.template != "chat" and ids[: len(self._bos)] != list(self._bos):
            ids = [*self._bos, *ids]
            mask = [loss_on_all] * len(self._bos) + mask
        if loss_on_all:
            mask = [is_learned and token >= 0 for token, is_learned in zip(ids, mask, strict=True)]
        return tuple(ids), mask

    def _apply_limits(self, record: Record, row: EncodedRow, counts: LengthCounts) -> Tree | None:
        """Return the tree truncated to the limits, or None if the record is dropped."""
        prompt = row.prompt
        responses = row.responses
        if not self.check_prompt_length(prompt, counts):
            return None
        truncated = tuple(self._truncate_end(ids, self.max_length - len(prompt)) for ids in responses)
        if not count_truncation(record, responses, truncated, counts):
            return None
        return Tree(prompt, truncated, row.mask if any(row.mask) else ())

    def _truncate_end(self, ids: tuple[int, ...], length: int) -> tuple[int, ...]:
        return ids[:length]

    def truncate_start(self, ids: tuple[int, ...]) -> tuple[int, ...]:
        """Shorten a prompt and its response to `max_length` for scoring, by removing the oldest tokens."""
        return keep_last(ids, self.max_length)

    def _tokenize_drafts(self, drafts: Sequence[Draft]) -> Iterator[list[int]]:
        """Return the token ids of all pieces of the drafts, in order."""
        end = self._template.end or self.tokenizer.eos_token
        pieces = [piece for draft in drafts for piece in draft.pieces(end)]
        for (text, before), ids in zip(pieces, self.piece_ids(pieces), strict=True):
            yield self._tokenize_with_images(text, before) if self.reads_images and MARKER.search(text) else ids

    def _tokenize_with_images(self, text: str, before: str) -> list[int]:
        processor = open_processor(self.tokenizer)
        if self.template != "chat":
            raise DataError(f"data.template={self.template} has no place for images", hint="set data.template=chat")
        return processor.encode(text, lambda expanded: self.piece_ids([(expanded, before)])[0])

    def _append_end(self, ids: Sequence[int], end: int | None = None) -> tuple[int, ...]:
        """Return the ids with exactly one end token, even if the text already ended with one."""
        if end is None and ids and ids[-1] in self._other_ends:
            return tuple(ids)
        end = self.eos if end is None else end
        size = len(ids)
        while size and ids[size - 1] in (end, self._text_end):
            size -= 1
        return (*ids[:size], end)

    def check_prompt_length(self, prompt: Sequence[int], counts: LengthCounts) -> bool:
        """Return whether a prompt can be used. If not, add the reason to ``counts``."""
        if not prompt:
            counts.dropped[EMPTY_PROMPT] += 1
        elif len(prompt) > self.max_prompt_length:
            counts.dropped[PROMPT_TOO_LONG.format(limit=self.max_prompt_length)] += 1
        else:
            return True
        return False

    def refuse_none(self, kept: Sequence[Any], counts: LengthCounts) -> None:
        """Raise DataError if no record was kept."""
        if not kept:
            raise DataError(
                f"no record is left to train on at max_length={self.max_length}, "
                f"max_prompt_length={self.max_prompt_length}: dropped {dict(counts.dropped)}",
                hint="raise data.max_length and data.max_prompt_length, or shorten the prompts",
            )


def _create_template(tokenizer: Any, name: str, loss_on: LossOn, arguments: Mapping[str, Any]) -> Template:
    if name == "chat":
        return Chat(tokenizer, loss_on=loss_on, arguments=arguments)
    if arguments:
        raise DataError(
            f"data.chat_template_kwargs has {', '.join(arguments)}, which data.template={name} does not read",
            hint="set data.template=chat to pass these arguments to the tokenizer's chat template, or remove them",
        )
    template = TEMPLATES[name]
    if missing := sorted(set(template.marks) - set(tokenizer.get_vocab())):
        raise DataError(
            f"data.template={name}, but the tokenizer has no token {' and no '.join(missing)}",
            hint=f"add them with model.add_tokens=[{', '.join(missing)}], or choose another data.template",
        )
    return template
