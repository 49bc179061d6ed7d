"""Large data sets are mapped from Arrow files, and behave exactly like lists in memory."""

import gc
import json
import os
import pickle
import time
import tracemalloc
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end import rows
from tests.tiny import build_tiny_base

import fairlead
from fairlead.config import FilterSection
from fairlead.data.filtering.filters import apply_filters
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.trees import Tree
from fairlead.data.sources import write_jsonl
from fairlead.data.splitting.heldout import split_records
from fairlead.data.storage import mapped
from fairlead.data.storage.lazy import LazyList, concatenate
from fairlead.data.storage.mapped import MappedStore
from fairlead.types import Demonstration, Preference, Prompt, Ranking

ITEMS = [f"this is the item {number}" for number in range(100)]


@pytest.fixture(autouse=True)
def _use_small_pieces(monkeypatch):
    monkeypatch.setattr(mapped, "PIECE_BYTES", 400)


def list_pieces(folder):
    return sorted((folder / "pieces").glob("*.arrow"))


def test_a_lazy_list_is_indexed_like_a_list():
    lazy = concatenate(LazyList(60, ITEMS.__getitem__), [], ITEMS[60:])
    assert lazy == ITEMS and lazy != ITEMS[:-1]
    assert (lazy[-1], lazy[60], lazy[55:70:3], lazy[::-7]) == (ITEMS[-1], ITEMS[60], ITEMS[55:70:3], ITEMS[::-7])
    with pytest.raises(IndexError):
        lazy[100]


@pytest.mark.parametrize("tree", [Tree((1, 2), [(3,), (), (4, 5)], (False, True)), Tree((), [(2**31 - 1,)])])
def test_a_tree_survives_its_encoding(tree):
    assert Tree.from_bytes(tree.to_bytes()) == tree


@pytest.mark.parametrize(
    "value",
    [
        Preference(({"role": "user", "content": "naïve \ud83d"},), "是", "no", float("inf"), finished=(True, False)),
        Ranking("q", ("a", "b"), (2.0, 1), {"tone": (None, float("nan"))}),
        Prompt("q", {"tuple": [1], "keys": {1: b"\xff", (2, 3): Decimal("0.10")}}, answer="a", place="f.csv:2"),
        Prompt("q", {"day": date(2020, 1, 2), "at": datetime(2020, 1, 2, 3, tzinfo=UTC), "for": timedelta(-1, 2, 3)}),
        [Tree((1,), [(2, 3)], (True,)), Tree((), [(4,)])],
    ],
)
def test_a_mapped_value_keeps_its_content_and_types(value, tmp_path):
    stored = MappedStore(tmp_path).collect([value] * 20)
    assert stored[0] is not value and repr(stored[0]) == repr(value)


def test_a_short_sequence_remains_a_list_and_writes_nothing(tmp_path):
    assert type(MappedStore(tmp_path).collect(ITEMS[:3])) is list
    assert not list(tmp_path.iterdir())


def test_a_second_reader_maps_the_files_of_the_first(tmp_path):
    first = MappedStore(tmp_path).collect(ITEMS)
    inodes = [path.stat().st_ino for path in list_pieces(tmp_path)]
    assert isinstance(first, LazyList) and first == MappedStore(tmp_path).collect(ITEMS) == ITEMS
    assert len(inodes) > 3 and [path.stat().st_ino for path in list_pieces(tmp_path)] == inodes


def test_a_damaged_piece_is_not_loaded_and_is_written_again(tmp_path):
    store = MappedStore(tmp_path, str.encode, bytes.decode)
    names = store.save(ITEMS)[1]
    assert store.load(names) == ITEMS
    piece = list_pieces(tmp_path)[0]
    piece.write_bytes(piece.read_bytes().replace(b"item", b"meti"))
    assert store.load(names) is None
    assert store.save(ITEMS) == (ITEMS, names) and store.load(names) == ITEMS


def test_unused_pieces_are_removed_but_other_arrow_files_are_not(tmp_path):
    MappedStore(tmp_path).collect(ITEMS)
    old = [*list_pieces(tmp_path), tmp_path / "own.arrow"]
    for path in old:
        path.touch()
        os.utime(path, (time.time() - 31 * 86400,) * 2)
    MappedStore(tmp_path).collect(item.upper() for item in ITEMS)
    assert [path for path in old if path.exists()] == [tmp_path / "own.arrow"]


