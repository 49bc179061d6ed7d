"""Translates a chat template to the Go template of an Ollama Modelfile.

Test conversations show which text the chat template writes between two messages. The Go template chooses the same
text by the roles of the two, their place in the conversation, and what else the request has.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Any

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.tool_calls import CallSyntax, find_call_syntax
from fairlead.errors import ModelError
from fairlead.inference.export.go_syntax import format_template, mark
from fairlead.inference.export.template_probe import (
    QWEN_ARGUMENTS,
    Cut,
    Place,
    Request,
    TemplateProbe,
    UntranslatableError,
)
from fairlead.models.loading.saved_model import NO_LIMIT

TEXT_CONVERSATIONS = ("u", "uau", "uauau")
TOOL_CONVERSATIONS = ("uct", "uctau", "uauct", "uctctau", "uctct")
OPTIONAL_CONVERSATIONS = ("ucctt", "uccttau", "uact", "uactau", "uctact", "uctu", "uctuau", "uctauau", "uctuct")
"""Many templates reject several calls at once, text before a call, or a question after a result."""
CONDITIONS: dict[str, Callable[[Place], bool]] = {
    **{
        f'eq $previous "{kind}"': lambda place, kind=kind: place.previous == kind
        for kind in ("call", "tool", "assistant")
    },
    "$.System": lambda place: place.request.has_system,
    "$.Tools": lambda place: place.request.has_tools,
    "and $.IsThinkSet (not $.Think)": lambda place: place.request.is_thinking_off,
    "ge $index $lastQuestion": lambda place: place.is_recent,
    "eq $index $last": lambda place: place.is_last,
}
"""Each condition in Go, and as a function."""
READABLE_KEYS = (None, ("name", "arguments"), ("name", "parameters"))
"""The keys of a call's JSON object that Ollama understands. With None, the name comes before the JSON."""


@dataclass(frozen=True, slots=True)
class GoTemplate:
    text: str
    parser: str | None
    """The built-in parser with which Ollama reads the model's calls, if its general one cannot."""
    changes: tuple[str, ...]
    """A line for each way in which Ollama's prompts differ from those of the chat template."""


def translate_template(tokenizer: Any) -> GoTemplate:
    """Translate the tokenizer's chat template. Raises ModelError if even a conversation without tools would differ."""
    probe = TemplateProbe(tokenizer)
    thinking = (False, True) if "enable_thinking" in str(tokenizer.chat_template) else (False,)
    requests = list(itertools.starmap(Request, itertools.product((False, True), (False, True), thinking)))
    try:
        cuts = _cut_all(probe, TEXT_CONVERSATIONS, [request for request in requests if not request.has_tools])
    except UntranslatableError as error:
        raise ModelError(
            f"the chat template cannot be translated for Ollama: {error}", hint="export the model with --to gguf"
        ) from error

    renderer = Renderer(tokenizer, template="chat", max_length=NO_LIMIT)
    syntax = find_call_syntax(renderer)
    changes = list[str]()
    if syntax is not None or probe.reads_tools():
        try:
            cuts += _cut_tool_conversations(probe, requests, syntax)
        except UntranslatableError as error:
            changes.append(f"the Modelfile has no tools, because Ollama cannot follow the chat template: {error}")
            syntax = None

    texts = {cut.place: cut.text for cut in reversed(cuts)}
    if any(cut.text != texts[cut.place] for cut in cuts):
        changes.append("Ollama's prompt differs in longer conversations, whose turns the chat template writes unevenly")
    if probe.missing_date_fields:
        changes.append(f"Ollama's prompt lacks {' '.join(probe.missing_date_fields)} of the chat template's date")

    contents = {cut.place.kind: cut.content for cut in cuts}
    text = format_template(_write_conversation(texts, contents))
    if syntax is None:
        return GoTemplate(text, None, tuple(changes))

    parser = None
    if contents["call"] == QWEN_ARGUMENTS:  # The first of these parsers expects a response to begin with reasoning.
        parser = "qwen3.5" if renderer.reasoning_format.is_opened_by(renderer.prompt_text("?")) else "qwen3-coder"
    return GoTemplate(f"{_declare_calls(syntax)}\n{text}", parser, tuple(changes))


def _cut_all(probe: TemplateProbe, conversations: Iterable[str], requests: Sequence[Request]) -> list[Cut]:
    return [cut for letters in conversations for request in requests for cut in probe.cut(letters, request)]


