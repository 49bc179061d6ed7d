"""Samples with transformers' `generate`. This engine is slow, and serves as a reference for the others.

Each batch has one random stream, so a response depends on the other responses in its batch, but not on earlier
batches.
"""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import Any

import torch
from torch import Tensor

from fairlead.data.rendering.render import Renderer
from fairlead.models.generic import compute_logits
from fairlead.models.roles import Models
from fairlead.ops.sampling import kept_tokens, stream_key
from fairlead.rollout.sampling.decoding import decoding
from fairlead.rollout.sampling.draws import Choice, restrict_logits
from fairlead.rollout.sampling.responses import (
    SampledTokens,
    add_model_end_tokens,
    build_rollout,
    is_truncated,
    sample_length_limits,
    split_kept,
    truncate_at_stop,
)
from fairlead.types import Prompt, Rollout, Sampling
from fairlead.utils import devices


class GenerateSampler:
    """Samples from one role of the models, up to ``rows`` responses at a time.

    The log-probabilities are computed afterwards from the model's own logits, one response at a time.
    """

    def __init__(self, models: Models, renderer: Renderer, *, role: str = "policy", rows: int = 64) -> None:
        self._models = models
        self._renderer = add_model_end_tokens(models, renderer)
        self._role = role
        self._rows = rows

    def generate(
        self,
        prompts: Sequence[Prompt],
        *,
        sampling: Sampling,
        key: tuple[int | str, ...],
        first_item: int = 0,
        num_samples: int = 1,
    ) -> list[Rollout]:
        ids = self._renderer.prompt_ids(prompts)
        batch_size = max(1, self._rows // num_samples)
        with torch.no_grad(), _plain_model(self._models, self._role) as network:

            def sample(part: Sequence[int]) -> list[Rollout]:
                start = part[0]
                rollouts = list[Rollout]()
                items = torch.arange(start * num_samples, (part[-1] + 1) * num_samples) + first_item * num_samples
                limits = sample_length_limits(stream_key(*key), items, sampling).tolist()
                seed = stream_key(*key, "generate", first_item + start)
                sequences = self._generate_ids(network, [ids[i] for i in part], sampling, num_samples, seed)
                owners = [i for i in part for _ in range(num_samples)]
                for i, sequence, limit in zip(owners, sequences, limits, strict=True):
                    response = truncate_at_stop(self._renderer, sampling, sequence, limit)
                    self._add_logprobs(network, ids[i], response, sampling)
                    rollouts.append(build_rollout(self._renderer, sampling, prompts[i], ids[i], response))
                return rollouts

            batches = self._models.batch_limits.map("generating", sample, range(len(prompts)), batch_size)
            return [result for batch in batches for result in batch]

    def _generate_ids(
        self, network: Any, prompts: Sequence[tuple[int, ...]], sampling: Sampling, num_samples: int, seed: int
    ) -> list[list[int]]:
        """Return the ids that transformers generates, including the padding after the end token."""
        from transformers import GenerationConfig

        width = max(map(len, prompts))
        device = self._models.device
        attention_mask = torch.tensor([[0] * (width - len(ids)) + [1] * len(ids) for ids in prompts], device=device)
        eos = self._renderer.eos
        network.generation_config = GenerationConfig(
            do_sample=True,
            max_new_tokens=sampling.max_new_tokens,
            min_new_tokens=sampling.min_new_tokens or None,
            temperature=sampling.temperature,
            top_k=sampling.top_k,
            top_p=sampling.top_p,
            num_return_sequences=num_samples,
            eos_token_id=list(self._renderer.ends),
            pad_token_id=eos,
            stop_strings=list(sampling.stop) or None,
            use_cache=True,
        )
        with devices.fork_rng(device), self._models.autocast():
            torch.manual_seed(seed)
            output = network.generate(
                torch.tensor([[eos] * (width - len(ids)) + list(ids) for ids in prompts], device=device),
                attention_mask=attention_mask,
                **({"output_router_logits": False} if self._models.router_loss_coef else {}),
                tokenizer=self._renderer.tokenizer if sampling.stop else None,
            )
        return output[:, width:].tolist()

    def _add_logprobs(self, network: Any, prompt: tuple[int, ...], response: SampledTokens, sampling: Sampling) -> None:
        """Fill in a response's log-probabilities and candidate tokens with one forward pass."""
        ids = torch.tensor([[*prompt, *response.ids]], device=self._models.device)
        with self._models.autocast():
            logits: Tensor = compute_logits(network, ids)[0]
        logits = logits[len(prompt) - 1 : -1].to(torch.promote_types(logits.dtype, torch.float32))
        tokens = ids[0, len(prompt) :, None]
        sampled_logits = logits.gather(1, tokens) / sampling.temperature
        choice = Choice.of([sampling] * len(logits), self._renderer.ends, logits.device)
        logits = restrict_logits(logits, choice.at(torch.arange(len(logits), device=logits.device)))
        logits = logits.scatter(
            1, tokens, sampled_logits
        )  # A sampled token stays a candidate, even if rounding now differs.
        response.logprobs = logits.log_softmax(1).gather(1, tokens)[:, 0].tolist()
        if is_truncated(sampling):
            response.kept = split_kept(*kept_tokens(logits))


@contextmanager
def _plain_model(models: Models, role: str) -> Iterator[Any]:
    """Yield the role's network with transformers' own attention, and restore its generation settings afterwards."""
    with decoding(models, role) as prepared, models.plain_attention():
        network = prepared.network
        saved = network.generation_config
        try:
            yield network
        finally:
            network.generation_config = saved
