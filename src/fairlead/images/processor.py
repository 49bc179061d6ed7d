"""Loads a model's own processor at a given resolution, and expands the markers of a text into token ids."""

from __future__ import annotations

import functools
import json
import re
from collections.abc import Callable, Hashable, Mapping, Sequence
from contextlib import suppress
from copy import deepcopy
from pathlib import Path
from typing import Any
from weakref import WeakKeyDictionary

from fairlead.errors import DataError, ModelError, describe_error
from fairlead.images.markers import MARKER, ImageKey, list_digests, split_parts, substitute, to_marker
from fairlead.images.store import open_image, read_size
from fairlead.utils.extras import require_extra

SIZE_KEY = "fairlead_image_size"
"""The entry of tokenizer_config.json that stores `data.image_size`."""
CPU_SIZE = 512
GPU_SIZE = 768
SOFT_TOKEN_BUDGETS = (70, 140, 280, 560, 1120)
"""The values that Gemma 4 accepts."""
COUNTING_PROCESSORS = (
    "Qwen2_5_VLProcessor",
    "Qwen3VLProcessor",
    "LlavaProcessor",
    "Gemma3Processor",
    "Gemma4Processor",
    "Idefics3Processor",
    "SmolVLMProcessor",
)
"""The processors whose own count of an image's tokens and tiles is verified to determine its text."""

_PROCESSORS: WeakKeyDictionary[Any, dict[int, ImageProcessor]] = WeakKeyDictionary()


def unwrap_processor(given: Any) -> Any:
    """Return the tokenizer of a processor, with the processor's chat template. A tokenizer is returned as it is."""
    if not hasattr(given, "get_processor_dict"):
        return given
    given.tokenizer.chat_template = given.chat_template or given.tokenizer.chat_template
    return given.tokenizer


def choose_image_size(tokenizer: Any) -> int:
    """Return the size that a model was trained with, or else one that suits this machine."""
    import torch

    return tokenizer.init_kwargs.get(SIZE_KEY) or (GPU_SIZE if torch.cuda.is_available() else CPU_SIZE)


def open_processor(tokenizer: Any, size: int | None = None) -> ImageProcessor:
    """Return the processor that was published with a tokenizer. Raises DataError for a text model."""
    size = size or choose_image_size(tokenizer)
    opened = _PROCESSORS.setdefault(tokenizer, {})
    if size not in opened:
        opened[size] = ImageProcessor(tokenizer, size)
    return opened[size]


def _choose_options(settings: Mapping[str, Any], size: int) -> dict[str, Any]:
    """Translate `data.image_size` into settings of an image processor. One with a fixed resolution has none."""
    if "max_image_size" in settings:
        is_tiled = size > settings["max_image_size"]["longest_edge"]
        return {"size": {"longest_edge": size}, "do_image_splitting": is_tiled}
    if "max_soft_tokens" in settings:
        num_tokens = (size / settings["patch_size"] / settings["pooling_kernel_size"]) ** 2
        return {"max_soft_tokens": min(SOFT_TOKEN_BUDGETS, key=lambda budget: abs(budget - num_tokens))}
    if "merge_size" in settings:  # Despite their names, Qwen's limits are numbers of pixels.
        return {"size": {"shortest_edge": min(settings["size"]["shortest_edge"], size**2), "longest_edge": size**2}}
    return {}


def _find_processor(tokenizer: Any) -> tuple[str, str]:
    """Return the folder or Hub ID that has a tokenizer's processor, and the name of the processor's class."""
    from transformers import ImageProcessingMixin, ProcessorMixin

    origins = [tokenizer.name_or_path]
    adapter = Path(origins[0], "adapter_config.json")
    if adapter.is_file():
        origins.append(json.loads(adapter.read_text("utf-8"))["base_model_name_or_path"])
    for origin in filter(None, origins):
        with suppress(OSError, KeyError):
            settings = ImageProcessingMixin.get_image_processor_dict(origin)[0]
            settings |= ProcessorMixin.get_processor_dict(origin)[0]
            return origin, (tokenizer.init_kwargs | settings)["processor_class"]
    raise DataError(
        f"a prompt has an image, but {origins[0] or 'the model'} has no image processor, so it reads only text",
        hint="use a vision-language model, or set data.ignore_columns=[image,images] if the text suffices",
    )


def load_processor(tokenizer: Any, size: int) -> Any:
    """Load a processor without its parts for video and audio, which need further packages."""
    import transformers
    from transformers.models.auto.image_processing_auto import AutoImageProcessor

    origin, name = _find_processor(tokenizer)
    published: Any = getattr(transformers, name)
    image_processor: Any = AutoImageProcessor.from_pretrained(origin, trust_remote_code=False)
    settings = image_processor.to_dict()
    settings.pop("min_pixels", None)
    settings.pop("max_pixels", None)
    parts = {
        "image_processor": image_processor.from_dict(settings | _choose_options(settings, size)),
        "tokenizer": deepcopy(tokenizer),  # Some processors add tokens to it.
    }

    class Processor(published):
        def check_argument_for_proper_class(self, argument_name: str, argument: Any) -> None:
            """Accept None for the parts that are left out."""

    arguments = [parts.get(name) for name in published.get_attributes()]
    return Processor.from_args_and_dict(arguments, published.get_processor_dict(origin)[0])


