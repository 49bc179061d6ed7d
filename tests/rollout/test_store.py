"""Tests of the store that saves sampled chunks and finished rounds to disk."""

import dataclasses
import errno
import json
import os
from collections.abc import Callable
from pathlib import Path

import pytest
import torch
from torch import Tensor

from fairlead.data.rendering.render import Tree
from fairlead.errors import CheckpointError
from fairlead.rollout.collect import Experience
from fairlead.rollout.store import RolloutStore
from fairlead.types import Prompt, Rollout

PROMPTS = [Prompt("one", {"gold": 1}), Prompt(({"role": "user", "content": "two"},))]


def make_rollouts() -> list[Rollout]:
    return [
        Rollout(PROMPTS[0], (1, 2), (3, 4, 5), (-0.1, -1e-17, -1 / 3), True, "good\u2028 \U0001f600 day"),
        Rollout(PROMPTS[1], (6,), (7,), (-2.0,), False, ""),
    ]


def fail_if_sampled() -> list[Rollout]:
    raise AssertionError("sampled again")


def make_tensors() -> dict[str, Tensor]:
    return {
        "token/values": torch.arange(6.0).view(2, 3).T,  # not contiguous
        "ids": torch.tensor([1, 2, 3]),
        "finished": torch.tensor([True, False]),
    }


ROWS = [{"prompt": "one", "score": 0.5}, {"prompt": "zwölf\n", "score": -1.0}]
TEXTS = {"samples": [{"prompt": "one"}], "scored": ROWS}
FILES = ["round.json", "round.safetensors", "samples.jsonl", "scored.jsonl"]


# --- chunks --------------------------------------------------------------------------------------------------------


def test_a_stored_chunk_is_loaded_instead_of_sampled_again(tmp_path: Path) -> None:
    assert RolloutStore(tmp_path).chunk(3, 0, PROMPTS, make_rollouts) == make_rollouts()
    loaded = RolloutStore(tmp_path).chunk(3, 0, PROMPTS, fail_if_sampled)
    assert loaded == make_rollouts()
    assert [type(row.response_ids) for row in loaded] == [tuple, tuple]
    assert [row.prompt is prompt for row, prompt in zip(loaded, PROMPTS, strict=True)] == [True, True]


def test_rounds_and_chunks_are_stored_separately(tmp_path: Path) -> None:
    store = RolloutStore(tmp_path)
    for round_number, number in ((0, 0), (0, 1), (1, 0)):
        store.chunk(
            round_number,
            number,
            PROMPTS[:1],
            lambda text=f"{round_number}.{number}": [dataclasses.replace(make_rollouts()[0], text=text)],
        )
    for round_number, number in ((1, 0), (0, 1), (0, 0)):
        (row,) = store.chunk(round_number, number, PROMPTS[:1], fail_if_sampled)
        assert row.text == f"{round_number}.{number}"


def test_a_rollout_is_immutable() -> None:
    with pytest.raises(dataclasses.FrozenInstanceError):
        make_rollouts()[0].text = "better"  # type: ignore[misc]


def test_an_interrupted_chunk_is_sampled_again_in_full(tmp_path: Path) -> None:
    def interrupted() -> list[Rollout]:
        raise KeyboardInterrupt

    store = RolloutStore(tmp_path)
    with pytest.raises(KeyboardInterrupt):
        store.chunk(0, 0, PROMPTS, interrupted)
    assert store.chunk(0, 0, PROMPTS, make_rollouts) == make_rollouts()


