"""Data sets of the hub: what a name may say, and that a run keeps the commit it began with. `datasets` and the hub are
stood in for."""

from __future__ import annotations

from types import SimpleNamespace
from typing import Any

import datasets
import huggingface_hub
import pytest

from fairlead.data.records import load_records
from fairlead.data.sources import HubId
from fairlead.errors import DataError
from fairlead.run.build import PythonInputs
from fairlead.run.data import describe_unpinned, load_data
from fairlead.run.manifest import fingerprint_inputs
from fairlead.run.resolve import resolve
from fairlead.types import Demonstration

SPLITS = {split: [{"prompt": split, "response": "A."}] for split in ("train_sft", "train_prefs", "test_sft")}


@pytest.fixture
def asked(monkeypatch: pytest.MonkeyPatch) -> list[dict[str, Any]]:
    """What `load_dataset` was asked for. The newest commit is `new`."""
    calls: list[dict[str, Any]] = []

    def load(path: str, **place: Any) -> dict[str, Any]:
        calls.append({"path": path, **{name: value for name, value in place.items() if value is not None}})
        return SPLITS

    monkeypatch.setattr(datasets, "load_dataset", load)
    monkeypatch.setattr(datasets, "get_dataset_config_names", lambda path, revision=None: ["default", "main"])
    info = SimpleNamespace(sha="new")
    monkeypatch.setattr(huggingface_hub.HfApi, "dataset_info", lambda self, path, revision=None: info)
    return calls


def test_a_name_says_part_revision_and_split() -> None:
    whole = HubId("a/b", "part", "v1", "train")
    assert HubId.parse("a/b:part@v1#train") == whole and str(whole) == "a/b:part@v1#train"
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
def test_the_part_that_is_named_is_read(
    asked: list[dict[str, Any]], name: str, call: dict[str, str], prompt: str
) -> None:
    assert [record.prompt for record in load_records(name, Demonstration)[0]] == [prompt]
    assert asked == [{"path": "a/b", "streaming": True, **call}]


def test_a_split_that_is_not_there_is_an_error_with_those_that_are(asked: list[dict[str, Any]]) -> None:
    with pytest.raises(
        DataError, match=r"a/b has no split 'trian'\nhint: its splits are train_sft, train_prefs, test_sft"
    ):
        load_records("a/b#trian", Demonstration)


def test_a_run_goes_on_with_the_commit_it_began_with(asked: list[dict[str, Any]]) -> None:
    recipe = resolve("sft", ["data.path=a/b:main", "data.eval_fraction=0", "model.path=x"]).recipe
    assert fingerprint_inputs(recipe, PythonInputs())["data.path"] == {"path": "a/b:main", "revision": "new"}
    begun = {"data.path": {"path": "a/b:main", "revision": "old"}}
    assert fingerprint_inputs(recipe, PythonInputs(), begun)["data.path"] == begun["data.path"]
    load_data(recipe, Demonstration, PythonInputs(revisions={"a/b:main": "old"}))
    assert asked[0]["revision"] == "old" and asked[0]["name"] == "main"


@pytest.mark.parametrize(
    ("said", "hint"),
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
def test_a_data_set_that_is_not_handed_out_says_what_to_do(
    said: str, hint: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*_: Any, **__: Any) -> None:
        raise datasets.exceptions.DatasetNotFoundError(said)

    monkeypatch.setattr(datasets, "load_dataset", refuse)
    with pytest.raises(DataError, match=hint):
        load_records("a/b", Demonstration)


def test_a_data_set_without_a_known_revision_gets_a_warning():
    recipe = resolve("sft", ["data.path=[a/b, a/c, rows.jsonl]", "model.path=x"]).recipe
    (warning,) = describe_unpinned(recipe, PythonInputs(revisions={"a/b": "new"}))
    assert "revision of a/c" in warning
    assert describe_unpinned(recipe, PythonInputs(data=[])) == []
