"""Turns token ids that contain images into the inputs of a model, and caches the features of its frozen tower.

There are three ways, from the fastest to the most general:

- `image_embeddings`: the features replace embeddings of the text model.
- `image_features`: the whole model reads the cached features, with token types and its own positions.
- Otherwise, it reads the pixels in every pass.

The first way keeps packing and continuous batching, and so does the second if the model attends to images causally.
"""

from __future__ import annotations

import hashlib
from collections import OrderedDict
from collections.abc import Callable, Hashable, Iterable, Iterator, Sequence
from copy import copy
from functools import partial
from typing import Any

import torch
from torch import Tensor
from torch.utils._pytree import tree_leaves, tree_map_only

from fairlead.errors import ModelError
from fairlead.images.markers import HEADER_LENGTH, ImageKey
from fairlead.images.prefetch import Prefetcher
from fairlead.images.processor import open_processor
from fairlead.models.architecture import list_other_modalities
from fairlead.models.fast import attention
from fairlead.models.fast.accuracy import Expected, computes_in_half
from fairlead.models.fast.fast_paths import FastPaths, find_failure, probe_mode
from fairlead.models.fast.forest import Forest
from fairlead.models.fast.packing_check import require_causal_masks

CACHE_BYTES = 2 * 2**30
PREFETCH_BYTES = 2**29
"""The pixels that may wait for the tower. In 16 bits and at the default size, this is a step of 64 images."""
EMBEDDING_FAMILIES = frozenset({"idefics3", "smolvlm", "llava"})
"""The model types that treat features like any embedding. In 16 bits, the check alone could miss a difference."""
TOKEN_TYPES = ("token_type_ids", "mm_token_type_ids")
TEXT_INPUTS = ("input_ids", "attention_mask", *TOKEN_TYPES)
GRID = "image_grid_thw"


class FeatureCache:
    """Keeps the most recently used features in main memory, up to `CACHE_BYTES`."""

    def __init__(self) -> None:
        self._entries: OrderedDict[Hashable, dict[str, Any]] = OrderedDict()
        self._num_bytes = 0

    def __contains__(self, key: Hashable) -> bool:
        return key in self._entries

    def get(self, key: Hashable, compute: Callable[[], dict[str, Any]]) -> dict[str, Any]:
        if key not in self._entries:
            self._entries[key] = compute()
            self._num_bytes += _count_bytes(self._entries[key])
        self._entries.move_to_end(key)
        features = self._entries[key]
        while self._num_bytes > CACHE_BYTES:
            self._num_bytes -= _count_bytes(self._entries.popitem(last=False)[1])
        return features


_FEATURES = FeatureCache()
"""Models with the same tower share their features, such as a policy and a reward model that is loaded separately."""