@pytest.mark.parametrize("cause", ["a full disk", "an object that cannot be stored", "only such objects"])
def test_data_that_cannot_be_written_stay_in_memory_with_one_warning(cause, tmp_path, monkeypatch):
    warnings, items, write = [], list(ITEMS), mapped.atomic_write

    def write_twice(path):
        if len(list_pieces(tmp_path)) == 2:
            raise OSError(28, "No space left on device")
        return write(path)

    monkeypatch.setattr(mapped.messages, "warn", warnings.append)
    if cause == "a full disk":
        monkeypatch.setattr(mapped, "atomic_write", write_twice)
    elif cause == "only such objects":
        items = [object() for _ in items]
    else:
        items[50] = lambda: None
    assert MappedStore(tmp_path).collect(items) == items
    assert len(warnings) == 1 and "data.cache" in warnings[0]


def test_weights_filters_and_splits_give_the_same_records(tmp_path):
    paths = [str(tmp_path / f"{name}.jsonl") for name in "ab"]
    for path in paths:
        scored = [{"prompt": f"{path} {i % 25}", "response": "r" * (i % 7 + 1), "score": i % 3} for i in range(200)]
        write_jsonl(path, scored)

    def load(cache):
        records, counts = load_records(paths, Demonstration, weights=[2.5, 0.5], min_score="best", cache=cache)
        records = apply_filters(records, FilterSection(dedupe="exact", min_response_length=2), counts)
        return *split_records(records, 0.3, seed=1), counts

    training, heldout, counts = load(None)
    assert load(tmp_path) == (training, heldout, counts) and isinstance(load(tmp_path)[0], LazyList)
    assert len(set(training)) < len(training) and len(set(heldout)) == len(heldout)


def test_a_row_takes_a_few_bytes_of_memory_whatever_its_size(tmp_path, monkeypatch):
    monkeypatch.setattr(mapped, "PIECE_BYTES", 200_000)
    MappedStore(tmp_path).collect([bytes(300_000)])  # This imports Arrow.
    tracemalloc.start()
    records, _ = load_records(({"prompt": f"{i} " * 1000} for i in range(2000)), Prompt, cache=tmp_path)
    training, _ = split_records(records, 0.1, seed=0)
    gc.collect()
    held = tracemalloc.get_traced_memory()[0]
    tracemalloc.stop()
    assert held < 0.1 * sum(len(pickle.dumps(record)) for record in training)


@pytest.fixture(scope="module")
def model(tmp_path_factory):
    base, folder = build_tiny_base(), tmp_path_factory.mktemp("model")
    base.model.save_pretrained(folder)
    base.tokenizer.save_pretrained(folder)
    return folder


VARIANTS = {name: (name, {}) for name in ("pretrain", "sft", "reward", "dpo", "simpo", "kto", "grpo", "raft")} | {
    "wrapped": ("pretrain", {"data.packing": "wrapped"}),
    "rankings": ("reward", {"reward.rankings": True}),
    "part of an epoch": ("dpo", {"train.batch_size": 2}),
}


@pytest.mark.sample("kto", "grpo")
@pytest.mark.parametrize("variant", VARIANTS)
def test_a_resumed_run_on_mapped_data_equals_a_run_on_data_in_memory(variant, model, tmp_path):
    algorithm, overrides = VARIANTS[variant]
    write_jsonl(tmp_path / "rows.jsonl", rows.ROWS[algorithm])
    settings = rows.SETTINGS | rows.ALGORITHM_SETTINGS.get(algorithm, {}) | overrides
    settings |= {"data.path": str(tmp_path / "rows.jsonl"), "model.path": str(model), "train.save_every": 1}
    reward = {"reward": rows.brevity} if algorithm in rows.ONLINE else {}

    def train(name, cache, callbacks=()):
        place = {"run.directory": str(tmp_path / name), "data.cache": str(cache)}
        run = fairlead.train(algorithm, settings | place, callbacks=callbacks, **reward).path
        return load_file(next((run / "model").glob("*.safetensors"))), json.loads((run / "manifest.json").read_bytes())

    def fail(event):
        if event.step == 3:
            raise KeyboardInterrupt

    expected, expected_manifest = train("memory", "none")
    with pytest.raises(KeyboardInterrupt):
        train("mapped", tmp_path / "cache", fail)
    weights, manifest = train("mapped", tmp_path / "cache")
    torch.testing.assert_close(weights, expected, rtol=0, atol=0)
    assert manifest["data"] == expected_manifest["data"] and len(list_pieces(tmp_path / "cache")) > 1


@pytest.mark.parametrize("count", [40, 43])
def test_saving_a_collected_sequence_encodes_only_what_was_not_written(count, tmp_path, monkeypatch):
    monkeypatch.setattr(mapped, "PIECE_BYTES", 100)
    encoded = []

    def encode(text):
        encoded.append(text)
        return text.encode()

    texts = [f"{number:010}" for number in range(count)]
    store = MappedStore(tmp_path, encode, bytes.decode)
    _, names = store.save(store.collect(texts))
    assert encoded == texts + texts[40:] and store.load(names) == texts
