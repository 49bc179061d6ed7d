"""Tests of where `fairlead demo` writes its generated site."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

import fairlead.apps.pipeline
from fairlead.demo import run


def test_the_site_is_written_next_to_any_output_folder_under_the_same_name(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The name affects how pairs are sampled, and users expect the dump in `runs/demo-site`."""
    data_paths: list[Path] = []

    def record_data_path(_: str, settings: dict[str, Any], **__: Any) -> dict[str, Any]:
        data_paths.append(Path(settings["data.path"]))
        return {}

    monkeypatch.setattr(fairlead.apps.pipeline, "run_pipeline", record_data_path)
    monkeypatch.setattr(run, "NUM_QUESTIONS", 20)
    for name in ("check", "show"):
        monkeypatch.setattr(run, name, lambda *_: None)
    for name in ("one", "two"):
        run.run_demo(tmp_path / name)
    assert [path.parent for path in data_paths] == [tmp_path / "one-site", tmp_path / "two-site"]
    assert len({path.name for path in data_paths}) == 1
    assert (data_paths[0] / "Posts.xml").read_bytes() == (data_paths[1] / "Posts.xml").read_bytes()
