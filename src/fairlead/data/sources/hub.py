"""Reads Hub data sets, and folders saved by the `datasets` library."""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import Any, NamedTuple, cast

from fairlead.data.sources.arrow import remove_arrow_padding
from fairlead.data.sources.files import COMPRESSED, find_similar_name, get_format_suffix
from fairlead.data.sources.readers import ARCHIVES, READERS
from fairlead.data.sources.rows import Row
from fairlead.data.sources.splits import choose_split
from fairlead.errors import DataError
from fairlead.images.rows import leave_undecoded


def is_saved_dataset(path: Path) -> bool:
    """Return whether `save_to_disk` wrote the folder."""
    return (path / "dataset_dict.json").is_file() or (
        (path / "state.json").is_file() and (path / "dataset_info.json").is_file()
    )


def saved_rows(path: Path, notes: Counter[str], *, heldout: bool, prefer: Iterable[str]) -> Iterator[Row]:
    """Yield all rows of a Dataset, or the rows of the split of a DatasetDict that `choose_split` selects."""
    import datasets

    try:
        loaded = datasets.load_from_disk(str(path))
        splits = loaded if isinstance(loaded, datasets.DatasetDict) else {None: loaded}
        for split in splits.values():
            split.data.validate(full=True)  # Damaged offsets would cause out-of-bounds reads.
    except Exception as error:  # datasets and Arrow raise a different exception for each kind of damage.
        raise _build_read_error(str(path), error) from error
    yield from _read_splits(splits, str(path), notes, heldout=heldout, prefer=prefer)


class HubId(NamedTuple):
    """A data set ID of the form ``owner/name:part@revision#split``.

    Everything after the name is optional. The part is a configuration or a folder.
    """

    path: str
    part: str = ""
    revision: str = ""
    split: str = ""

    @staticmethod
    def parse(name: str) -> HubId:
        rest, _, split = name.partition("#")
        rest, _, revision = rest.partition("@")
        path, _, part = rest.partition(":")
        return HubId(path, part, revision, split)

    def __str__(self) -> str:
        marks = ((":", self.part), ("@", self.revision), ("#", self.split))
        return self.path + "".join(mark + value for mark, value in marks if value)


def get_access_hint(path: str, error: Exception) -> str | None:
    """Return a hint if the error means that the data set is gated or may be private, and otherwise None."""
    message = str(error).lower()
    if any(word in message for word in ("gated", "403", "access to dataset")):
        return f"accept its terms at https://huggingface.co/datasets/{path}, then run `hf auth login` or set HF_TOKEN"
    if any(word in message for word in ("401", "authenticated", "cannot be accessed")):
        return "check the name; for a private data set, run `hf auth login` or set HF_TOKEN"
    return None


def get_hub_revision(name: str) -> str | None:
    """Return the commit that a Hub data set's name currently refers to, or None if the Hub does not report it."""
    from huggingface_hub import HfApi

    hub_id = HubId.parse(name)
    try:
        return HfApi().dataset_info(hub_id.path, revision=hub_id.revision or None).sha
    except Exception:  # The Hub raises many exception types. Reading the rows reports the actual problem.
        return None


def has_new_upload(name: str, revision: str) -> bool:
    """Return whether a data set's files, other than its card, have changed since ``revision``."""
    from huggingface_hub import HfApi

    def list_files(commit: str) -> set[tuple[str, str | None]]:
        files = HfApi().dataset_info(HubId.parse(name).path, revision=commit, files_metadata=True).siblings or ()
        return {(file.rfilename, file.blob_id) for file in files if not file.rfilename.startswith((".", "README"))}

    current = get_hub_revision(name)
    if current is None or current == revision:
        return False
    try:
        return list_files(revision) != list_files(current)
    except Exception:  # The Hub raises many exception types. For example, the old commit may have been squashed.
        return True


def could_be_hub_id(name: str) -> bool:
    """Return whether ``name`` has the form of a `HubId` and does not end in the suffix of a data file."""
    name = HubId.parse(name).path
    parts = name.split("/")
    suffix = get_format_suffix(Path(name)).lower()
    return (
        len(parts) == 2
        and all(parts)
        and not name.startswith((".", "/", "~"))
        and suffix not in (*READERS, *ARCHIVES, *COMPRESSED)
    )


def hub_rows(name: str, notes: Counter[str], *, heldout: bool, prefer: Iterable[str]) -> Iterator[Row]:
    """Stream the rows of the split of a Hub data set that `choose_split` selects.

    Raises DataError if the data set or split does not exist, or if the Hub is unreachable.
    """
    import datasets

    hub_id = HubId.parse(name)
    revision = hub_id.revision or None
    try:
        is_config = bool(hub_id.part) and hub_id.part in datasets.get_dataset_config_names(
            hub_id.path, revision=revision
        )
        splits = datasets.load_dataset(
            hub_id.path,
            name=hub_id.part if is_config else None,
            data_dir=None if is_config else hub_id.part or None,
            revision=revision,
            streaming=True,
        )
    except Exception as error:  # The Hub raises many exception types.
        suggestion = find_similar_name(Path(name))
        hint = f"did you mean {suggestion}?" if suggestion else "check the name and the network, or pass a local copy"
        raise DataError(
            f"{name} is not a local file and cannot be loaded from the Hub: {error}",
            get_access_hint(hub_id.path, error) or hint,
        ) from error
    splits = cast("dict[str, Any]", splits)
    if hub_id.split and hub_id.split not in splits:
        raise DataError(f"{hub_id.path} has no split {hub_id.split!r}", f"its splits are {', '.join(map(str, splits))}")
    candidates = {hub_id.split: splits[hub_id.split]} if hub_id.split else splits
    yield from _read_splits(candidates, name, notes, heldout=heldout and not hub_id.split, prefer=prefer)


def _read_splits(
    splits: Mapping[Any, Iterable[Any]], source: str, notes: Counter[str], *, heldout: bool, prefer: Iterable[str]
) -> Iterator[Row]:
    for split in [None] if None in splits else choose_split(list(splits), source, heldout=heldout, prefer=prefer):
        place = source if split is None else f"{source} {split}"
        try:
            for number, row in enumerate(leave_undecoded(splits[split]), start=1):
                yield Row(remove_arrow_padding(row), f"{place} row {number}")
        except Exception as error:
            raise _build_read_error(place, error) from error


def _build_read_error(source: str, error: Exception) -> DataError:
    return DataError(f"{source} cannot be read: {error}", "it may be incomplete; download or save it again")
