"""Reads the images of a row, from its `image` or `images` column and from content parts, into its prompt."""

from __future__ import annotations

import copy
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from typing import Any

from fairlead.errors import DataError
from fairlead.images.locations import find_data_file, locate_image
from fairlead.images.markers import MARKER, list_digests, substitute, to_marker
from fairlead.images.problems import BROKEN_DIGEST, report_problem
from fairlead.images.store import EXPORT_FOLDER, CacheError, has_image, import_images, store_image
from fairlead.types import Conversation
from fairlead.utils.web import WebError, send_request

COLUMNS = ("images", "image")
PATH_COLUMNS = ("image_path", "image_paths", "image_file")
"""These are read if a row has neither of the `COLUMNS`."""
PART_TYPES = ("image", "image_url", "input_image")
EMPTY_PART = "<|image_|>"
"""Stands for a content part without an image of its own, until one from the column fills it."""
FETCH_VARIABLE = "FAIRLEAD_FETCH_IMAGES"
_PLACEHOLDER = re.compile(f"{re.escape(EMPTY_PART)}|<image>")
SUFFIXES = (".png", ".jpg", ".jpeg", ".webp", ".gif", ".bmp", ".tif", ".tiff", ".avif", ".heic")
_SUFFIX = f"(?i:{'|'.join(map(re.escape, SUFFIXES))})"
_INLINE_IMAGE = re.compile(rf"<img>\s*([^<>\n]+{_SUFFIX}|(?:https?://|data:image/)[^<>\s]+)\s*</img>")
_BARE_PLACEHOLDER = re.compile(r"\A\s*(?:<image>\s*)+|\n?<image>\s*\Z")
REFERENCE = re.compile(
    rf"<(?:img>|\|?image(?:[ _]?\d{{1,2}}|_pad)?\|?>|start_of_image>)|!\[[^]\n]{{0,200}}\]\([^):\n]{{1,200}}{_SUFFIX}\)"
)
"""Matches the ways in which a text refers to an image that should accompany it."""
_ORIGINS: dict[str, str] = {}


def read_image(value: Any, place: str) -> str:
    """Store a path, a URL, bytes, a PIL image or a mapping with one of them. Return the marker."""
    while isinstance(value, Mapping):
        value = _find_source(value)
    if isinstance(value, str) and MARKER.fullmatch(value):
        require_images(value, place)
        return value
    name = f"the image {str(value)[:200]!r}" if isinstance(value, str | os.PathLike) else "an image"
    try:
        digest = store_image(_read_source(value, place))
    except CacheError:
        raise
    except (DataError, OSError, ValueError) as error:
        cause = error if isinstance(error, DataError) else DataError(str(error), "replace it, or remove the row")
        return report_problem(DataError(f"{place}: {name} cannot be read: {cause.message}", cause.hint))
    _ORIGINS[digest] = f"{place}: {name}"
    return to_marker(digest)


def describe_origin(digest: str) -> str:
    """Return the row and the name from which this process has read an image."""
    return _ORIGINS.get(digest, f"the image {digest}")


def _find_source(fields: Mapping[str, Any]) -> Any:
    if fields.get("base64"):
        return f"data:;base64,{fields['base64']}"
    sources = (fields.get(name) for name in ("bytes", "image", "image_url", "path", "url", "value", "source", "data"))
    return next((source for source in sources if source is not None), None)


def _read_source(value: Any, place: str) -> Any:
    if isinstance(value, bytes) or hasattr(value, "getbands"):
        return value
    if not isinstance(value, str | os.PathLike):
        raise DataError(f"it is {value!r:.60}", hint="give a path, the bytes of a file, or a PIL image")
    text = str(value).strip()
    return _fetch(text) if text.lower().startswith(("http://", "https://")) else locate_image(text, place)


def _fetch(url: str) -> bytes:
    if os.environ.get(FETCH_VARIABLE) != "1":
        raise DataError("URLs are not fetched by default", hint=f"download it, or set the variable {FETCH_VARIABLE}=1")
    try:
        return send_request(url, timeout=30, retries=2)
    except WebError as error:
        raise DataError(f"its server {error.what}", hint="correct the URL, or remove the row") from error


def read_part(part: Mapping[str, Any], place: str) -> str:
    return EMPTY_PART if _find_source(part) is None else read_image(part, place)


def read_columns(data: Mapping[str, Any], place: str) -> list[str]:
    """Return the markers of a row's image column."""
    for name in COLUMNS:
        value = data.get(name)
        items = value if isinstance(value, list | tuple) else [value]
        present = [item for item in items if item is not None and not (isinstance(item, str) and not item.strip())]
        if present:
            return [read_image(item, place) for item in present]
    return []


