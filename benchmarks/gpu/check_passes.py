"""Checks compiled layers, joined projections and replayed passes against the plain layers."""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import replace

import torch
from benchmarks.gpu import little
from benchmarks.gpu.check_attention import TIMES
from benchmarks.gpu.checks import Found, Place, Skipped

from fairlead.config import AdapterSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.roles import Models
from fairlead.ops.compilation import count_graphs
from fairlead.training.fast_passes import install_pass_paths
from fairlead.types import TokenBatch


def compiled_layers(place: Place) -> Iterator[Found | Skipped]:
    """Compare the gradients with those in float32, and count the graphs that other lengths and modes compile."""
    if not place.on_gpu:
        yield Skipped("compiled layers", "needs CUDA")
        return

    for mode, adapter in (("LoRA", AdapterSection(rank=8)), ("all weights", None)):
        exact = little.gradients_of(_build_models(place, adapter, None), _build_batch())[1]
        plain = little.gradients_of(_build_models(place, adapter, place.half), _build_batch())[1]
        models = _build_models(place, adapter, place.half, compiles=True)
        yield Found(f"{mode}: paths that fell back", *_count_fallbacks(models))

        num_graphs = count_graphs()
        for shortening in (5, 90):
            with torch.no_grad(), models.use("policy"), models.autocast():
                models.eval().run_backbone(models.causal, _build_batch(shortening).to(models.device))
        models.train()
        yield Found(f"{mode}: further graphs", count_graphs() - num_graphs, 0.0)

        for name in ("launched", "replayed", "checkpointed"):
            if name == "checkpointed":
                models.enable_checkpointing()
            error = little.largest(little.gradients_of(models, _build_batch())[1], exact)
            ratio = error / little.largest(plain, exact)
            yield Found(f"{mode}, {name}: error of gradients, in that of plain layers", ratio, TIMES, f"{error:.1e}")


def graphs(place: Place) -> Iterator[Found | Skipped]:
    """Replay batches of two sizes in turn while the weights change, and compare them with ordinary passes."""
    if not place.on_gpu or place.half == torch.float16:
        yield Skipped("replayed passes", "needs CUDA with bfloat16")
        return

    for mode, adapter in (("LoRA", AdapterSection(rank=8)), ("all weights", None)):
        models = _build_models(place, adapter, place.half, compiles=False)
        yield Found(f"{mode}: paths that fell back", *_count_fallbacks(models))
        errors: list[float] = []
        for shortening in (0, 200, 1, 201, 2, 202):
            _shift_weights(models, seed=shortening)
            replayed = little.gradients_of(models, _build_batch(shortening))[1]
            captured, models.graphs = models.graphs, {}
            errors.append(little.largest(replayed, little.gradients_of(models, _build_batch(shortening))[1]))
            models.graphs = captured
        yield Found(f"{mode}: gradients", max(errors), 0.05)


def _build_models(
    place: Place, adapter: AdapterSection | None, autocast: torch.dtype | None, compiles: bool | None = None
) -> Models:
    """Without ``compiles``, the layers are the plain ones."""
    options = {"way": "sdpa", "kernel": "none"} if compiles is None else {"kernel": "auto"}
    models = little.policy("llama", place.device, adapter=adapter, autocast=autocast, **options)
    _shift_weights(models, seed=0)
    if compiles is not None:
        models.backend = replace(models.backend, compiles=compiles)
        install_pass_paths(models)
    return models


@torch.no_grad()
def _shift_weights(models: Models, seed: int) -> None:
    generator = torch.Generator().manual_seed(seed)
    for weight in models.trainable.values():
        weight.add_(0.02 * torch.randn(weight.shape, generator=generator).to(weight))


def _build_batch(shortening: int = 0) -> TokenBatch:
    trees = [Tree(tree.prompt[shortening:] or tree.prompt, tree.responses) for tree in little.trees()]
    return token_batch(trees, packed=True, pad_id=0)


def _count_fallbacks(models: Models) -> tuple[float, float, str]:
    reasons = [f"{name}: {path['reason']}" for name, path in models.fast_paths.as_dict().items() if not path["used"]]
    return len(reasons), 0.0, "; ".join(reasons)
