"""Measures how much a response depends on its prompt, as the pointwise mutual information under a language model."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from torch import Tensor

from fairlead.algorithms.shared.context import RunContext
from fairlead.data.render import Tree
from fairlead.data.splits import keyed_hash
from fairlead.rollout.collect import measure_tokens

Tokens = tuple[int, ...]

MAX_TOKENS = 64
"""Only the start of a response is compared. Later tokens follow mostly from the response itself."""
NUM_OTHER_PROMPTS = 16


def compute_response_logprobs(stage: RunContext, trees: Sequence[Tree], role: str) -> list[Tensor]:
    """Return the log-probabilities [length] of each response under the role "policy" or "reference", on this rank."""
    if not trees:
        return []
    is_policy = role == "policy"
    tokens = measure_tokens(
        stage.models,
        trees,
        temperature=1.0,
        budget=stage.budget.tokens,
        policy=is_policy,
        others=() if is_policy else (role,),
        progress=stage.progress,
    )
    logprobs = tokens.behaviour_logprobs if is_policy else tokens.reference_logprobs
    assert logprobs is not None
    return logprobs


class DependenceMeter:
    """Compares a response's log-probability after its own prompt with that after one of a few other ``prompts``.

    The other prompt is a function of the response's own, so the result does not depend on the batch or the rank.
    """

    def __init__(self, stage: RunContext, role: str, prompts: Iterable[Tokens]) -> None:
        self._stage, self._role = stage, role
        self._others = list(dict.fromkeys(prompts))[:NUM_OTHER_PROMPTS]

    def measure(self, trees: Sequence[Tree], own: Sequence[Tensor] | None = None) -> list[float]:
        """Return the difference in nats for each response. ``own`` are their log-probabilities, if already known."""
        trees = [Tree(tree.prompt, [response[:MAX_TOKENS] for response in tree.responses]) for tree in trees]
        own = compute_response_logprobs(self._stage, trees, self._role) if own is None else own
        swapped = [self._swap_prompt(tree.prompt, response) for tree in trees for response in tree.responses]
        order = sorted(range(len(swapped)), key=lambda index: swapped[index].prompt)  # Equal prompts are computed once.
        logprobs = compute_response_logprobs(self._stage, [swapped[index] for index in order], self._role)
        other = dict(zip(order, logprobs, strict=True))
        return [float(row[:MAX_TOKENS].sum() - other[index].sum()) for index, row in enumerate(own)]

    def _swap_prompt(self, prompt: Tokens, response: Tokens) -> Tree:
        candidates = [other for other in self._others if other != prompt] or [prompt]
        other = candidates[keyed_hash(0, str(prompt)) % len(candidates)]
        return Tree(other[-max(1, self._stage.renderer.max_length - len(response)) :], [response])