@pytest.mark.parametrize("bit", [0x20])
def test_a_chunk_in_which_any_byte_changed_is_sampled_again(tmp_path: Path, bit: int) -> None:
    store, path = RolloutStore(tmp_path), tmp_path / "000" / "chunk-000.json"
    store.chunk(0, 0, PROMPTS, make_rollouts)
    data, sampled = path.read_bytes(), list[int]()

    def sample() -> list[Rollout]:
        sampled.append(1)
        return make_rollouts()

    for index in range(len(data)):
        path.write_bytes(bytes([*data[:index], data[index] ^ bit, *data[index + 1 :]]))
        assert store.chunk(0, 0, PROMPTS, sample) == make_rollouts()
        assert path.read_bytes() == data
    assert len(sampled) == len(data)
    path.write_bytes(data[: len(data) // 2])
    assert store.chunk(0, 0, PROMPTS, sample) == make_rollouts()


# --- rounds --------------------------------------------------------------------------------------------------------


def test_a_finished_round_is_restored_exactly_and_its_chunks_are_deleted(tmp_path: Path) -> None:
    store = RolloutStore(tmp_path)
    store.chunk(3, 0, PROMPTS, make_rollouts)
    assert not store.has(3)
    digest = store.save(3, make_tensors(), TEXTS)
    assert store.has(3)
    assert not store.has(4)
    loaded, loaded_digest = RolloutStore(tmp_path).load(3)
    assert loaded_digest == digest
    assert loaded.keys() == make_tensors().keys()
    for name, value in make_tensors().items():
        assert loaded[name].dtype == value.dtype
        assert torch.equal(loaded[name], value)
    assert sorted(os.listdir(tmp_path / "003")) == FILES
    lines = (tmp_path / "003" / "scored.jsonl").read_text("utf-8").splitlines()
    assert [json.loads(line) for line in lines] == ROWS
    assert "zwölf" in lines[1]


def test_the_hash_depends_only_on_the_tensors(tmp_path: Path) -> None:
    store, changed = RolloutStore(tmp_path), make_tensors()
    changed["ids"][0] += 1
    digests = [store.save(0, make_tensors(), TEXTS), store.save(1, make_tensors(), {}), store.save(2, changed, TEXTS)]
    assert digests[0] == digests[1] != digests[2]


@pytest.mark.parametrize("name", ["round.safetensors", "samples.jsonl", "scored.jsonl"])
@pytest.mark.parametrize(
    "change",
    [
        lambda path: path.write_bytes(bytes([*path.read_bytes()[:-1], path.read_bytes()[-1] ^ 1])),
        lambda path: os.truncate(path, path.stat().st_size - 1),
        lambda path: path.write_bytes(path.read_bytes() + b"\n"),
        lambda path: path.unlink(),
    ],
    ids=["a bit", "cut", "longer", "gone"],
)
def test_a_modified_round_file_raises_an_error_that_names_it(
    tmp_path: Path, name: str, change: Callable[[Path], object]
) -> None:
    store = RolloutStore(tmp_path)
    for number in (0, 1):
        store.save(number, make_tensors(), TEXTS)
    change(tmp_path / "000" / name)
    with pytest.raises(CheckpointError, match=rf"000/{name} was changed after it was written\nhint: "):
        store.load(0)
    store.load(1)


def test_a_corrupted_checksum_file_never_crashes_or_loads_different_data(tmp_path: Path) -> None:
    store, path = RolloutStore(tmp_path), tmp_path / "000" / "round.json"
    digest, data, num_detected = store.save(0, make_tensors(), TEXTS), path.read_bytes(), 0
    for index in range(len(data)):
        for bit in (1, 0x20):
            path.write_bytes(bytes([*data[:index], data[index] ^ bit, *data[index + 1 :]]))
            try:
                assert store.load(0)[1] == digest  # Only whitespace changed.
            except CheckpointError as error:
                num_detected += 1
                assert "was changed after it was written\nhint: " in str(error)
    assert num_detected > 1.9 * len(data)


def test_leftover_chunks_are_deleted_when_a_finished_round_is_loaded(tmp_path: Path) -> None:
    store = RolloutStore(tmp_path)
    store.save(0, make_tensors(), TEXTS)
    store.chunk(0, 0, PROMPTS, make_rollouts)
    store.load(0)
    assert sorted(os.listdir(tmp_path / "000")) == FILES


def test_selected_rows_are_written_to_their_own_file(tmp_path: Path) -> None:
    store = RolloutStore(tmp_path)
    store.save(0, make_tensors(), TEXTS)
    store.select(0, [False, True])
    text = (tmp_path / "000" / "selected.jsonl").read_text("utf-8")
    assert [json.loads(line) for line in text.splitlines()] == [ROWS[1]]
    store.load(0)


def test_text_with_a_lone_surrogate_can_be_stored(tmp_path: Path) -> None:
    store, broken = RolloutStore(tmp_path), dataclasses.replace(make_rollouts()[0], text="cut \ud83d")
    store.chunk(0, 0, PROMPTS[:1], lambda: [broken])
    assert store.chunk(0, 0, PROMPTS[:1], fail_if_sampled) == [broken]
    store.save(0, make_tensors(), {"scored": [{"response": "cut \ud83d"}]})
    store.load(0)


# --- a full disk ---------------------------------------------------------------------------------------------------


def raise_disk_full(_: int) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def test_a_full_disk_leaves_no_partial_chunk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    store = RolloutStore(tmp_path)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", raise_disk_full)
        with pytest.raises(
            CheckpointError, match=r"chunk-000\.json could not be written: .*No space.*\nhint: free some disk space"
        ):
            store.chunk(0, 0, PROMPTS, make_rollouts)
    assert os.listdir(tmp_path / "000") == []
    assert store.chunk(0, 0, PROMPTS, make_rollouts) == make_rollouts()


@pytest.mark.parametrize("written", range(len(FILES)))
def test_a_round_is_final_only_when_all_its_files_are_written(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, written: int
) -> None:
    store, calls = RolloutStore(tmp_path), iter(range(2 * len(FILES)))  # File and folder syncs alternate.
    store.chunk(0, 0, PROMPTS, make_rollouts)
    with monkeypatch.context() as patch:
        patch.setattr(os, "fsync", lambda number: raise_disk_full(number) if next(calls) == 2 * written else None)
        with pytest.raises(CheckpointError, match="could not be written"):
            store.save(0, make_tensors(), TEXTS)
    assert not store.has(0)
    assert not [name for name in os.listdir(tmp_path / "000") if name.startswith(".")]
    assert store.chunk(0, 0, PROMPTS, fail_if_sampled) == make_rollouts()
    digest = store.save(0, make_tensors(), TEXTS)
    assert store.load(0)[1] == digest


def test_a_folder_that_cannot_be_created_raises_a_checkpoint_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match="could not be written"):
        RolloutStore(tmp_path / "file").save(0, make_tensors(), TEXTS)


def test_the_order_of_round_metrics_does_not_depend_on_the_tensor_order() -> None:
    tree = Tree((5, 6), ((7, 1), (8, 1)))
    experience = Experience([tree], {}, torch.tensor([0.5, 1.0]), torch.tensor([True, True]))
    experience.measured.update({"unique_1": 1.0, "finished": 0.5, "distinct_2": 0.25})
    tensors = experience.tensors()
    restored = [
        Experience.from_tensors({name: tensors[name] for name in order}) for order in (tensors, [*tensors][::-1])
    ]
    assert list(restored[0].measured) == list(restored[1].measured)
    assert restored[0].measured == experience.measured
