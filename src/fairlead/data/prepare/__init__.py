"""Converts published data sets into a folder that every training stage can read.

    pretrain      {"text"}
    sft           {"prompt", "response"}
    preference    {"prompt", "chosen", "rejected"}, and columns that identify their source
    ranking       {"prompt", "responses"}, best first
    labelled      {"prompt", "response", "label"}
    prompts       {"prompt"}, and columns for a reward function
    heldout_*     the same files for evaluation
    manifest.json the inputs, options, output checksums, and the number of dropped rows by reason

Each file is ``.jsonl`` or ``.parquet``, depending on the data set, and empty files are omitted. The folder is built in
a temporary location and then renamed, so it is either complete or absent. An interrupted preparation can be resumed.
The output contains no timestamps or absolute paths, so identical inputs produce identical bytes.
"""

from __future__ import annotations

import ast
import inspect
import os
from collections.abc import Sequence
from dataclasses import asdict, fields
from difflib import get_close_matches
from itertools import pairwise
from pathlib import Path
from typing import Any

from fairlead.data.prepare.download import download, is_url
from fairlead.data.prepare.folder import MANIFEST as MANIFEST
from fairlead.data.prepare.folder import (
    build_folder,
    check_output_folder,
    compute_digests,
    count_output_rows,
    publish,
    read_finished_manifest,
    remove_leftovers,
    run_once,
)
from fairlead.data.prepare.hub import fetch, find_cached_sha256
from fairlead.data.prepare.kind import OUTPUTS as OUTPUTS
from fairlead.data.prepare.kind import Kind as Kind
from fairlead.data.prepare.kind import PublishedSource as PublishedSource
from fairlead.data.prepare.kind import Say, serialize_options
from fairlead.data.prepare.kinds import KINDS as KINDS
from fairlead.data.prepare.rows import join_text
from fairlead.data.reading.text import find_text_files
from fairlead.errors import ConfigError, DataError
from fairlead.utils import messages

FORMAT_VERSION = 2


def prepare(
    kind: str,
    path: str | Path | Sequence[str] | None,
    out: str | Path,
    *,
    text: str | Path | None = None,
    seed: int = 0,
    say: Say = messages.log,
    **options: Any,
) -> dict[str, Any]:
    """Convert the raw data at ``path`` into the folder ``out``, and return its manifest.

    Nothing is done if ``out`` is already up to date, and an interrupted call is resumed.

    Args:
        kind: a name from `fairlead prepare --list`.
        path: a file, a folder, a URL or a list of URLs. With None, the published files are downloaded from the Hub.
            Generated data sets take no path.
        text: plain text to add to the pretraining file.
        seed: fixes all random choices.
        say: receives each progress message.
        **options: the options of this kind of data.

    Raises:
        ConfigError: for an unknown data set or option, or if a file in ``out`` was edited.
        DataError: for an invalid path or row, or if the output cannot be written.
    """
    settings = check_options(kind, options)
    dataset = KINDS[kind]
    out = Path(out).resolve()
    files, inputs = _find_inputs(dataset, path, say)
    texts = [] if text is None else find_text_files(text)
    if text is not None:
        inputs += [{**entry, "is_text": True} for entry in _describe_files(texts, Path(text), PublishedSource(""), say)]
    request: dict[str, Any] = {
        "format_version": FORMAT_VERSION,
        "kind": kind,
        "inputs": inputs,
        "seed": seed,
        "options": serialize_options(settings),
    }
    if (manifest := read_finished_manifest(out, request, say)) is not None:
        remove_leftovers(out)
        return manifest
    check_output_folder(out, say)
    with build_folder(out, request, say) as (work, done):
        counts = run_once(work / ".counts.json", lambda: _write_outputs(dataset, files, work, settings, seed, say))
        rows = count_output_rows(work)
        if texts:
            counts = counts | {"text": join_text(work, done, texts)}
            rows |= count_output_rows(done)
        origin = {"source": dataset.source.url, "licence": dataset.licence, "research_only": dataset.research_only}
        manifest = request | origin | {"counts": counts}
        publish(work, done, manifest, rows, say)
    return manifest


def _find_inputs(
    kind: Kind, path: str | Path | Sequence[str] | None, say: Say
) -> tuple[list[Path], list[dict[str, Any]]]:
    """Return the input files and their manifest entries. Both are empty for a generated data set."""
    if kind.find is None:
        if path is not None:
            raise DataError(
                f"{kind.name} is generated from its options and a seed, so it takes no file, got {path}",
                "remove the path",
            )
        return [], []
    path = fetch(kind, say) if path is None else _locate(kind, path, say)
    files = kind.find(path)
    return files, _describe_files(files, path, kind.source, say)


