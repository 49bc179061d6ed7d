"""Scores replies with the starting model: how much they depend on their prompt.

The dependence is the pointwise mutual information of a reply and its prompt. Reasoning is left out, because a reply
follows from it whatever the prompt is.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from dataclasses import replace

from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.logprobs import compute_response_logprobs
from fairlead.data.rendering.render import Tree
from fairlead.data.splitting.splits import keyed_hash
from fairlead.images.markers import keep_last
from fairlead.results.diagnostics.defects import ParsedResponse

Tokens = tuple[int, ...]

MAX_TOKENS = 64
"""Only the start of a reply is compared. Later tokens follow mostly from the reply itself."""
NUM_OTHER_PROMPTS = 16


class DependenceMeter:
    """Compares a reply's log-probability after its own prompt with that after one of a few other ``prompts``.

    The other prompt is a function of the reply's own, so the result does not depend on the batch or the rank.
    """

    def __init__(self, stage: RunContext, role: str, prompts: Iterable[Tokens]) -> None:
        self._stage = stage
        self._role = role
        self._others = list(dict.fromkeys(prompts))[:NUM_OTHER_PROMPTS]
        renderer = stage.renderer
        prompt = renderer.prompt_text("?")
        block = renderer.reasoning_format.find_empty_block(renderer.response_text("?", "A"), prompt)
        self.empty_reasoning = tuple(renderer.piece_ids([(block, prompt)])[0]) if block else ()
        """The tokens that the template writes before a reply without reasoning."""

    def measure(self, responses: Sequence[ParsedResponse], own: Sequence[Tensor] | None = None) -> list[ParsedResponse]:
        """Add `dependence`. ``own`` are the log-probabilities of the whole responses, if known."""
        replies = [each for each in responses if each.tokens]
        if own is None or [len(row) for row in own] != [len(each.tokens) for each in replies]:
            own = self._score([(tuple(each.prompt_tokens), each.tokens[:MAX_TOKENS]) for each in replies])
        other = self._score([(self._swap(tuple(each.prompt_tokens)), each.tokens[:MAX_TOKENS]) for each in replies])
        measured = (
            replace(each, dependence=float(row[:MAX_TOKENS].sum() - other_row.sum()))
            for each, row, other_row in zip(replies, own, other, strict=True)
        )
        return [next(measured) if each.tokens else each for each in responses]

    def _swap(self, prompt: Tokens) -> Tokens:
        candidates = [other for other in self._others if other != prompt] or [prompt]
        return candidates[keyed_hash(0, str(prompt)) % len(candidates)]

    def _score(self, texts: Sequence[tuple[Tokens, Sequence[int]]]) -> list[Tensor]:
        trees: list[Tree] = []
        for prompt, reply in texts:
            room = max(1, self._stage.renderer.max_length - len(reply))
            trees.append(Tree(keep_last(prompt + self.empty_reasoning, room), [reply]))
        return compute_response_logprobs(self._stage, trees, self._role)
