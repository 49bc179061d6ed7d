"""Helpers that write small raw datasets and read the files of a prepared folder."""

from __future__ import annotations

import gzip
import json
import os
from pathlib import Path
from typing import Any

import pytest
from pyarrow import parquet

from fairlead.data.reading.records import load_records
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Text


def read_output(folder: Path, name: str) -> list[dict[str, Any]]:
    """Return the rows of an output file, or an empty list if the file was not written."""
    if (file := folder / f"{name}.parquet").exists():
        return parquet.read_table(file).to_pylist()
    file = folder / f"{name}.jsonl"
    return [json.loads(line) for line in file.read_text("utf-8").split("\n")[:-1]] if file.exists() else []


def count_output_rows(folder: Path) -> dict[str, int]:
    """Return the number of rows in each output, counted from the files."""
    files = sorted({*folder.glob("*.jsonl"), *folder.glob("*.parquet")})
    return {file.stem: len(read_output(folder, file.stem)) for file in files}


def read_folder_bytes(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def check_every_row_loads(folder: Path) -> bool:
    """Check that each output loads as its record type without losing a row."""
    kinds = {"pretrain": Text, "sft": Demonstration, "preference": Preference, "labelled": Labelled, "prompts": Prompt}
    for name, number in count_output_rows(folder).items():
        kind = kinds[name.removeprefix("heldout_")]
        records, _ = load_records(str(folder), kind, heldout=name.startswith("heldout_"))
        assert len(records) == number, name
        assert all(type(record) is kind for record in records)
    return True


def require_data_folder(name: str) -> Path:
    folder = Path(os.environ.get("FAIRLEAD_DATA", "")) / name
    if not os.environ.get("FAIRLEAD_DATA") or not folder.exists():
        pytest.skip(f"FAIRLEAD_DATA names no folder with {name}")
    return folder


def write_hh_file(path: Path, *pairs: tuple[str, str, str]) -> Path:
    lines = [{"chosen": f"{p} {chosen}", "rejected": f"{p} {rejected}"} for p, chosen, rejected in pairs]
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(gzip.compress("".join(json.dumps(line) + "\n" for line in lines).encode()))
    return path


def format_hh_prompt(*turns: str) -> str:
    speakers = ("Human", "Assistant")
    return "".join(f"\n\n{speakers[i % 2]}: {turn}" for i, turn in enumerate(turns)) + "\n\nAssistant:"


def write_hh_conversations(path: Path) -> Path:
    """Write 100 conversations, each with two prompts and two pairs per prompt."""
    prompts = [
        format_hh_prompt(*turns)
        for number in range(100)
        for turns in ((f"q{number}",), (f"q{number}", "yes?", f"more {number}"))
    ]
    return write_hh_file(path, *((p, f"good {i}", f"bad {i}") for p in prompts for i in range(2)))
