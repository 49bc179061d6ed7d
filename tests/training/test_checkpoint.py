"""Tests for saving, verifying, restoring and pruning checkpoints."""

import errno
import json
import os
import resource
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file
from safetensors.torch import save_file as real_save_file
from torch import Tensor, nn

from fairlead.config import OptimSection
from fairlead.errors import CheckpointError, Interrupted
from fairlead.training import checkpoint
from fairlead.training import sharded_tensors as stored
from fairlead.training.checkpoint import (
    RunState,
    find_latest_checkpoint,
    load_weights,
    serialize_manifest,
    verify,
)
from fairlead.training.checkpointer import Checkpointer
from fairlead.training.early_stopping import BestStep
from fairlead.training.optim import Optimizer
from fairlead.types import Progress


class Part:
    """A stateful component of a run whose state is a single value."""

    def __init__(self, value: Any = None) -> None:
        self.value = value

    def state_dict(self) -> dict[str, Any]:
        return {"value": self.value}

    def load_state_dict(self, state: Mapping[str, Any], /) -> None:
        self.value = state["value"]


def create_state(seed: int = 0, part: Any = None) -> RunState:
    generator = torch.Generator().manual_seed(seed)
    parameters = {
        "weight": nn.Parameter(torch.randn(4, 3, generator=generator).T),  # not contiguous
        "half": nn.Parameter(torch.randn(5, generator=generator).bfloat16()),
        "scale": nn.Parameter(torch.randn((), generator=generator)),
    }
    return RunState(parameters, Optimizer(OptimSection(learning_rate=0.05), parameters, 100), {"part": Part(part)})


def train(state: RunState, *steps: int) -> None:
    for step in steps:
        generator = torch.Generator().manual_seed(step)
        for parameter in state.parameters.values():
            parameter.grad = torch.empty_like(parameter).copy_(torch.randn(parameter.shape, generator=generator))
        state.optimizer.clip()
        state.optimizer.step(step)


def copy_tensors(state: RunState) -> dict[str, Tensor]:
    weights = {name: parameter.detach() for name, parameter in state.parameters.items()}
    return {name: value.clone() for name, value in (weights | state.optimizer.tensors()).items()}


def assert_equal(actual: dict[str, Tensor], expected: dict[str, Tensor]) -> None:
    assert actual.keys() == expected.keys()
    for name, value in expected.items():
        assert actual[name].dtype == value.dtype
        assert torch.equal(actual[name], value), name


def save_checkpoint(folder: Path, step: int) -> Path:
    """Save a complete checkpoint whose weights are seeded by ``step``."""
    state = create_state(seed=step, part=step)
    train(state, 1)
    path = folder / f"step-{step:06d}"
    state.save(path, step)
    return path


def rewrite_manifest(folder: Path, **changes: Any) -> None:
    path = folder / "manifest.json"
    manifest = {name: value for name, value in json.loads(path.read_text()).items() if name != "sha256"}
    path.write_text(serialize_manifest(manifest | changes))


# --- round trip ------------------------------------------------------------------------------------------------------


def test_a_checkpoint_restores_weights_optimizer_and_parts_bit_for_bit(tmp_path: Path) -> None:
    state = create_state(part={"cursor": 3, "float": 0.1 + 0.2, "none": None})
    train(state, 1, 2, 3)
    state.save(tmp_path / "step-000003", 3)
    restored = create_state(seed=9)
    restored.load(tmp_path / "step-000003")
    assert_equal(copy_tensors(restored), copy_tensors(state))
    assert restored.parts["part"].state_dict() == {"value": {"cursor": 3, "float": 0.1 + 0.2, "none": None}}
    for each in (state, restored):
        train(each, 4, 5)
    assert_equal(copy_tensors(restored), copy_tensors(state))


def test_a_checkpoint_contains_tensors_json_and_a_checksum_for_every_file(tmp_path: Path) -> None:
    folder = save_checkpoint(tmp_path, 7)
    names = {path.name for path in folder.iterdir()}
    assert names == {"model.safetensors", "optimizer.safetensors", "state.json", "manifest.json"}
    manifest = json.loads((folder / "manifest.json").read_text())
    assert set(manifest["files"]) == names - {"manifest.json"}
    assert (manifest["step"], manifest["threads"]) == (7, torch.get_num_threads())
    assert os.listdir(tmp_path) == ["step-000007"]


def test_the_weights_can_be_loaded_without_the_optimizer(tmp_path: Path) -> None:
    folder, state = save_checkpoint(tmp_path, 2), create_state(seed=5)
    before = state.optimizer.tensors()
    load_weights(folder, state.parameters)
    expected = load_file(folder / "model.safetensors")
    assert_equal({name: parameter.detach() for name, parameter in state.parameters.items()}, expected)
    assert state.optimizer.tensors() == before == {}