def insert_images(prompt: Conversation, markers: Sequence[str], place: str) -> Any:
    """Fill a prompt's placeholders in order. Without any, the images precede the text of the first user turn."""
    if not markers:
        return prompt
    texts = [prompt] if isinstance(prompt, str) else [turn["content"] for turn in prompt]
    count = sum(len(_PLACEHOLDER.findall(text)) for text in texts)
    if count == len(markers):
        return substitute(_PLACEHOLDER, markers, prompt)
    if count:
        raise _build_count_error(count, len(markers), place)
    present = list(map(to_marker, list_digests(prompt)))
    if present == list(markers):  # The column repeats the images of the content parts.
        return prompt
    if isinstance(prompt, str):
        return "".join(markers) + prompt
    for index, turn in enumerate(prompt):
        if turn["role"] == "user":
            return (*prompt[:index], {**turn, "content": "".join(markers) + turn["content"]}, *prompt[index + 1 :])
    raise DataError(f"{place}: the row has an image, but no user turn", hint="add one, which may be empty")


def resolve_references(prompt: Conversation, place: str, *, ignores_images: bool) -> Any:
    """Read the images that a prompt names as `<img>PATH</img>`, and report a placeholder that no image has filled.

    In the middle of a text, `<image>` may be the name of a tag. If the user ``ignores_images``, both are removed.
    """
    if not isinstance(prompt, str):
        return tuple(
            {**turn, "content": resolve_references(turn["content"], place, ignores_images=ignores_images)}
            for turn in prompt
        )
    text = _INLINE_IMAGE.sub(lambda match: "" if ignores_images else read_image(match[1], place), prompt)
    if "</image>" in text:
        return text
    missing = DataError(
        f"{place}: the prompt has the placeholder <image>, but the row has no image",
        "name the column with data.columns='{images: COLUMN}', or set data.ignore_columns=[images] to read only text",
    )
    return _BARE_PLACEHOLDER.sub(lambda _: "" if ignores_images else report_problem(missing), text)


def _build_count_error(num_placeholders: int, num_images: int, place: str) -> DataError:
    return DataError(
        f"{place}: the number of image placeholders is {num_placeholders}, but the number of images is {num_images}",
        hint='write one {"type": "image"} part or <image> for each entry of the column `images`, or none at all',
    )


def check_markers(text: str, assistant_text: str, place: str) -> None:
    """Raise DataError unless all images in a record's ``text`` are available, and none is the assistant's."""
    if EMPTY_PART in assistant_text or MARKER.search(assistant_text):
        raise DataError(f"{place}: a response contains an image", hint="images belong in the user's turns")
    if EMPTY_PART in text:
        raise _build_count_error(text.count(EMPTY_PART), 0, place)
    require_images(text, place)


def require_images(prompt: Conversation, place: str) -> None:
    """Raise DataError unless the images of a prompt's markers are in the cache, or can be added to it."""
    for digest in list_digests(str(prompt)):
        import_images([digest], find_data_file(place).parent)
        if not has_image(digest) and digest != BROKEN_DIGEST:
            hint = f"keep the folder {EXPORT_FOLDER} beside the file"
            raise DataError(f"{place}: the image {digest} is missing", hint)


def _store_parts(value: Any, place: str) -> Any:
    if isinstance(value, list | tuple):
        return [_store_parts(item, place) for item in value]
    if not isinstance(value, Mapping):
        return value
    if value.get("type") in PART_TYPES and _find_source(value) is not None:
        return {"type": "image", "image": read_image(value, place)}
    return {name: _store_parts(item, place) for name, item in value.items()}


def make_portable(row: Mapping[str, Any], place: str) -> dict[str, Any]:
    """Return a row whose images are markers, so that it can be written as JSON to any folder."""
    portable = {name: _store_parts(value, place) for name, value in row.items()}
    for name in filter(row.__contains__, COLUMNS):
        with suppress(DataError):  # The column may be ignored. If it is not, the reader reports the error.
            markers = read_columns({name: row[name]}, place)
            portable[name] = markers if isinstance(row[name], list | tuple) else next(iter(markers), None)
    return portable


def leave_undecoded(dataset: Any) -> Any:
    """Return a data set of `datasets` whose rows have the bytes or paths of their images. Others stay as they are."""
    is_plain_table = hasattr(dataset, "cache_files") and dataset.format["type"] is None
    if not is_plain_table or not len(dataset) or not any(_iter_image_features(dataset.info.features)):
        return dataset
    undecoded = copy.deepcopy(dataset)  # This shares the Arrow table.
    for feature in _iter_image_features(undecoded.info.features):
        feature.decode = False
    # Only `datasets` can open a path into an archive or a repository.
    return undecoded if _has_only_local_files(undecoded[0]) else dataset


def _iter_image_features(feature: Any, name: str = "") -> Iterator[Any]:
    """Images in columns of other names may go to a reward function, which expects them decoded."""
    if isinstance(feature, Mapping):
        for key, inner in feature.items():
            yield from _iter_image_features(inner, key)
    elif hasattr(feature, "feature") or isinstance(feature, list):
        yield from _iter_image_features(feature[0] if isinstance(feature, list) else feature.feature, name)
    elif type(feature).__name__ == "Image" and name in COLUMNS and feature.mode is None:
        yield feature


def _has_only_local_files(value: Any) -> bool:
    if isinstance(value, list):
        return all(map(_has_only_local_files, value))
    if not isinstance(value, Mapping):
        return True
    if value.keys() == {"bytes", "path"}:
        return value["bytes"] is not None or os.path.isfile(value["path"] or "")
    return all(map(_has_only_local_files, value.values()))
