"""Checks the roles that share a base model, and compares the sampler with the trainer."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import torch
from benchmarks.gpu import little, little_runs
from benchmarks.gpu.checks import Found, Place, Skipped
from benchmarks.gpu.formulas import LORA
from benchmarks.gpu.little import largest
from benchmarks.gpu.little_runs import Rows, spell

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.rewards import RoleReward, open_model
from fairlead.types import Prompt, Rollout, Sampling

TOLERANCE = 1e-5
NEW_TOKENS = {True: 96, False: 24}
PROMPTS = {True: 256, False: 64}
"""The number of prompts. Like NEW_TOKENS, it is keyed by whether the device is a GPU."""


def roles(place: Place) -> Iterator[Found | Skipped]:
    """Check the output of each role on a shared fp32 base model, and that switching roles does not affect the
    others.
    """
    job = little_runs.job(place.work, place.device, LORA)
    reward_run = little_runs.trained_reward(job)
    adapter = AdapterSection(rank=8)
    shared = _build_models(place, ("policy", "reference", "value"), adapter, StartAdapter.read(reward_run / "model"))
    batch = token_batch(little.trees(), packed=True, pad_id=0).to(shared.device)
    alone = _build_models(place, ("policy",), None, None)
    with torch.no_grad(), alone.use("policy"):
        expected = torch.cat(split_by_response(alone(batch, frozenset({"logprobs"})).logprobs, batch))
    with torch.no_grad(), shared.use("reference"):
        actual = torch.cat(split_by_response(shared(batch, frozenset({"logprobs"})).logprobs, batch))
    yield Found("reference: log-probabilities of the base", float((actual - expected).abs().max()), TOLERANCE)
    with torch.no_grad(), shared.use("policy"):
        policy_logprobs = torch.cat(split_by_response(shared(batch, frozenset({"logprobs"})).logprobs, batch))
    yield Found(
        "policy: 0.01 over the largest change by its adapter", 0.01 / float((policy_logprobs - actual).abs().max()), 1.0
    )
    rows = [(*tree.prompt, *tree.responses[0]) for tree in little.trees(shared=False)]
    scores = [
        torch.tensor(scorer.score_ids(rows))
        for scorer in (RoleReward(shared), _open_reward_model(reward_run, shared.device))
    ]
    yield Found("reward: scores of a base of its own", float((scores[0] - scores[1]).abs().max()), TOLERANCE)

    plain = little.gradients_of(shared, batch)[1]
    with torch.no_grad():
        for role in ("reference", "reward", "policy", "reward"):
            with shared.use(role):
                shared(batch, frozenset({"scores"} if role == "reward" else {"logprobs"}))
    with shared.use("reward"):
        switched = little.gradients_of(shared, batch)[1]
    yield Found("policy: gradients after the others were asked", largest(switched, plain), 1e-6)
    foreign = [n for n, p in shared.named_parameters() if p.grad is not None and n not in shared.trainable]
    yield Found("weights that are not trained and have a gradient", float(len(foreign)), 0.0)


def _open_reward_model(reward_run: Path, device: torch.device) -> Any:
    return open_model(str(reward_run), device=device)


def _build_models(
    place: Place, role_names: tuple[str, ...], adapter: AdapterSection | None, reward: StartAdapter | None
) -> Models:
    """Build the roles with random adapter weights that are far from zero."""
    section = ModelSection(path=str(place.work / "base"), adapter=adapter, dtype="float32", device=place.device)
    base = load_base(section, little.words(), None, seed=0, device=torch.device(place.device))
    models = Models(base, role_names, adapter=adapter, reward=reward)
    generator = torch.Generator().manual_seed(3)
    for name, parameter in models.trainable.items():
        if ".lora_" in name:
            parameter.data.copy_(0.1 * torch.randn(parameter.shape, generator=generator))
    return models


# --- the sampler ---------------------------------------------------------------------------------------------------


def sampler(place: Place) -> Iterator[Found | Skipped]:
    """Compare the sampler's log-probabilities with the trainer's: the largest difference in fp32, and the mean in
    bf16, which has no per-token bound.
    """
    kinds = [
        ("float32", torch.float32, None, 1e-4),
        (place.half_name, place.half, None, 0.05),
        (f"{place.half_name}, compiled", place.half, None, 0.05),
        (f"float32, the trainer under {place.half_name} autocast", torch.float32, place.half, 0.05),
    ]
    for name, dtype, autocast, bound in kinds:
        if name != "float32" and not place.on_gpu:
            yield Skipped(name, "needs CUDA")
            continue
        models = little.policy("llama", place.device, dtype=dtype, autocast=autocast)
        models.backend = replace(models.backend, compiles=name.endswith("compiled"))
        notices: list[str] = []
        models.fast_paths.notify = notices.append
        samples = _sample(models, _build_prompts(PROMPTS[place.on_gpu]), rows=64, new_tokens=NEW_TOKENS[place.on_gpu])
        yield Found(f"{name}, fallbacks", len(notices), 0, "; ".join(notices))

        trees = [Tree(rollout.prompt_ids, (rollout.response_ids,)) for rollout in samples]
        trainer_logprobs = measure_tokens(models, trees, temperature=1.0, budget=4096)["behaviour_logprobs"]
        gaps = torch.cat(trainer_logprobs) - torch.tensor(
            [p for rollout in samples for p in rollout.behaviour_logprobs]
        )
        mean, maximum = float(gaps.abs().mean()), float(gaps.abs().max())
        note = f"{len(gaps)} tokens, mean {mean:.1e}, largest {maximum:.1e}"
        is_exact = name == "float32"
        yield Found(f"{name}, {'largest' if is_exact else 'mean'}", maximum if is_exact else mean, bound, note)


def keyed_sampling(place: Place) -> Iterator[Found | Skipped]:
    """Measure the share of tokens that differ when the same prompts are batched differently. A response counts only
    up to its first difference, because later tokens have a different context.
    """
    models, prompts = little.policy("llama", place.device), _build_prompts(PROMPTS[place.on_gpu])
    new_tokens, number = NEW_TOKENS[place.on_gpu], len(prompts)
    expected = _sample(models, prompts, rows=number, new_tokens=new_tokens)
    third = number // 3
    in_two_parts = [
        *_sample(models, prompts[:third], rows=number, new_tokens=new_tokens),
        *_sample(models, prompts[third:], rows=number, new_tokens=new_tokens, first_item=third),
    ]
    for name, actual in (
        ("7 rows at once", _sample(models, prompts, rows=7, new_tokens=new_tokens)),
        ("in two parts", in_two_parts),
    ):
        tokens, flips = _first_differences(actual, expected)
        yield Found(f"float32, {name}", flips / tokens, 1e-4, f"{flips} of {tokens} tokens")


def _first_differences(actual: Sequence[Rollout], expected: Sequence[Rollout]) -> tuple[int, int]:
    """Return the number of tokens compared and the number of responses that differ."""
    tokens = flips = 0
    for one, other in zip(actual, expected, strict=True):
        pairs = zip(one.response_ids, other.response_ids, strict=False)
        first_difference = next((i for i, (a, b) in enumerate(pairs) if a != b), None)
        tokens += (
            min(len(one.response_ids), len(other.response_ids)) if first_difference is None else first_difference + 1
        )
        flips += first_difference is not None
    return tokens, flips


def _build_prompts(number: int) -> list[Prompt]:
    rows = Rows()
    return [Prompt(spell(rows.ids(3 + i % 20))) for i in range(number)]


def _sample(
    models: Models, prompts: Sequence[Prompt], *, rows: int, new_tokens: int, first_item: int = 0
) -> list[Rollout]:
    renderer = Renderer(little.words(), template="plain", max_length=256)
    engine = NativeSampler(models, renderer, rows=rows)
    return engine.generate(prompts, sampling=Sampling(new_tokens), key=(0, "check"), first_item=first_item)
