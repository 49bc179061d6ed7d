"""Configures the tokenizer that is saved with a reward model, so that plain transformers reproduces its scores.

transformers reads a classifier's score at the last token that is not padding. With this tokenizer, that is the token
that ends the response, as in training. `restore_training_tokenizer` undoes the changes for Fairlead's own renderer.
"""

from __future__ import annotations

import json
from typing import Any

_OPEN = "{%- set conversation %}\n"
_CLOSE = """{% endset %}
{%- if not add_generation_prompt %}
    {%- set conversation = conversation.rstrip() %}
    {%- set end = """
_LAST = """ %}
    {%- set conversation = conversation if conversation.endswith(end) else conversation + end %}
{%- endif %}
{{- conversation }}"""
_BOS = "bos_in_template"
_END = "response_end"
"""Keys in tokenizer_config.json: whether the tokenizer originally added a BOS token, which now only the template adds,
and the token that ends a response."""


def configure_for_classifier(tokenizer: Any, end: int | None = None) -> None:
    """Configure a tokenizer for scoring, in place.

    The padding token differs from ``end``, every rendered conversation ends with ``end``, no second BOS token is
    added, and truncation keeps the end of a text. ``end`` defaults to the token of the previous call, or to the EOS
    token.
    """
    ending = tokenizer.init_kwargs.get(_END, tokenizer.eos_token) if end is None else None
    ending = tokenizer.init_kwargs[_END] = ending or tokenizer.convert_ids_to_tokens(end)
    end = int(tokenizer.convert_tokens_to_ids(ending))
    tokenizer.pad_token = _choose_padding_token(tokenizer, end)
    for name, side in (("padding_side", "right"), ("truncation_side", "left")):
        setattr(tokenizer, name, side)
        tokenizer.init_kwargs[name] = side  # transformers saves only the constructor's value of these settings.
    template = tokenizer.chat_template
    if not isinstance(template, str) or template.startswith(_OPEN):
        return
    tokenizer.chat_template = _OPEN + template.removesuffix("\n") + _CLOSE + json.dumps(ending) + _LAST
    if tokenizer.is_fast:
        bos = tokenizer.bos_token_id
        tokenizer.init_kwargs[_BOS] = bos is not None and tokenizer("a").input_ids[:1] == [bos]
        tokenizer.add_bos_token = tokenizer.add_eos_token = False


def restore_training_tokenizer(tokenizer: Any) -> None:
    """Restore the chat template and the BOS setting that the tokenizer had before `configure_for_classifier`."""
    template = tokenizer.chat_template
    if isinstance(template, str) and template.startswith(_OPEN):
        tokenizer.chat_template = template.removeprefix(_OPEN).rpartition(_CLOSE)[0]
        if tokenizer.init_kwargs.pop(_BOS, False):
            tokenizer.add_bos_token = True


def _choose_padding_token(tokenizer: Any, end: int) -> str:
    """Return a padding token other than ``end``.

    The tokenizer's own is preferred, then another special token. A byte-level tokenizer without either uses its
    longest run of spaces, whose spelling in the vocabulary does not occur in ordinary text.
    """
    if tokenizer.pad_token_id not in (None, end):
        return tokenizer.pad_token
    special = {str(token): id for id, token in tokenizer.added_tokens_decoder.items() if token.special and id != end}
    if special:
        return min(special, key=lambda name: ("pad" not in name.lower(), name != tokenizer.unk_token, special[name]))
    spaces = max(tokenizer.get_vocab(), key=lambda token: token.count("Ġ"))
    return spaces if "Ġ" in spaces else tokenizer.pad_token