class ImageInputs:
    """Serves all roles of one loaded ``model``. It is checked against transformers on the first image in ``ids``."""

    def __init__(
        self, model: Any, tokenizer: Any, paths: FastPaths, ids: Sequence[int], autocast: torch.dtype | None = None
    ) -> None:
        self._model = model
        self._autocast = partial(torch.autocast, model.device.type, autocast, enabled=autocast is not None)
        self._is_half = autocast is not None or computes_in_half(model)
        self._tokenizer = tokenizer
        self._paths = paths
        if not hasattr(model.base_model, "get_image_features"):
            raise ModelError(
                f"a prompt has an image, but the model is a {type(model).__name__}, which has no vision tower",
                hint="load it with AutoModelForImageTextToText, or pass its path",
            )
        self._tower = (_hash_tower(model), model.device, autocast, torch.get_num_threads())
        placeholders = (getattr(model.config, f"{kind}_token_id", None) for kind in ("image", "video", "audio"))
        self._placeholders = torch.tensor([token for token in placeholders if token is not None], device=model.device)
        key = ImageKey.from_ids([token for token in ids if token < 0])
        example = open_processor(tokenizer, key.size).process([[key.digest]], "What is this?")
        self._token_types = [name for name in TOKEN_TYPES if name in example and example[name].any()]
        self._has_grids = GRID in example
        image_bytes = max(example["pixel_values"].numel(), 3 * key.size**2) * model.dtype.itemsize
        self._prefetcher = Prefetcher(partial(_load_pixels, tokenizer, model.dtype), PREFETCH_BYTES // image_bytes)
        with probe_mode(model), attention.use_plain_attention(model), self._autocast():
            self._check(key, self._to_device(example))

    @property
    def are_embeddings(self) -> bool:
        return self._paths.allows("image_embeddings")

    def _check(self, key: ImageKey, example: dict[str, Any]) -> None:
        model = self._model
        expected = Expected.of(lambda: model.base_model(**example, use_cache=False)[0], is_half=self._is_half)
        ids = example["input_ids"].clone()
        is_image = ids == model.config.image_token_id
        ids[is_image] = ids.new_tensor(key.to_ids(int(is_image.sum())))

        def compare(module: Any) -> None:
            actual = module(**self.build(model, ids, torch.ones_like(ids)), use_cache=False)[0]
            expected.require(actual)

        if model.config.model_type not in EMBEDDING_FAMILIES:
            self._paths.disable("image_embeddings", f"it is not verified for {model.config.model_type}", quiet=True)
        if self._paths.check("image_embeddings", partial(compare, model.get_decoder())):
            return
        if self._paths.check("image_features", partial(compare, model.base_model)):
            if self._paths.allows("packing") and (reason := find_failure(partial(self._check_packing, ids, expected))):
                self._paths.disable("packing", reason)
            return
        self._paths.disable("packing", "it needs image_features")
        if reason := find_failure(partial(compare, model.base_model)):
            raise ModelError(
                f"images are not supported for {model.config.model_type}: {reason}",
                hint="use one of the families in docs/guides/images.md",
            )

    def _check_packing(self, ids: Tensor, expected: Expected) -> None:
        """Check the masks of the example, and then read it twice in one row."""
        model = self._model
        mask = torch.ones_like(ids)
        require_causal_masks(model, {"attention_mask": mask, **self.build(model, ids, mask)})

        length = ids.shape[1]
        indices = torch.arange(2 * length, device=ids.device)[None]
        positions = indices % length
        forest = Forest((indices - 1).masked_fill(positions == 0, -1), indices - positions + length, positions, "sdpa")
        inputs = self.build(model, ids.repeat(1, 2), forest=forest)
        with attention.use_implementation(model, attention.NAME):
            actual = model.base_model(**inputs, **attention.pass_forest(forest), use_cache=False)[0]
        expected.require(actual[:, length:])

    def prefetch(self, prompts: Iterable[Sequence[int]]) -> None:
        """Decode the images of the prompts that will be read next, in the background."""
        self._prefetcher.expect(self._list_missing(key for ids in prompts for key in self._find_images(ids)))

    def _list_missing(self, keys: Iterable[ImageKey]) -> list[ImageKey]:
        """Return the images whose features have yet to be computed."""
        uses_features = self.are_embeddings or self._paths.allows("image_features")
        return [key for key in keys if uses_features and self._get_cache_key(key) not in _FEATURES]

    def build(
        self, network: Any, ids: Tensor, mask: Tensor | None = None, forest: Forest | None = None
    ) -> dict[str, Any]:
        """Return the inputs for ``ids`` [B, T]. Rows that are padded on the left need a ``mask``, and packed ones a
        ``forest``.
        """
        is_image = ids < 0
        rows = [list(self._find_images(row)) for row in ids.tolist()]
        keys = [key for row in rows for key in row]
        self._prefetcher.start(self._list_missing(keys))
        if self.are_embeddings:
            embeddings = network.get_input_embeddings()(ids.clamp(min=0))
            if keys:
                features = torch.cat([part for key in keys for part in self._get_features(key)["output"].pooler_output])
                embeddings = embeddings.masked_scatter(is_image[..., None], features.to(embeddings))
            return {"inputs_embeds": embeddings}

        mask = torch.ones_like(ids) if mask is None else mask
        inputs: dict[str, Any] = {
            "input_ids": self.mask_placeholders(ids).masked_fill(is_image, self._model.config.image_token_id),
            "position_ids": (mask.cumsum(1) - 1).clamp(min=0) if forest is None else forest.position_ids,
        }
        if not keys:
            return inputs

        inputs |= dict.fromkeys(self._token_types, is_image.long())
        inputs |= self._join_features(keys) if self._paths.allows("image_features") else self._read_pixels(rows)
        if self._has_grids and forest is not None:
            inputs["position_ids"] = self._compute_packed_positions(ids.cpu(), forest).to(ids.device)
        elif self._has_grids:
            inputs["position_ids"], _ = self._model.base_model.get_rope_index(
                inputs["input_ids"], mm_token_type_ids=is_image.long(), image_grid_thw=inputs[GRID], attention_mask=mask
            )
        return inputs

    def _compute_packed_positions(self, ids: Tensor, forest: Forest) -> Tensor:
        """Return the positions [3, B, T] that each segment's tokens have in their own text."""
        positions = ids.new_zeros(3, *ids.shape)
        for segment in forest.segments:
            text = torch.cat([ids[segment.row, start:end] for start, end in (*segment.path, segment.span)])
            start, end = segment.span
            positions[:, segment.row, start:end] = self._compute_grid_positions(text)[:, start - end :]
        return positions

    def _compute_grid_positions(self, text: Tensor) -> Tensor:
        """Return the time, height and width [3, T] at which a model such as Qwen-VL places the tokens of one text."""
        grids = [self._get_features(key)[GRID] for key in self._find_images(text.tolist())]
        if not grids:
            return torch.arange(len(text)).expand(3, -1)
        is_image = text[None] < 0
        ids = text[None].masked_fill(is_image, self._model.config.image_token_id)
        positions, _ = self._model.base_model.get_rope_index(
            ids, mm_token_type_ids=is_image.long(), image_grid_thw=torch.cat(grids)
        )
        return positions[:, 0]

    def count_saved_positions(self, prompt: Sequence[int]) -> int:
        """Return how many fewer positions than tokens a prompt takes, because its images are laid out as grids."""
        if not self._has_grids:
            return 0
        return len(prompt) - 1 - int(self._compute_grid_positions(torch.tensor(prompt)).max())

    def mask_placeholders(self, ids: Tensor) -> Tensor:
        """Read a placeholder that the policy sampled as padding. The model would otherwise look for its image."""
        if self.are_embeddings:
            return ids
        return ids.masked_fill((ids[..., None] == self._placeholders).any(-1), self._tokenizer.pad_token_id)

    def _find_images(self, row: Sequence[int]) -> Iterator[ImageKey]:
        ids = [token for token in row if token < 0]
        start = 0
        while start < len(ids):
            key = ImageKey.from_ids(ids[start : start + HEADER_LENGTH])
            start += open_processor(self._tokenizer, key.size).count_placeholders(key.digest)
            yield key

    def _to_device(self, tensors: Any) -> Any:
        model = self._model
        return tree_map_only(
            Tensor, lambda each: each.to(model.device, model.dtype if each.is_floating_point() else None), tensors
        )

    def _read_pixels(self, rows: Sequence[Sequence[ImageKey]]) -> dict[str, Any]:
        rows = [row for row in rows if row]
        inputs = open_processor(self._tokenizer, rows[0][0].size).process([[key.digest for key in row] for row in rows])
        return self._to_device({name: value for name, value in inputs.items() if name not in TEXT_INPUTS})

    def _get_cache_key(self, key: ImageKey) -> Hashable:
        return self._tower, open_processor(self._tokenizer, key.size).settings, key

    def _get_features(self, key: ImageKey) -> dict[str, Any]:
        return _FEATURES.get(self._get_cache_key(key), partial(self._compute_features, key))

    def _compute_features(self, key: ImageKey) -> dict[str, Any]:
        """Each image is computed alone, so its features do not depend on the batch or on what is in the cache."""
        model = self._model
        pixels = self._to_device(self._prefetcher.take(key))
        with probe_mode(model), self._autocast():
            output = model.base_model.get_image_features(**pixels, return_dict=True)
        kept = {name: output[name] for name in ("pooler_output", "deepstack_features") if name in output}
        features = {"output": type(output)(**tree_map_only(Tensor, Tensor.cpu, kept))}
        if GRID in pixels:
            features[GRID] = pixels[GRID].cpu()
        return features

    def _join_features(self, keys: Sequence[ImageKey]) -> dict[str, Any]:
        features = list(map(self._get_features, keys))
        outputs = [each["output"] for each in features]
        joined = copy(outputs[0])
        joined.pooler_output = self._to_device(_concatenate([each.pooler_output for each in outputs]))
        if "deepstack_features" in joined:
            layers = zip(*(each.deepstack_features for each in outputs), strict=True)
            joined.deepstack_features = self._to_device(list(map(_concatenate, layers)))
        inputs: dict[str, Any] = {"mm_encoder_outputs": {"image": joined}}
        if GRID in features[0]:
            inputs[GRID] = self._to_device(torch.cat([each[GRID] for each in features]))
        return inputs


def _load_pixels(tokenizer: Any, dtype: torch.dtype, key: ImageKey) -> dict[str, Any]:
    inputs = open_processor(tokenizer, key.size).process([[key.digest]])
    pixels = {name: value for name, value in inputs.items() if name not in TEXT_INPUTS}
    return tree_map_only(Tensor, lambda each: each.to(dtype) if each.is_floating_point() else each, pixels)


def _hash_tower(model: Any) -> str:
    digest = hashlib.sha256(model.config.model_type.encode())
    digest.update(repr({name: value for name, value in vars(model.config).items() if "feature" in name}).encode())
    for parameter in list_other_modalities(model).values():
        digest.update(parameter.detach().cpu().flatten().view(torch.uint8).numpy().tobytes())
    return digest.hexdigest()


def _concatenate(parts: Sequence[Any]) -> Any:
    """Join the features of several images. Some families have one tensor for all, and others a tensor for each."""
    return torch.cat(list(parts)) if isinstance(parts[0], Tensor) else [tensor for part in parts for tensor in part]


def _count_bytes(features: dict[str, Any]) -> int:
    return sum(tensor.nbytes for tensor in tree_leaves(dict(features["output"])))
