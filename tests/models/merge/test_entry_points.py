"""Tests for `fairlead.merge` and for the cached merge that `serve` and `export` share."""

from __future__ import annotations

import json
import sys
from concurrent.futures import ThreadPoolExecutor
from threading import Event

import pytest

import fairlead
from fairlead.errors import ConfigError, RunError
from fairlead.models.merge import whole
from tests.models.merge.helpers import save_adapter, save_base


@pytest.fixture
def adapter(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return save_adapter(save_base(tmp_path / "base"), tmp_path / "run" / "model")


def test_a_run_result_is_merged_into_an_empty_folder(adapter, tmp_path):
    (tmp_path / "out").mkdir()
    manifest = fairlead.merge(fairlead.RunResult(adapter.parent, {}, None, None), out=tmp_path / "out")
    assert manifest == json.loads((tmp_path / "out" / "merge.json").read_text())
    assert [entry["path"] for entry in manifest["adapters"]] == [str(adapter)]


@pytest.mark.parametrize("into", ["quantised", "original"])
def test_missing_bitsandbytes_is_reported_before_any_weights_are_read(adapter, tmp_path, monkeypatch, into):
    (adapter / "fairlead.json").write_text(json.dumps({"base": {"quantize": {"bits": 4}}}))
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    monkeypatch.setattr("fairlead.models.merge.run.Tensors", lambda _: pytest.fail("the base was opened"))
    with pytest.raises(ConfigError, match=r"needs bitsandbytes.*\nhint: .*fairlead-align\[quant\]"):
        fairlead.merge(adapter, tmp_path / "out", into=into)


def test_a_second_caller_waits_for_the_first_and_reuses_its_merge(adapter, monkeypatch):
    waiting, calls = Event(), []

    def merge_once_the_other_waits(run, folder):
        calls.append(waiting.wait(20))
        fairlead.merge(run, folder)

    monkeypatch.setattr(whole, "merge", merge_once_the_other_waits)
    monkeypatch.setattr(whole.messages, "log", lambda text: text.startswith("waiting") and waiting.set())
    with ThreadPoolExecutor(2) as pool:  # Each call opens the lock file itself, as two processes would.
        first, second = pool.map(whole.get_merged_folder, [str(adapter)] * 2)
    assert first == second and (first / "model.safetensors").is_file() and calls == [True]


def test_an_unwritable_cache_raises_and_suggests_xdg_cache_home(adapter, tmp_path):
    (tmp_path / "cache").write_text("not a folder")
    with pytest.raises(RunError, match=r"cannot write the merged model to .*\nhint: set XDG_CACHE_HOME"):
        whole.get_merged_folder(str(adapter))