def _cut_tool_conversations(probe: TemplateProbe, requests: Sequence[Request], syntax: CallSyntax | None) -> list[Cut]:
    """Raises UntranslatableError if Ollama cannot write the template's tools and calls, or read the model's calls."""
    if syntax is None or syntax.is_shared or syntax.json_keys not in READABLE_KEYS:
        raise UntranslatableError("its calls cannot be parsed")

    cuts = _cut_all(probe, (*TEXT_CONVERSATIONS, *TOOL_CONVERSATIONS), [each for each in requests if each.has_tools])
    if any(cut.content == QWEN_ARGUMENTS for cut in cuts) and syntax.opening.split() != ["<tool_call>", "<function="]:
        raise UntranslatableError("its calls cannot be parsed")

    # A client may also omit the tools, after the model has called one.
    optional = itertools.product(OPTIONAL_CONVERSATIONS, requests)
    without_tools = itertools.product(TOOL_CONVERSATIONS, [each for each in requests if not each.has_tools])
    for letters, request in (*optional, *without_tools):
        with suppress(UntranslatableError):
            cuts += list(probe.cut(letters, request))
    return cuts


def _declare_calls(syntax: CallSyntax) -> str:
    """Return the branch from whose source Ollama learns that the model has tools, and how a call begins."""
    tag = syntax.opening.partition("{")[0].partition('""')[0].strip()
    comment = "{{- /* This branch is never taken. Ollama reads from it how a call begins. */}}"
    return f"{comment}\n{{{{- if and .Tools .ToolCalls }}}}{tag}{{{{ end }}}}"


def _write_conversation(texts: Mapping[Place, str], contents: Mapping[str, str]) -> str:
    """Return the loop over the messages. Ollama joins all system messages in `$.System`."""

    def choose(kind: str, *, is_first: bool = False) -> str:
        places = [place for place in texts if place.kind == kind and is_first == (not place.previous)]
        return _write_choice({place: texts[place] for place in places})

    def write(kind: str) -> str:
        return choose(kind) + contents[kind] + mark(f'$previous = "{kind}"')

    start = mark('$previous := ""', '$name := ""', '$id := ""', "$last := 0", "$lastQuestion := 0")
    start += mark("range $index, $_ := .Messages", "$last = $index")
    start += mark('if eq .Role "user"', "$lastQuestion = $index", "end", "end")

    # Ollama drops the oldest messages of a long conversation, so the first one need not be a question.
    is_question = 'eq .Role "user"' if "call" in contents else 'ne .Role "assistant"'
    loop = mark("range $index, $_ := .Messages", 'if ne .Role "system"')
    loop += mark("if not $previous") + choose("user", is_first=True)
    loop += mark(f"else if {is_question}") + choose("user") + mark("end")
    loop += mark(f"if {is_question}", ".Content", '$previous = "user"')
    if "call" in contents:
        keeps_text = any(place.kind == "call" and place.previous == "assistant" for place in texts)
        loop += mark('else if eq .Role "tool"') + write("tool") + mark("$name = .ToolName", "$id = .ToolCallID")
        loop += mark("else", f"if {'or .Content (not .ToolCalls)' if keeps_text else 'not .ToolCalls'}")
        loop += write("assistant") + mark("end", "range .ToolCalls") + write("call")
        loop += mark("$name = .Function.Name", "$id = .ID", "end")
    else:
        loop += mark("else") + write("assistant")

    # If the last message is the assistant's, the model continues it.
    end = mark("end", "end", "end", 'if ne $previous "assistant"') + choose("end") + mark("end")
    return start + loop + end


def _write_choice(texts: Mapping[Place, str]) -> str:
    """Return the branches that write the text of each place. The condition that leaves the least text comes first."""
    if len(set(texts.values())) == 1:
        return next(iter(texts.values()))

    def split(condition: str) -> list[dict[Place, str]]:
        holds = CONDITIONS[condition]
        return [{place: text for place, text in texts.items() if holds(place) == side} for side in (True, False)]

    def measure(condition: str) -> int:
        return sum(len(text) + 1 for side in split(condition) for text in set(side.values()))

    condition = min((each for each in CONDITIONS if all(split(each))), key=measure)
    when_true, when_false = map(_write_choice, split(condition))
    return mark(f"if {condition}") + when_true + mark("else") + when_false + mark("end")