class ImageProcessor:
    def __init__(self, tokenizer: Any, size: int) -> None:
        require_extra("vision", "reading images")
        self._size = size
        self._expand = functools.lru_cache(2**16)(self._expand_image)
        self._expansions: dict[Hashable, tuple[str, int]] = {}
        try:
            self.processor = load_processor(tokenizer, size)
            self.settings: str = self.processor.image_processor.to_json_string()
            self.token = str(self.processor.image_token)
            """The text that the chat template writes for an image."""
            self.placeholder_id: int = getattr(tokenizer, "image_token_id", None) or self.processor.image_token_id
        except (ImportError, OSError, ValueError, KeyError, TypeError, AttributeError) as error:
            raise ModelError(
                f"cannot load the image processor of {tokenizer.name_or_path}: {describe_error(error)}",
                hint="install any package that is named, or use one of the families in docs/guides/images.md",
            ) from error

    def process(self, rows: Sequence[Sequence[str]], text: str = "") -> dict[str, Any]:
        """Return the model's inputs for rows that consist of some images, given by their digests, and ``text``."""
        return self._call([list(map(open_image, digests)) for digests in rows], text, return_tensors="pt")

    def _call(self, images: Sequence[Sequence[Any]], text: str, **options: Any) -> dict[str, Any]:
        texts = [self.token * len(row) + text for row in images]
        # Threads share the tokenizer, which is safe as long as no call changes its padding.
        options |= {"add_special_tokens": False, "padding": True}
        try:
            return dict(self.processor(text=texts, images=images, **options))
        except ValueError as error:
            sizes = ", ".join(f"{image.width} x {image.height}" for row in images for image in row)
            message = f"the model's processor rejects an image of {sizes} pixels: {error}"
            raise DataError(message, hint="resize the image, or remove its row") from error

    def _expand_image(self, digest: str) -> tuple[str, int]:
        return self.expand_size(read_size(digest))

    def expand_size(self, size: tuple[int, int]) -> tuple[str, int]:
        """Return the text that replaces an image, and its number of placeholders. Both depend only on its size."""
        from PIL import Image

        layout = self._find_layout(*size)
        if layout not in self._expansions:
            # This is the processor's text before tokenising, because its white space can merge with that around it.
            inputs = self._call([[Image.new("RGB", size)]], "", return_text_replacement_offsets=True)
            text = inputs["text_replacement_offsets"][0][0]["replacement"]
            self._expansions[layout] = text, list(inputs["input_ids"][0]).count(self.placeholder_id)
        return self._expansions[layout]

    def _find_layout(self, width: int, height: int) -> Hashable:
        """Return a value that images with the same tokens share. Cropped photos hardly ever have the same size."""
        with suppress(AttributeError, KeyError, TypeError, ValueError):
            if type(self.processor).__bases__[0].__name__ in COUNTING_PROCESSORS:
                return repr(self.processor._get_num_multimodal_tokens(image_sizes=[(height, width)])), width > height
        return width, height

    def count_placeholders(self, digest: str) -> int:
        return self._expand(digest)[1]

    def encode(self, text: str, tokenize: Callable[[str], list[int]]) -> list[int]:
        """Tokenise a text with markers as the processor would, but with `ImageKey.to_ids` for the placeholders."""
        image_ids: list[int] = []
        for digest in list_digests(text):
            image_ids += ImageKey(digest, self._size).to_ids(self.count_placeholders(digest))
        ids = tokenize(MARKER.sub(lambda match: self._expand(match[1])[0], text))
        if ids.count(self.placeholder_id) != len(image_ids):
            raise DataError("a prompt contains the model's image token as text", hint="remove it from the row")
        remaining = iter(image_ids)
        return [next(remaining) if token == self.placeholder_id else token for token in ids]

    def save(self, folder: Path) -> None:
        """Put the resolution into the processor files in ``folder``, so that transformers uses it too."""
        image_processor = self.processor.image_processor
        image_processor.save_pretrained(folder)
        path = folder / "processor_config.json"
        if path.is_file() and "image_processor" in (settings := json.loads(path.read_text("utf-8"))):
            settings["image_processor"] = json.loads(image_processor.to_json_string())
            path.write_text(json.dumps(settings, indent=2) + "\n", "utf-8")


def apply_chat_template(tokenizer: Any, turns: Sequence[Any], **options: Any) -> str:
    """Render turns whose texts may have markers. The result has them where the template puts its image token."""
    texts = [_join_text(turn.get("content")) for turn in turns]
    digests = list_digests("".join(texts))
    if not digests:
        return tokenizer.apply_chat_template(list(turns), tokenize=False, **options)
    token = open_processor(tokenizer).token
    typed = [
        {**turn, "content": split_parts(text)} if MARKER.search(text) else turn
        for turn, text in zip(turns, texts, strict=True)
    ]
    rendered: str = tokenizer.apply_chat_template(typed, tokenize=False, **options)
    # A model may have written the token in its response, which follows all images.
    expected = len(digests) + (texts[-1].count(token) if turns[-1]["role"] == "assistant" else 0)
    if rendered.count(token) != expected:
        raise DataError(
            f"the rendered prompt has {token} {rendered.count(token)} times, for {len(digests)} images",
            hint="remove that token from the text, and put images only in the user's turns",
        )
    replacements = [*map(to_marker, digests), *[token] * (expected - len(digests))]
    return substitute(re.compile(re.escape(token)), replacements, rendered)


def _join_text(content: Any) -> str:
    return "".join(part["text"] for part in content) if isinstance(content, list) else content or ""
