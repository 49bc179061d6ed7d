"""Finds the tokens that a grammar allows next, with llguidance."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any
from weakref import WeakKeyDictionary

import numpy as np

from fairlead.errors import DataError
from fairlead.rollout.sampling.schema_trial import STACK_BYTES, call_with_stack
from fairlead.utils import messages

_VOCABULARIES: WeakKeyDictionary[Any, Any] = WeakKeyDictionary()


def open_vocabulary(tokenizer: Any) -> Any:
    """Return llguidance's index of a tokenizer, which takes a second to build. Raises DataError if it cannot."""
    from llguidance.hf import from_tokenizer

    if tokenizer not in _VOCABULARIES:
        try:
            _VOCABULARIES[tokenizer] = from_tokenizer(tokenizer, len(tokenizer))
        except ValueError as error:
            raise DataError(f"this model's tokenizer does not support structured output: {error}") from error
    return _VOCABULARIES[tokenizer]


class Grammar:
    """A grammar in llguidance's dialect of Lark, whose texts finish with one of the tokens ``ends``.

    Raises DataError if it cannot be compiled.
    """

    def __init__(self, source: str, tokenizer: Any, ends: Sequence[int]) -> None:
        from llguidance import LLMatcher

        self.source = source
        self.ends = tuple(ends)
        self.vocabulary = open_vocabulary(tokenizer)
        # With a larger stack than that of the trial, a schema that has passed it cannot end this process.
        self.start = call_with_stack(partial(LLMatcher, self.vocabulary, source, log_level=0), 2 * STACK_BYTES)
        if self.start.is_error():
            first_line = self.start.get_error().partition("\n")[0]
            raise DataError(first_line.partition("failed to compile JSON schema: ")[2] or first_line)

        self.warnings: list[str] = self.start.get_grammar_warnings()
        """The parts of its JSON schemas that are not enforced."""


class GrammarState:
    """Follows one response through a grammar."""

    def __init__(self, grammar: Grammar) -> None:
        self._grammar = grammar
        self._matcher = grammar.start.deep_copy()
        self._has_ended = False
        self.has_failed = False
        """Whether the parser has exceeded its limits. The response can then only end."""

    def compute_mask(self) -> bytes:
        """Return one bit per token, starting at the lowest bit of each byte. It is set if the token may come next."""
        mask = b"" if self._has_ended else self._matcher.compute_bitmask()
        if mask and not self._matcher.is_error():
            return mask

        if not (self._has_ended or self.has_failed):
            self.has_failed = True
            reason = self._matcher.get_error().partition("\n")[0]
            messages.warn(f"warning: a reply was cut short, because its schema is too complex: {reason}")
        allowed = np.zeros(-(-self._grammar.vocabulary.vocab_size // 32) * 32, dtype=bool)
        allowed[list(self._grammar.ends)] = True
        return np.packbits(allowed, bitorder="little").tobytes()

    def advance(self, token: int) -> None:
        self._has_ended |= token in self._grammar.ends
        if not self._has_ended:
            self._matcher.consume_token(token)