def test_parameters_of_a_different_model_raise(tmp_path: Path) -> None:
    folder, state = save_checkpoint(tmp_path, 1), create_state()
    other = RunState({**state.parameters, "more": nn.Parameter(torch.zeros(1))}, state.optimizer, state.parts)
    with pytest.raises(CheckpointError, match=r"do not match this model: more"):
        other.load(folder)


def test_a_different_thread_count_raises_and_names_the_value_to_set(tmp_path: Path) -> None:
    folder, state = save_checkpoint(tmp_path, 1), create_state(seed=8)
    before = copy_tensors(state)
    rewrite_manifest(folder, threads=77)
    with pytest.raises(CheckpointError, match=r"trained with 77 CPU threads.*\nhint: set threads=77") as caught:
        state.load(folder)
    assert caught.value.exit_code == 6
    assert_equal(copy_tensors(state), before)


# --- damaged and incompatible checkpoints ----------------------------------------------------------------------------


def remove_manifest(folder: Path) -> None:
    (folder / "manifest.json").unlink()


def truncate_file(name: str) -> Callable[[Path], None]:
    return lambda folder: os.truncate(folder / name, (folder / name).stat().st_size // 2)


def flip_bit(name: str) -> Callable[[Path], None]:
    def damage(folder: Path) -> None:
        data = bytearray((folder / name).read_bytes())
        data[-3] ^= 1
        (folder / name).write_bytes(data)

    return damage


DAMAGES = {
    "no manifest": remove_manifest,
    "empty manifest": lambda folder: os.truncate(folder / "manifest.json", 0),
    "cut manifest": truncate_file("manifest.json"),
    "manifest of another kind": lambda folder: (folder / "manifest.json").write_text("[]"),
    "manifest without files": lambda folder: (folder / "manifest.json").write_text('{"format_version": 2}'),
    "cut weights": truncate_file("model.safetensors"),
    "cut state": truncate_file("state.json"),
    "flipped weights": flip_bit("model.safetensors"),
    "flipped optimizer": flip_bit("optimizer.safetensors"),
    "flipped state": flip_bit("state.json"),
    "no weights": lambda folder: (folder / "model.safetensors").unlink(),
}


@pytest.mark.parametrize("damage", DAMAGES.values(), ids=DAMAGES)
def test_a_damaged_checkpoint_is_reported_and_the_previous_one_is_used(
    tmp_path: Path, damage: Callable[[Path], Any]
) -> None:
    intact, damaged = save_checkpoint(tmp_path, 1), save_checkpoint(tmp_path, 2)
    warnings: list[str] = []
    assert find_latest_checkpoint(tmp_path, warnings.append) == damaged
    assert warnings == []
    damage(damaged)
    assert find_latest_checkpoint(tmp_path, warnings.append) == intact
    assert len(warnings) == 1
    assert "step-000002" in warnings[0]


def test_no_valid_checkpoint_returns_none_and_only_damaged_ones_are_reported(tmp_path: Path) -> None:
    warnings: list[str] = []
    assert find_latest_checkpoint(tmp_path / "checkpoints", warnings.append) is None
    remove_manifest(save_checkpoint(tmp_path, 1))
    (tmp_path / ".writing-step-000002").mkdir()
    assert warnings == []
    assert find_latest_checkpoint(tmp_path, warnings.append) is None
    assert len(warnings) == 1


@pytest.mark.sample("32")
@pytest.mark.parametrize("bit", [1, 0x20])
def test_a_changed_byte_in_any_file_is_detected_and_the_previous_checkpoint_is_used(tmp_path: Path, bit: int) -> None:
    before, folder = save_checkpoint(tmp_path, 1), save_checkpoint(tmp_path, 2)
    for path in folder.iterdir():
        data = path.read_bytes()
        for at in range(0, len(data), 1 if path.name == "manifest.json" else 7):
            path.write_bytes(bytes([*data[:at], data[at] ^ bit, *data[at + 1 :]]))
            warnings: list[str] = []
            assert find_latest_checkpoint(tmp_path, warnings.append) == before, f"{path.name}, byte {at}"
            assert len(warnings) == 1 and "using the previous checkpoint" in warnings[0]
        path.write_bytes(data)
    assert find_latest_checkpoint(tmp_path, print) == folder


def test_an_old_manifest_without_a_checksum_raises_a_version_error(tmp_path: Path) -> None:
    path = save_checkpoint(tmp_path, 1) / "manifest.json"
    old = {name: value for name, value in json.loads(path.read_text()).items() if name != "sha256"}
    path.write_text(json.dumps(old | {"format_version": 1}, indent=1) + "\n")
    with pytest.raises(CheckpointError, match="has format version 1, this Fairlead reads 2"):
        verify(path.parent)


@pytest.mark.parametrize("version", [0, 1, 3, "2", None])
def test_a_different_format_version_raises_instead_of_being_skipped(tmp_path: Path, version: Any) -> None:
    save_checkpoint(tmp_path, 1)
    folder = save_checkpoint(tmp_path, 2)
    rewrite_manifest(folder, format_version=version)
    for act in (
        lambda: verify(folder),
        lambda: find_latest_checkpoint(tmp_path, print),
        lambda: create_state().load(folder),
    ):
        with pytest.raises(
            CheckpointError, match=rf"has format version {version}, this Fairlead reads 2\nhint: "
        ) as caught:
            act()
        assert caught.value.exit_code == 6


def test_the_latest_checkpoint_is_found_numerically_beyond_a_million_steps(tmp_path: Path) -> None:
    million = save_checkpoint(tmp_path, 1_000_000)
    save_checkpoint(tmp_path, 999_999)
    assert find_latest_checkpoint(tmp_path, print) == million


# --- writing -------------------------------------------------------------------------------------------------------


def test_an_intact_checkpoint_is_not_rewritten_but_a_damaged_one_is(tmp_path: Path) -> None:
    folder, state = save_checkpoint(tmp_path, 1), create_state(seed=4)
    first = (folder / "manifest.json").read_bytes()
    state.save(folder, 1)
    assert (folder / "manifest.json").read_bytes() == first
    for damage in DAMAGES.values():
        damage(folder)
        state.save(folder, 1)
        assert verify(folder) is None
        load_weights(folder, restored := create_state().parameters)
        assert torch.equal(restored["weight"], state.parameters["weight"])


def test_a_partial_checkpoint_from_a_killed_process_is_replaced(tmp_path: Path) -> None:
    partial = tmp_path / ".writing-step-000001"
    partial.mkdir()
    (partial / "rubbish").touch()
    folder = save_checkpoint(tmp_path, 1)
    assert verify(folder) is None
    assert os.listdir(tmp_path) == ["step-000001"]


def raise_disk_full(*_: Any) -> None:
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


def fail_on_second_file() -> Callable[..., None]:
    calls = iter([real_save_file, raise_disk_full])
    return lambda *arguments: next(calls)(*arguments)


@pytest.mark.parametrize(
    ("name", "failing"),
    [
        ("save_file", raise_disk_full),
        ("save_file", fail_on_second_file()),
        ("write_text", raise_disk_full),
        ("fsync", raise_disk_full),
    ],
    ids=["weights", "optimizer", "state", "sync"],
)
def test_a_full_disk_keeps_the_previous_checkpoint_and_leaves_no_partial_one(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str, failing: Callable[..., None]
) -> None:
    before = save_checkpoint(tmp_path, 1)
    with monkeypatch.context() as patch:
        patch.setattr(stored if name == "save_file" else checkpoint, name, failing)
        with pytest.raises(CheckpointError, match=r"step 2 could not be written .*No space left.*\nhint: ") as caught:
            save_checkpoint(tmp_path, 2)
    assert caught.value.exit_code == 6
    assert os.listdir(tmp_path) == ["step-000001"]
    assert find_latest_checkpoint(tmp_path, print) == before
    assert verify(save_checkpoint(tmp_path, 2)) is None


@pytest.mark.skipif(not Path("/dev/full").is_char_device(), reason="no device that is always full")
def test_a_write_to_dev_full_is_reported_as_a_full_disk(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The device is opened directly, because a writer that renames a temporary file would replace it."""

    def write_to_dev_full(path: Path, text: str) -> None:
        with open("/dev/full", "w") as file:
            file.write(text)

    before = save_checkpoint(tmp_path, 1)
    with monkeypatch.context() as patch:
        patch.setattr(checkpoint, "write_text", write_to_dev_full)
        with pytest.raises(CheckpointError, match=r"step 2 could not be written .*No space left"):
            save_checkpoint(tmp_path, 2)
    assert os.listdir(tmp_path) == ["step-000001"]
    assert find_latest_checkpoint(tmp_path, print) == before


def test_a_write_that_fails_partway_leaves_no_partial_checkpoint(tmp_path: Path) -> None:
    """Files are limited to 64 kB and the weights take 400 kB, so the error comes from the real writer."""
    before, parameters = save_checkpoint(tmp_path, 1), {"weight": nn.Parameter(torch.zeros(100_000))}
    state = RunState(parameters, Optimizer(OptimSection(), parameters, 1), {})
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (1 << 16, hard))
    try:
        with pytest.raises(CheckpointError, match=r"step 2 could not be written .*File too large"):
            state.save(tmp_path / "step-000002", 2)
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    assert os.listdir(tmp_path) == ["step-000001"]
    assert find_latest_checkpoint(tmp_path, print) == before


def test_a_folder_that_cannot_be_created_raises_a_checkpoint_error(tmp_path: Path) -> None:
    (tmp_path / "file").touch()
    with pytest.raises(CheckpointError, match="step 1 could not be written"):
        save_checkpoint(tmp_path / "file", 1)


def test_a_programming_error_propagates_and_leaves_no_partial_checkpoint(tmp_path: Path) -> None:
    state = create_state(part=object())
    with pytest.raises(TypeError, match="not JSON serializable"):
        state.save(tmp_path / "step-000001", 1)
    assert os.listdir(tmp_path) == []


# --- when to save --------------------------------------------------------------------------------------------------


def list_saved_steps(folder: Path) -> list[int]:
    return sorted(int(path.name.removeprefix("step-")) for path in folder.iterdir())


def run_steps(checkpointer: Checkpointer, num_steps: int) -> None:
    for step in range(1, num_steps + 1):
        checkpointer.after_step(Progress(step, num_steps, {}, 0, 0.0))


def keep_best(
    folder: Path, best: BestStep, metrics: Mapping[int, dict[str, float]], every: str | int = "never"
) -> None:
    """Log the metrics of each step, while a checkpointer keeps the best step and the last one."""
    state = RunState(create_state().parameters, create_state().optimizer, {"best": best})
    checkpointer = Checkpointer(folder, state, every=every, keep=1, list_pinned=lambda: {best.step} - {None})
    for step, values in metrics.items():
        progress = Progress(step, max(metrics), values, 0, 0.0)
        best.after_step(progress)
        checkpointer.after_step(progress)


@pytest.mark.parametrize(
    ("every", "wanted"),
    [(1, [1, 2, 3, 4, 5, 6, 7]), (3, [3, 6, 7]), (7, [7]), (100, [7]), ("never", [7]), ("10h", [7])],
)
def test_checkpoints_are_saved_every_n_steps_and_at_the_end(
    tmp_path: Path, every: str | int, wanted: list[int]
) -> None:
    run_steps(Checkpointer(tmp_path, create_state(), every=every, keep=99), 7)
    assert list_saved_steps(tmp_path) == wanted
    assert all(verify(path) is None for path in tmp_path.iterdir())


def test_checkpoints_are_saved_when_the_time_interval_has_elapsed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Each step takes 4 seconds and the interval is 10 seconds, so a checkpoint is saved every 12 seconds."""
    now = 1000.0
    monkeypatch.setattr("time.monotonic", lambda: now)
    checkpointer = Checkpointer(tmp_path, create_state(), every="10s", keep=99)
    for step in range(1, 9):
        now += 4
        checkpointer.after_step(Progress(step, 100, {}, 0, 0.0))
    assert list_saved_steps(tmp_path) == [3, 6]


def test_only_the_newest_checkpoints_are_kept(tmp_path: Path) -> None:
    run_steps(Checkpointer(tmp_path, create_state(), every=1, keep=2), 6)
    assert list_saved_steps(tmp_path) == [5, 6]


def test_checkpoints_left_unpruned_by_a_kill_are_pruned_when_the_run_ends(tmp_path: Path) -> None:
    checkpointer = Checkpointer(tmp_path, create_state(), every=1, keep=2)
    run_steps(checkpointer, 3)
    (tmp_path / "step-000001").mkdir()
    checkpointer.close()
    assert list_saved_steps(tmp_path) == [2, 3]


def test_pruning_sorts_numerically_beyond_a_million_steps(tmp_path: Path) -> None:
    checkpointer = Checkpointer(tmp_path, create_state(), every=1, keep=1)
    for step in (999_998, 999_999, 1_000_000, 1_000_001):
        checkpointer.after_step(Progress(step, 2_000_000, {}, 0, 0.0))
    assert list_saved_steps(tmp_path) == [1_000_001]


@pytest.mark.parametrize(
    ("best", "values", "step"),
    [
        ("eval/loss", [3.0, 1.0, 2.0, 1.0, 4.0], 2),  # Smaller is better, and the first of equal values wins.
        ("eval/perplexity", [9.0, 8.0, 7.0, 8.0, 9.0], 3),
        ("-objective/kl", [3.0, 2.0, 9.0, 9.0, 9.0], 2),
        ("-eval/loss", [3.0, 1.0, 2.0, 1.0, 4.0], 2),
        ("eval/score", [1.0, 5.0, 2.0, 5.0, 4.0], 2),  # larger is better
        ("eval/score", [float("nan"), 1.0, float("nan"), 0.0, 0.0], 2),
    ],
)
def test_the_best_checkpoint_is_saved_immediately_and_is_not_pruned(
    tmp_path: Path, best: str, values: list[float], step: int
) -> None:
    tracker = BestStep(best)
    keep_best(tmp_path, tracker, {at: {best.removeprefix("-"): value} for at, value in enumerate(values, 1)})
    assert (tracker.step, tracker.value) == (step, values[step - 1])
    assert list_saved_steps(tmp_path) == [step, 5]


def test_a_model_that_was_best_before_the_first_step_is_kept(tmp_path: Path) -> None:
    keep_best(tmp_path, BestStep("eval/loss"), {at: {"eval/loss": 2.0 if at else 1.0} for at in range(5)}, every=1)
    assert list_saved_steps(tmp_path) == [0, 4]
    assert verify(tmp_path / "step-000000") is None


def test_steps_without_the_metric_do_not_change_the_best_checkpoint(tmp_path: Path) -> None:
    metrics = {at: {"eval/loss": 1.0} if at == 2 else {"loss": 0.0} for at in range(1, 6)}
    keep_best(tmp_path, BestStep("eval/loss"), metrics)
    assert list_saved_steps(tmp_path) == [2, 5]


def test_the_best_step_and_value_survive_a_restart(tmp_path: Path) -> None:
    """The state is saved after the comparison, so a run that resumes from the best checkpoint knows its value."""
    keep_best(tmp_path, BestStep("eval/loss"), {1: {"eval/loss": 1.0}})
    resumed = BestStep("eval/loss")
    resumed.load_state_dict(json.loads((tmp_path / "step-000001" / "state.json").read_text())["best"])
    keep_best(tmp_path, resumed, {2: {"eval/loss": 2.0}, 3: {"eval/loss": 2.0}})
    assert (resumed.step, resumed.value, list_saved_steps(tmp_path)) == (1, 1.0, [1, 3])


@pytest.mark.parametrize(("reason", "code"), [("SIGINT", 130), ("SIGTERM", 143)])
def test_a_request_to_stop_saves_and_interrupts(tmp_path: Path, reason: str, code: int) -> None:
    checkpointer = Checkpointer(tmp_path, create_state(), every="never", keep=2)
    checkpointer.after_step(Progress(1, 9, {}, 0, 0.0))
    checkpointer.stop_reason = reason
    with pytest.raises(
        Interrupted, match=rf"stopped by {reason} after step 2 of 9; a checkpoint is saved\nhint: "
    ) as caught:
        checkpointer.after_step(Progress(2, 9, {}, 0, 0.0))
    assert caught.value.exit_code == code
    assert list_saved_steps(tmp_path) == [2]
    assert verify(checkpointer.path(2)) is None


def test_a_request_to_stop_at_the_last_step_lets_the_run_finish(tmp_path: Path) -> None:
    checkpointer = Checkpointer(tmp_path, create_state(), every="never", keep=2)
    checkpointer.stop_reason = "SIGINT"
    checkpointer.after_step(Progress(9, 9, {}, 0, 0.0))
    assert list_saved_steps(tmp_path) == [9]


def test_a_stop_request_on_a_full_disk_raises_instead_of_reporting_a_checkpoint(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    checkpointer = Checkpointer(tmp_path, create_state(), every="never", keep=2)
    checkpointer.stop_reason = "SIGINT"
    monkeypatch.setattr(stored, "save_file", raise_disk_full)
    with pytest.raises(CheckpointError, match="could not be written"):
        checkpointer.after_step(Progress(2, 9, {}, 0, 0.0))


def test_a_pinned_step_that_cannot_be_saved_does_not_cost_the_previous_one(tmp_path, monkeypatch):
    pinned = [1]
    checkpointer = Checkpointer(tmp_path, create_state(), every=1, keep=1, list_pinned=lambda: pinned)
    run_steps(checkpointer, 2)

    def fail(*_):
        raise OSError("no space left")

    pinned[0] = 3
    monkeypatch.setattr(RunState, "_write_tensors", fail)
    with pytest.raises(CheckpointError):
        checkpointer.after_step(Progress(3, 9, {}, 0, 0.0))
    checkpointer.close()
    assert checkpointer.is_intact(1)
