"""Recovers readable prompts from the samples of a run, which store each prompt as its chat template rendered it."""

from __future__ import annotations

import re
from collections.abc import Iterable, Sequence

from fairlead.results.diagnostics.runs import Row, as_text

_TOKEN_HEADER = re.compile(
    r"<\|im_start\|>(\w+)(?:\n|<\|im_sep\|>)"  # ChatML, Phi-4
    r"|<\|start_(?:header_id|of_role)\|>(\w+)<\|end_(?:header_id|of_role)\|>"  # Llama 3, Granite
    r"|<start_of_turn>(\w+)\n"  # Gemma
    r"|<[|\uff5c](?i:(system|user|assistant))[|\uff5c]>"  # Zephyr, Phi-3, DeepSeek
    r"|\[(/?INST)\]"  # Llama 2, Mistral
)
# Matches the headers of plain-text templates, such as "\n\nHuman:" and "### Response:".
_TEXT_HEADER = re.compile(r"(?:\A|\n\n|### )(?:### )?(System|Human|Question|Instruction|Assistant|Answer|Response):")
_MARKUP = re.compile(
    r"<[|\uff5c](?!image_)[^<>\s]+[|\uff5c]>"  # Special tokens such as <|im_end|>, except those that begin with image_
    r"|</?s>|<end_of_turn>"
    r"|<<SYS>>.*?<</SYS>>"  # The system prompt of Llama 2
    r"|<think>\s*(</think>)?",  # An empty reasoning block, or the tag that opens one
    re.S,
)
_ROLES: dict[str, str] = {
    "human": "user",
    "question": "user",
    "instruction": "user",
    "inst": "user",
    "model": "assistant",
    "answer": "assistant",
    "response": "assistant",
    "/inst": "assistant",
}


def extract_prompts(rows: Sequence[Row]) -> dict[str, str]:
    """Map the stored prompt of each sample to the text to display.

    A row's `conversation` is used if it has one. Runs of earlier versions stored only the rendered prompt.
    """
    prompts = strip_template_markup(as_text(row.get("prompt")) for row in rows)
    for row in rows:
        conversation = row.get("conversation")
        if conversation:
            prompts[as_text(row.get("prompt"))] = _format_conversation(conversation)
    return prompts


def strip_template_markup(prompts: Iterable[str]) -> dict[str, str]:
    """Map rendered prompts to their text without template markup.

    The turn headers of common templates are recognised. For any other template, the prefix and the suffix that all
    prompts share are removed.
    """
    parsed = {text: _parse_turns(text) for text in prompts}
    stripped = _strip_shared_affixes(list(parsed))
    return {text: _format_conversation(turns) if turns else stripped[text] for text, turns in parsed.items()}


def _format_conversation(conversation: object) -> str:
    """Return a conversation as text without its system prompt. A single message is shown without its role."""
    if not isinstance(conversation, list):
        return as_text(conversation)

    turns = [turn for turn in conversation if isinstance(turn, dict) and turn.get("role") != "system"]
    if len(turns) == 1:
        return as_text(turns[0].get("content"))
    return as_text(turns or conversation)


def _parse_turns(text: str) -> list[Row]:
    """Split a rendered prompt into messages. Return an empty list unless it ends in a known assistant turn."""
    for pattern in (_TOKEN_HEADER, _TEXT_HEADER):
        headers = list(pattern.finditer(text))
        # Each alternative of a pattern captures the role in its own group, and `lastindex` is the one that matched.
        names = [header[header.lastindex or 0].lower() for header in headers]
        roles = [_ROLES.get(name, name) for name in names]
        if len(roles) < 2 or roles[-1] != "assistant":
            continue

        ends = [header.start() for header in headers[1:]] + [len(text)]
        turns: list[Row] = []
        for role, header, end in zip(roles, headers, ends, strict=True):
            content = _MARKUP.sub("", text[header.end() : end]).strip()
            if content:
                turns.append({"role": role, "content": content})
        return turns
    return []


def _strip_shared_affixes(texts: Sequence[str]) -> dict[str, str]:
    """Remove the shared prefix and suffix, cut at a delimiter so that words which all prompts share are kept."""
    if len(texts) < 2:
        return {text: text for text in texts}

    # The prefix ends at its last ">", "]", ":" or newline.
    prefix = re.sub(r"[^>\]:\n]*\Z", "", _find_common_prefix(texts))
    remainders = [text.removeprefix(prefix) for text in texts]
    # The suffix starts at its first "<", "[" or newline.
    suffix = re.sub(r"^[^<\[\n]*", "", _find_common_suffix(remainders))
    return {text: text.removeprefix(prefix).removesuffix(suffix).strip() or text for text in texts}


def _find_common_prefix(texts: Sequence[str]) -> str:
    # A prefix of both the first and the last text in sorted order is a prefix of all texts between them.
    first = min(texts)
    last = max(texts)
    for index, character in enumerate(first):
        if character != last[index]:
            return first[:index]
    return first


def _find_common_suffix(texts: Sequence[str]) -> str:
    reversed_texts = [text[::-1] for text in texts]
    return _find_common_prefix(reversed_texts)[::-1]
