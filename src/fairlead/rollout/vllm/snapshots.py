"""Writes the policy's present weights to a folder from which vLLM servers load them."""

from __future__ import annotations

import hashlib
import json
import shutil
import zlib
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import torch

from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import CheckpointError
from fairlead.models.roles import Models
from fairlead.models.roles.shards import get_local_shard
from fairlead.ops.convert import to_list
from fairlead.rollout.vllm.weights import save_merged
from fairlead.types import Ranks
from fairlead.utils.files import acquire, move

TOLERANCE = 0.15
QUANTISED_TOLERANCE = 0.6
"""The mean difference in nats per token that a server may have from the trainer. It allows for a server in bfloat16,
and for one whose base model is not quantised as the trainer's is."""


@dataclass(frozen=True, slots=True)
class Snapshot:
    """The policy at one moment. It does not refer to the models, so it can be used while they are trained."""

    folder: Path
    prefix: str
    """The start of the names of all snapshots of this run."""
    is_adapter: bool
    base: str
    probe_ids: Sequence[int]
    probe_logprobs: Sequence[float]
    """The trainer's log-probabilities of ``probe_ids[1:]``."""
    tolerance: float
    is_quantised: bool = False

    @property
    def name(self) -> str:
        return self.folder.name

    @contextmanager
    def lock(self, server: str = "") -> Iterator[None]:
        """Keep the run's other processes from loading the weights into ``server`` meanwhile."""
        self.folder.parent.mkdir(exist_ok=True)
        with (self.folder.parent / f"lock-{zlib.crc32(server.encode()):08x}").open("a+", encoding="utf-8") as file:
            acquire(file, wait=True)
            yield


@torch.no_grad()
def take_snapshot(
    models: Models, parent: Path, probe_ids: Sequence[int], *, as_adapter: bool, ranks: Ranks | None = None
) -> Snapshot:
    """Save the policy in ``parent`` unless it is there, and delete earlier snapshots. All ranks must call this."""
    ranks = ranks or Ranks()
    parent = parent.resolve()
    prefix = f"fairlead-{hashlib.sha256(bytes(parent)).hexdigest()[:8]}-"
    folder = parent / f"{prefix}{fingerprint_weights(models, ranks)}"

    with models.gathered_weights(), ranks.shared_errors():
        logprobs = ranks.broadcast(lambda: _compute_logprobs(models, probe_ids))
        if ranks.is_main_process and not folder.is_dir():
            _write(models, folder, as_adapter=as_adapter)

    is_quantised = models.quantize is not None
    tolerance = QUANTISED_TOLERANCE if is_quantised else TOLERANCE
    return Snapshot(folder, prefix, as_adapter, str(models.origin), list(probe_ids), logprobs, tolerance, is_quantised)


def fingerprint_weights(models: Models, ranks: Ranks) -> str:
    """Hash the exact sum of the bit patterns of each trainable tensor. That is much faster than hashing the weights."""
    shards = [get_local_shard(weight).detach() for weight in models.trainable.values()]
    sums = torch.stack([shard.flatten().view(torch.int16).sum(dtype=torch.int64) for shard in shards])
    return hashlib.sha256(json.dumps(ranks.gather(to_list(sums))).encode()).hexdigest()[:16]


def _compute_logprobs(models: Models, ids: Sequence[int]) -> list[float]:
    batch = token_batch([Tree(ids[:1], [ids[1:]])], packed=models.forest, pad_id=0)
    was_training = models.training
    models.eval()
    with models.use("policy"):
        logprobs = models(batch.to(models.device), frozenset({"logprobs"})).logprobs.float().cpu()
    models.train(was_training)
    return to_list(split_by_response(logprobs, batch)[0])


def _write(models: Models, folder: Path, *, as_adapter: bool) -> None:
    parent = folder.parent
    temporary = parent / "writing"
    try:
        parent.mkdir(parents=True, exist_ok=True)
        for old in [path for path in parent.iterdir() if path.is_dir()]:
            shutil.rmtree(old)

        temporary.mkdir()
        if as_adapter:
            _save_adapter(models, temporary)
        else:
            with models.shards.map_layers_from_disk(parent):
                save_merged(models, temporary)
        move(temporary, folder)
    except OSError as error:
        raise CheckpointError(
            f"{folder} could not be written: {error}", hint="free some disk space and run the same command to resume"
        ) from error


def is_plain_lora(models: Models) -> bool:
    """Return whether the policy is its base model plus LoRA on linear layers, which is what vLLM can apply."""
    with models.use("policy"):
        network = models.active_network()
        layers = _list_lora_layers(network)
        head = network.get_output_embeddings()
        has_whole_modules = any(hasattr(module, "modules_to_save") for module in network.modules())
        has_variants = any(layer.lora_variant or layer is head for layer in layers.values())
        return bool(layers) and not has_whole_modules and not has_variants


def _list_lora_layers(network: Any) -> dict[str, Any]:
    """Return the layers of the active adapter."""
    return {
        name: module
        for name, module in network.named_modules()
        if hasattr(module, "lora_A") and module.active_adapters[0] in module.lora_A
    }


def _save_adapter(models: Models, folder: Path) -> None:
    """Save the policy's adapter in peft's format, with each layer's scaling multiplied into its weights."""
    from safetensors.torch import save_file

    weights = dict[str, torch.Tensor]()
    rank = 0
    with models.use("policy"):
        layers = _list_lora_layers(models.active_network())
        for name, layer in layers.items():
            adapter = layer.active_adapters[0]
            weights[f"base_model.model.{name}.lora_A.weight"] = layer.lora_A[adapter].weight
            weights[f"base_model.model.{name}.lora_B.weight"] = layer.lora_B[adapter].weight * layer.scaling[adapter]
            rank = max(rank, layer.r[adapter])
    targets = sorted({name.rpartition(".")[2] for name in layers})
    config = {"peft_type": "LORA", "r": rank, "lora_alpha": rank, "target_modules": targets, "bias": "none"}
    (folder / "adapter_config.json").write_text(json.dumps(config), "utf-8")
    on_cpu = {name: weight.detach().cpu().contiguous() for name, weight in weights.items()}
    save_file(on_cpu, folder / "adapter_model.safetensors")
