"""Prepares a run whose prompts have images, and refuses the settings that do not support them."""

from __future__ import annotations

import hashlib
import math
import re
from collections.abc import Iterable, Mapping, Sequence
from itertools import chain
from typing import TYPE_CHECKING, Any

from fairlead.config import Recipe
from fairlead.config.automatic import replace_chosen
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, DataError
from fairlead.images.markers import list_digests, to_marker
from fairlead.images.problems import list_problems
from fairlead.images.processor import CPU_SIZE, SIZE_KEY, ImageProcessor, choose_image_size, open_processor
from fairlead.images.retention import keep_for_run, remove_unused_images
from fairlead.images.rows import describe_origin
from fairlead.images.store import read_size
from fairlead.models.architecture import get_max_positions, get_text_prefix, list_other_modalities
from fairlead.models.roles import Models
from fairlead.types import Record, Text

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

    from fairlead.algorithms.shared.context import RunContext

_COORDINATES = re.compile(r"bbox|(?:box|point)_2d|<\|?box|<points? |[\[(]\d+(?:\)?, ?\(?\d+){3}[\])]")
PIXEL_MODEL_TYPES = ("qwen2_5_vl",)
"""These models locate things in pixels of the image as they see it. The others use shares of its width and height."""


def list_images(records: Iterable[Record]) -> list[str]:
    return [digest for record in records if not isinstance(record, Text) for digest in list_digests(record.prompt)]


def fingerprint_images(digests: Sequence[str]) -> dict[str, dict[str, str]]:
    """Return the manifest's entry, because an image can change while the data file that names it does not."""
    sha256 = hashlib.sha256("".join(digests).encode()).hexdigest()
    return {"images": {"path": "the images of the data", "sha256": sha256}} if digests else {}


def update_image_cache(stage: RunContext) -> None:
    """Keep the run's images for as long as the run exists, and delete those that have expired."""
    if stage.models.images is not None:
        keep_for_run(stage.folder, list_images(chain(stage.records, stage.eval_records)))
    remove_unused_images()


def refuse_unsupported(recipe: Recipe, *, has_tools: bool) -> None:
    engine = getattr(recipe.settings, "engine", "native")
    unsupported = {
        f"{recipe.algorithm}.engine={engine}": engine != "native",
        "train.vllm_servers": recipe.train.vllm_servers,
        "tools or environments": has_tools,
        f"{recipe.algorithm}.teacher": getattr(recipe.settings, "teacher", None),
        f"{recipe.algorithm}.neftune_alpha": getattr(recipe.settings, "neftune_alpha", None),
    }
    if names := [name for name, is_used in unsupported.items() if is_used]:
        raise ConfigError(f"images cannot be combined with {' or '.join(names)}", hint="remove one or the other")


def fix_resolution(
    recipe: Recipe,
    tokenizer: PreTrainedTokenizerBase,
    manifest: Mapping[str, Any],
    digests: Sequence[str],
    first_place: str,
) -> str:
    """Store the run's `data.image_size` in its tokenizer, and return a line that describes it."""
    if recipe.model.device == "cpu":
        tokenizer.init_kwargs.setdefault(SIZE_KEY, CPU_SIZE)
    size = recipe.data.image_size or manifest.get("image_size") or choose_image_size(tokenizer)
    try:
        processor = open_processor(tokenizer, size)
    except DataError as error:
        raise DataError(f"{first_place or 'the data'}: {error.message}", error.hint) from error
    _require_accepted(processor, digests)
    num_tokens = processor.count_placeholders(digests[0])
    tokenizer.init_kwargs[SIZE_KEY] = size
    return (
        f"images: {len(set(digests)):,} different ones; with data.image_size={size}, the first has {num_tokens} tokens"
    )


def _require_accepted(processor: ImageProcessor, digests: Sequence[str]) -> None:
    """Raise one DataError that names every image whose shape the model cannot read."""
    problems: dict[str, DataError] = {}
    for digest in dict.fromkeys(digests):
        try:
            processor.count_placeholders(digest)
        except DataError as error:
            problems[f"{describe_origin(digest)}: {error.message}"] = error
    if problems:
        raise DataError(list_problems(list(problems)), next(iter(problems.values())).hint)


def check_coordinates(records: Iterable[Record], size: int, *, must_fit: bool) -> list[str]:
    """Return a warning if a row has a box or a point on an image that the model sees at a smaller size.

    With ``must_fit``, this raises DataError instead, because the model would learn boxes in the wrong places.
    """
    located = (record for record in records if _COORDINATES.search(repr(record)))
    areas = {digest: math.prod(read_size(digest)) for digest in list_images(located)}
    largest = max(areas, key=areas.__getitem__, default=None)
    if largest is None or areas[largest] <= size**2:
        return []

    problem = (
        f"{describe_origin(largest)} is scaled down to data.image_size={size}, but the coordinates in its row are not"
    )
    remedy = (
        f"set data.image_size={math.ceil(math.sqrt(areas[largest]))}, or resize the images together with their boxes"
    )
    if must_fit:
        raise DataError(
            f"{problem}, and this model counts them in pixels",
            hint=f"{remedy}; if they are not pixels, set data.image_size={size}",
        )
    return [f"warning: {problem}. If they count pixels, {remedy}"]


def make_room(recipe: Recipe, tokenizer: PreTrainedTokenizerBase, config: Any, records: Iterable[Record]) -> Recipe:
    """Raise `data.max_length` so that the text keeps its room next to the images of any row."""
    processor = open_processor(tokenizer, recipe.data.image_size)
    num_tokens = max(sum(map(processor.count_placeholders, list_images([record]))) for record in records)
    wanted = recipe.data.max_length + num_tokens
    return replace_chosen(recipe, {"data.max_length": min(wanted, get_max_positions(config) or wanted)})


def enable_images(models: Models, renderer: Renderer, digest: str) -> None:
    """Check the model on one image. Raises ConfigError if an adapter reaches into the vision tower."""
    for name, parameter in list_other_modalities(models.causal).items():
        if parameter.requires_grad:
            raise ConfigError(
                f"{name} would be trained, but the vision tower and its projector must stay frozen",
                hint=f"adapt only modules in {get_text_prefix(models.causal)[:-1]}",
            )
    models.prepare_images(renderer.prompt_ids([to_marker(digest)]))
