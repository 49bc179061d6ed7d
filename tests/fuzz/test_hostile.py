"""Tests that the fuzzing helpers detect stray writes and unexpected errors."""

from __future__ import annotations

import os
import shutil
from pathlib import Path

import pytest

from fairlead.errors import DataError
from tests.fuzz.hostile import allow_fairlead_errors, forbid_writes_outside


@pytest.mark.parametrize(
    "action",
    [
        lambda path: path.write_text("x"),
        lambda path: path.mkdir(),
        lambda path: os.symlink("x", path),
        lambda path: (path.parent / "inside" / "a").rename(path),
        lambda path: os.close(os.open(path, os.O_WRONLY | os.O_CREAT)),
        lambda path: shutil.rmtree(path.parent / "outside too"),
    ],
)
def test_every_kind_of_write_outside_the_allowed_folder_is_detected(action, tmp_path: Path) -> None:
    for name in ("inside", "outside too"):
        (tmp_path / name).mkdir()
    (tmp_path / "inside" / "a").touch()
    with forbid_writes_outside(tmp_path / "inside"):
        (tmp_path / "inside" / "b").write_text((tmp_path / "inside" / "a").read_text())
    with pytest.raises(AssertionError, match="outside"), forbid_writes_outside(tmp_path / "inside"):
        action(tmp_path / "outside")


def test_an_error_without_a_message_or_of_another_type_is_detected() -> None:
    with allow_fairlead_errors():
        raise DataError("the file is empty")
    with pytest.raises(AssertionError), allow_fairlead_errors():
        raise DataError(" ")
    with pytest.raises(KeyError), allow_fairlead_errors():
        raise KeyError("x")
