"""Tests for Hub datasets: parsing their IDs and pinning the revision of a run. `datasets` and the Hub are mocked."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import datasets
import huggingface_hub
import pytest

from fairlead.data.reading.records import load_records
from fairlead.data.sources import HubId
from fairlead.errors import DataError
from fairlead.run.inputs.data import describe_unpinned, load_data
from fairlead.run.loading.build import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration

SPLITS = {split: [{"prompt": split, "response": "A."}] for split in ("train_sft", "train_prefs", "test_sft")}


@pytest.fixture
def load_calls(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """Record the arguments of each `load_dataset` call. The latest commit is `new`."""
    calls: list[dict[str, Any]] = []

    def load(path: str, **kwargs: Any) -> dict[str, Any]:
        calls.append({"path": path, **{name: value for name, value in kwargs.items() if value is not None}})
        return SPLITS

    monkeypatch.setattr(datasets, "load_dataset", load)
    monkeypatch.setattr(datasets, "get_dataset_config_names", lambda path, revision=None: ["default", "main"])
    info = SimpleNamespace(sha="new")
    monkeypatch.setattr(huggingface_hub.HfApi, "dataset_info", lambda self, path, revision=None: info)
    return calls


def test_a_hub_id_specifies_the_subset_the_revision_and_the_split() -> None:
    full_id = HubId("a/b", "part", "v1", "train")
    assert HubId.parse("a/b:part@v1#train") == full_id and str(full_id) == "a/b:part@v1#train"
    assert HubId.parse("a/b@v1") == HubId("a/b", revision="v1") and str(HubId("a/b")) == "a/b"


@pytest.mark.parametrize(
    ("name", "call", "prompt"),
    [
        ("a/b", {}, "train_sft"),
        ("a/b:main", {"name": "main"}, "train_sft"),
        ("a/b:harmless-base@v1", {"data_dir": "harmless-base", "revision": "v1"}, "train_sft"),
        ("a/b#train_prefs", {}, "train_prefs"),
    ],
)
def test_the_requested_subset_revision_and_split_are_loaded(
    load_calls: list[dict[str, Any]], name: str, call: dict[str, str], prompt: str
) -> None:
    assert [record.prompt for record in load_records(name, Demonstration)[0]] == [prompt]
    assert load_calls == [{"path": "a/b", "streaming": True, **call}]


def test_an_unknown_split_raises_and_lists_the_available_splits(load_calls: list[dict[str, Any]]) -> None:
    with pytest.raises(
        DataError, match=r"a/b has no split 'trian'\nhint: its splits are train_sft, train_prefs, test_sft"
    ):
        load_records("a/b#trian", Demonstration)


def test_a_resumed_run_uses_its_original_commit(load_calls: list[dict[str, Any]]) -> None:
    recipe = resolve("sft", ["data.path=a/b:main", "data.eval_fraction=0", "model.path=x"]).recipe
    assert fingerprint_inputs(recipe, PythonInputs())["data.path"] == {"path": "a/b:main", "revision": "new"}
    original_inputs = {"data.path": {"path": "a/b:main", "revision": "old"}}
    assert fingerprint_inputs(recipe, PythonInputs(), original_inputs)["data.path"] == original_inputs["data.path"]
    load_data(recipe, Demonstration, PythonInputs(revisions={"a/b:main": "old"}))
    assert load_calls[0]["revision"] == "old" and load_calls[0]["name"] == "main"


@pytest.mark.parametrize(
    ("hub_error", "hint"),
    [
        (
            "Dataset 'a/b' is a gated dataset on the Hub.",
            r"accept its terms at https://huggingface\.co/datasets/a/b",
        ),
        ("403 Forbidden", r"accept its terms"),
        (
            "Dataset 'a/b' doesn't exist on the Hub or cannot be accessed.",
            r"for a private data set, run `hf auth login`",
        ),
        ("Connection refused", r"check the name and the network"),
    ],
)
def test_an_inaccessible_dataset_raises_with_a_hint(hub_error: str, hint: str, monkeypatch: pytest.MonkeyPatch) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise datasets.exceptions.DatasetNotFoundError(hub_error)

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    with pytest.raises(DataError, match=hint):
        load_records("a/b", Demonstration)


def test_a_data_set_without_a_known_revision_gets_a_warning():
    recipe = resolve("sft", ["data.path=[a/b, a/c, rows.jsonl]", "model.path=x"]).recipe
    (warning,) = describe_unpinned(recipe, PythonInputs(revisions={"a/b": "new"}))
    assert "revision of a/c" in warning
    assert describe_unpinned(recipe, PythonInputs(data=[])) == []