def _locate(kind: Kind, path: str | Path | Sequence[str], say: Say) -> Path:
    """Return a local path as it is, and download URLs."""
    if isinstance(path, str | os.PathLike) and not is_url(path):
        return Path(path)
    urls = list(path) if isinstance(path, list | tuple) else [str(path)]
    if not urls or not all(map(is_url, urls)):
        raise DataError(
            f"path must be a file, a folder, a URL or a list of URLs, got {path!r}",
            "to prepare several local files, put them into one folder and pass that",
        )
    say(f"{kind.name}: licence: {kind.licence}{' (research only)' if kind.research_only else ''}")
    return download(urls, say)


def _write_outputs(kind: Kind, files: Sequence[Path], work: Path, settings: Any, seed: int, say: Say) -> dict[str, Any]:
    counts = kind.write(files, work, settings, seed, say)
    if not counts["kept"]:
        raise DataError(
            f"no usable row in {', '.join(map(str, files[:3]))}: {counts['read']} read, dropped {counts['dropped']}",
            f"check that these files contain {kind.name} data",
        )
    return counts


def check_options(kind: str, options: dict[str, Any]) -> Any:
    """Return the validated options of ``kind``, with defaults filled in.

    Raises ConfigError for an unknown data set, an unknown option or an invalid value.
    """
    from pydantic import TypeAdapter, ValidationError

    if kind not in KINDS:
        raise ConfigError(f"unknown data set {kind!r}", f"available: {', '.join(KINDS)}")
    option_names = [field.name for field in fields(KINDS[kind].options)]
    for name in options:
        if name not in option_names:
            suggestions = get_close_matches(name, option_names, n=1)
            raise ConfigError(
                f"{kind} has no option {name!r}",
                f"did you mean {suggestions[0]}?"
                if suggestions
                else f"available options: {', '.join(option_names) or 'none'}",
            )
    try:
        return TypeAdapter(KINDS[kind].options).validate_python(options)
    except ValidationError as error:
        first = error.errors()[0]
        name = ".".join(map(str, first["loc"])) or kind
        raise ConfigError(f"{name}: {first['msg']}, got {first['input']!r}") from error


def describe_kinds() -> list[dict[str, Any]]:
    """Return the name, source, licence and options of each data set, for `fairlead prepare --list`."""
    return [
        {
            "name": kind.name,
            "about": kind.about,
            "source": kind.source.url or None,
            "hub": kind.source.hub,
            "made_here": kind.find is None,
            "licence": kind.licence,
            "research_only": kind.research_only,
            "options": _describe_options(kind.options),
        }
        for kind in KINDS.values()
    ]


def _describe_options(options: type) -> list[dict[str, Any]]:
    """Return the name, default and help text of each option. The help text is the field's docstring."""
    help_texts: dict[str, str] = {}
    for owner in reversed(options.__mro__[:-1]):
        (node,) = ast.parse(inspect.cleandoc(inspect.getsource(owner))).body
        assert isinstance(node, ast.ClassDef)
        for field, text in pairwise(node.body):
            match field, text:
                case ast.AnnAssign(target=ast.Name(id=name)), ast.Expr(value=ast.Constant(value=str(docstring))):
                    help_texts[name] = " ".join(docstring.split())
                case _:
                    pass
    defaults = asdict(options())
    return [{"name": name, "default": defaults[name], "help": help_texts.get(name, "")} for name in defaults]


def _describe_files(files: Sequence[Path], root: Path, source: PublishedSource, say: Say) -> list[dict[str, Any]]:
    """Return the manifest entries of the input files.

    Paths are relative to ``root``, so the manifest does not depend on the machine. If the checksum of the published
    file is known, ``published`` records whether it matches. Files in the Hub cache are named after their checksum,
    and DataError is raised if such a file has a different one.
    """
    name = Path(root.resolve().name)
    entries = list[dict[str, Any]]()
    for file in files:
        algorithm, _, expected = source.checksums.get(file.name, "").partition(":")
        checksums = compute_digests(file, say, {"sha256", algorithm} - {""})
        entry: dict[str, Any] = {
            "path": (name / file.relative_to(root)).as_posix(),
            "sha256": checksums["sha256"],
            "bytes": file.stat().st_size,
        }
        if (published := find_cached_sha256(file)) is not None:
            if published != checksums["sha256"]:
                raise DataError(
                    f"{file} is damaged: its sha256 is not {published}",
                    f"delete {file.resolve()} and download it again",
                )
            entry["published"] = True
        if expected:
            entry["published"] = checksums[algorithm] == expected
            if not entry["published"]:
                say(f"note: {file} differs from the published file: its {algorithm} is not {expected}")
        entries.append(entry)
    return entries
