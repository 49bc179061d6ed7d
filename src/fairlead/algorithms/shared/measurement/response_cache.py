"""Keeps a starting model's responses to the built-in prompts in the user's cache, for later runs from that model.

A file holds one whole call of the sampler, because rounding depends on which prompts share a batch. A run therefore
gets the same responses whether or not it finds the file.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator, Sequence
from contextlib import suppress
from dataclasses import asdict
from importlib.metadata import version
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead import __version__
from fairlead.data.cache import read_with_checksum, remove_unused, write_with_checksum
from fairlead.data.rendering.render import Tree
from fairlead.errors import DataError
from fairlead.models.roles import Models
from fairlead.ops import onednn
from fairlead.ops.convert import to_list
from fairlead.ops.matmul_precision import get_matmul_precision
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.sampling.requests import Job
from fairlead.rollout.sampling.responses import SampledTokens, build_rollout
from fairlead.types import Rollout
from fairlead.utils import devices

SUFFIX = ".responses"
CHECKSUM_BYTES = 4096
"""Weights are summed as a table with rows of this size."""


def sample_with_cache(models: Models, sampler: NativeSampler, jobs: Sequence[Job], folder: Path) -> list[list[Rollout]]:
    """Return ``sampler.generate_together(jobs)``. The jobs must have one sample per prompt, and no stop strings."""
    renderer = sampler.renderer
    prompt_ids = [renderer.prompt_ids(job.prompts) for job in jobs]
    if not all(prompt_ids):  # A rank may have no share.
        return sampler.generate_together(jobs)

    identity = {
        "prompts": prompt_ids,
        "jobs": [(asdict(job.sampling), job.key, job.first_item, job.is_settled is None) for job in jobs],
        "ends": renderer.ends,
        "rows": min(sampler.rows, models.batch_limits.sizes.get("sampling", sampler.rows), sum(map(len, prompt_ids))),
        "model": _describe_model(models, prompt_ids[0][0]),
        "numerics": _describe_numerics(models),
    }
    path = folder / (hashlib.sha256(json.dumps(identity, default=str).encode()).hexdigest() + SUFFIX)

    if (content := read_with_checksum(path)) is not None:
        with suppress(OSError):
            path.touch()
        stored = (SampledTokens(ids, logprobs, list(map(tuple, kept))) for ids, logprobs, kept in json.loads(content))
        return [
            [
                build_rollout(renderer, job.sampling, *prompt, next(stored))
                for prompt in zip(job.prompts, ids, strict=True)
            ]
            for job, ids in zip(jobs, prompt_ids, strict=True)
        ]

    results = sampler.generate_together(jobs)
    rows = [(each.response_ids, each.behaviour_logprobs, each.kept or ()) for rollouts in results for each in rollouts]
    with suppress(DataError, OSError):  # A cache that is full or read-only costs only time.
        write_with_checksum(path, json.dumps(rows).encode())
        remove_unused(folder, SUFFIX)
    return results


def _describe_model(models: Models, text: tuple[int, ...]) -> dict[str, Any]:
    """Identify the policy as it is in memory, wherever it was loaded from."""
    network = models.causal
    weights = hashlib.sha256()
    for name, tensor in _iter_policy_weights(network):
        weights.update(repr((name, tensor.shape, tensor.dtype)).encode())
        weights.update(_compute_checksums(tensor))

    # One short pass reveals what neither weights nor configuration show, such as hooks and the scale of an adapter.
    tokens = measure_tokens(models, [Tree(text[:1], [text])], temperature=1.0, budget=len(text) + 1, others=())
    return {
        "class": type(network),
        "config": network.config.to_json_string(),
        "weights": weights.hexdigest(),
        "logprobs": [to_list(row) for row in tokens.behaviour_logprobs or ()],
    }


def _iter_policy_weights(network: Any) -> Iterator[tuple[str, Tensor]]:
    """Leave out new LoRA factors. B is zero, so the seed and the rank of A make no difference."""
    tensors = {name: each for name, each in network.state_dict().items() if isinstance(each, Tensor)}
    for name, tensor in tensors.items():
        second_factor = name.replace(".lora_A.", ".lora_B.")
        if ".lora_B." not in second_factor or tensors[second_factor].any():
            yield name, tensor


def _compute_checksums(tensor: Tensor) -> bytes:
    """Return the row and column sums of a tensor's bits, which are computed on its device.

    Copying a large model to the host to hash it would take longer than sampling the responses.
    """
    data = tensor.detach().reshape(-1).view(torch.uint8)
    if len(data) % CHECKSUM_BYTES or data.storage_offset():
        data = F.pad(data, (0, -len(data) % CHECKSUM_BYTES))
    table = data.view(torch.int32).view(-1, CHECKSUM_BYTES // 4)
    return torch.cat([table.sum(axis, dtype=torch.int32) for axis in (0, 1)]).cpu().numpy().tobytes()


def _describe_numerics(models: Models) -> dict[str, Any]:
    """Return what else determines the rounding, which can change a greedy token."""
    return {
        "versions": [__version__, *map(version, ("torch", "transformers", "peft"))],
        "device": devices.get_name(models.device) or (onednn.cpu_name(), torch.get_num_threads()),
        "precision": (models.multiplies_in, get_matmul_precision(), models.quantize),
        "fallbacks": [name for name, path in models.fast_paths.as_dict().items() if not path["used"]],
    }
