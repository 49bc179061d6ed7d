"""Invalid input produces one error message and a specific exit code, and leaves no partial files."""

from __future__ import annotations

import errno
import hashlib
import json
import shutil
import sys
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
import yaml
from tests.end_to_end.rows import PAIRS, ROWS, SCRATCH, build_run_settings, write_jsonl_rows

import fairlead
from fairlead.apps.cli import main
from fairlead.apps.pipeline.spec import nest
from fairlead.errors import CheckpointError
from fairlead.training import checkpoint
from fairlead.training import sharded_tensors as stored

CHECKPOINT_SETTINGS = {"data.eval_fraction": 0.0, "train.save_every": 1, "train.keep_checkpoints": 9}
NOT_UTF_8 = json.dumps(ROWS["sft"][0]).encode() + b'\n{"prompt": "caf\xe9", "response": "x"}\n'


@dataclass(frozen=True, slots=True)
class CommandResult:
    code: int
    stdout: str
    stderr: str


Command = Callable[..., CommandResult]


@pytest.fixture
def fairlead_command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Return a function that runs the CLI in this process and returns its exit code and output."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def call(*arguments: object) -> CommandResult:
        monkeypatch.setattr(sys, "argv", ["fairlead", *map(str, arguments)])
        capsys.readouterr()
        code = 0
        try:
            main()
        except SystemExit as end:
            code = end.code if isinstance(end.code, int) else int(end.code is not None)
        printed = capsys.readouterr()
        return CommandResult(code, printed.out, printed.err)

    return call


def write_recipe(folder: Path, algorithm: str = "sft", **more: Any) -> Path:
    """Write a recipe file for a tiny run in ``folder/runs``."""
    overrides = build_run_settings(algorithm, folder / "runs", **{"model.scratch": SCRATCH, **more})
    path = folder / f"{algorithm}.yaml"
    path.write_text(yaml.safe_dump(nest({"algorithm": algorithm, **overrides}), sort_keys=False), "utf-8")
    return path


def write_file(folder: Path, name: str, content: bytes) -> str:
    (folder / name).write_bytes(content)
    return name


def assert_error(result: CommandResult, code: int, *fragments: str) -> None:
    """Assert that the command exited with ``code``, printed one error with all ``fragments``, and left stdout empty."""
    assert result.stderr.count("error: ") == 1 and "Traceback" not in result.stderr, result.stderr
    assert result.code == code, result.stderr
    assert [fragment for fragment in fragments if fragment not in result.stderr] == [], result.stderr
    assert result.stdout == ""


def find_partial_files(folder: Path) -> list[str]:
    """Return the temporary files and model folders that should not remain after an error."""
    marks = (".writing-", ".partial", ".tmp")
    paths = [path for path in folder.rglob("*") if path.name == "model" or any(m in path.name for m in marks)]
    return [str(path.relative_to(folder)) for path in paths]


# --- invalid data, settings and models -------------------------------------------------------------------------------

# Each case has the files to create, the algorithm, the overrides, the exit code, and the expected error fragments.
MISTAKES: dict[str, tuple[dict[str, bytes], str, list[str], int, list[str]]] = {
    "missing data file": (
        {"rows.jsonl": b"{}"},
        "sft",
        ["data.path=rowz.jsonl"],
        3,
        ["rowz.jsonl does not exist", "hint: did you mean rows.jsonl?"],
    ),
    "empty data file": ({"d.jsonl": b""}, "sft", ["data.path=d.jsonl"], 3, ["d.jsonl contains no rows", "hint: "]),
    "a pdf": (
        {"d.pdf": b"%PDF-1.7"},
        "sft",
        ["data.path=d.pdf"],
        3,
        ["d.pdf has no known format", "hint: ", ".jsonl"],
    ),
    "a binary file": (
        {"d.jsonl": b"\x7fELF\x02\x01\x01" + bytes(64)},
        "sft",
        ["data.path=d.jsonl"],
        3,
        ["d.jsonl:1: invalid JSON", "ELF", "hint: "],
    ),
    "no UTF-8": (
        {"d.jsonl": NOT_UTF_8},
        "sft",
        ["data.path=d.jsonl"],
        3,
        ["d.jsonl:2: byte 0xe9", "hint: save the whole file as UTF-8"],
    ),
    "a prepared folder without the file": (
        {"folder/pretrain.jsonl": b'{"text": "a"}'},
        "sft",
        ["data.path=folder"],
        3,
        ["the folder folder has no sft.jsonl", "hint: pass a data file"],
    ),
    "a setting written as an option": (
        {},
        "sft",
        ["--learning_rate=1e-5"],
        2,
        ["there is no option --learning_rate", "hint: settings have no dashes: learning_rate=1e-5"],
    ),
    "a file where a setting stands": ({}, "sft", ["good.jsonl"], 2, ["hint: write", "data.path=good.jsonl"]),
    "a row without the field": (
        {"d.jsonl": json.dumps(ROWS["sft"][0]).encode() + b'\n{"prompt": "why?", "answr": "so"}\n'},
        "sft",
        ["data.path=d.jsonl"],
        3,
        [
            "d.jsonl:2: the row has prompt, answr and is read as prompt",
            "hint: the format prompt-response also needs completion",
        ],
    ),
    "a field of another type": (
        {"d.jsonl": b'{"prompt": "why?", "response": true}\n'},
        "sft",
        ["data.path=d.jsonl"],
        3,
        ["d.jsonl:1: response must be text, got bool True"],
    ),
    "chosen equal to rejected everywhere": (
        {"d.jsonl": b"".join(json.dumps({**row, "rejected": row["chosen"]}).encode() + b"\n" for row in PAIRS)},
        "dpo",
        ["data.path=d.jsonl"],
        3,
        ["no usable row in d.jsonl: 32 read, dropped {'chosen equal to rejected': 32}", "hint: "],
    ),
    "every response empty": (
        {"d.jsonl": b'{"prompt": "why?", "response": " "}\n' * 3},
        "sft",
        ["data.path=d.jsonl"],
        3,
        ["no usable row in d.jsonl: 3 read, dropped {'empty response': 3}", "hint: "],
    ),
    "max_length shorter than every prompt": (
        {},
        "sft",
        ["data.max_length=4"],
        3,
        ["no record is left", "max_length=4", "prompt longer than 3 tokens", "hint: raise data.max_length"],
    ),
    "max_length beyond the model's positions": (
        {},
        "sft",
        ["data.max_length=65"],
        2,
        ["data.max_length=65", "supports at most 64 tokens", "hint: set data.max_length=64"],
    ),
    "no data": ({}, "sft", ["data.path=null"], 2, ["data.path is required", "hint: set data.path to"]),
    "no room for new tokens": (
        {},
        "ppo",
        ["ppo.reward=tests.end_to_end.rows:brevity", "ppo.max_new_tokens=48"],
        2,
        ["data.max_length=48 leaves no room for a prompt and 48 new tokens", "hint: raise data.max_length"],
    ),
    "chat without a chat template": (
        {},
        "sft",
        ["data.template=chat"],
        3,
        ["data.template=chat", "no chat template", "hint: set data.template to one of"],
    ),
    "unknown template": (
        {},
        "sft",
        ["data.template=qa"],
        3,
        ["unknown template 'qa'", "hint: available: chat, alpaca, chatml, hash, hh, llama-3, plain"],
    ),
    "unknown key": (
        {},
        "sft",
        ["train.batchsize=4"],
        2,
        ["unknown key 'train.batchsize' (command line)", "did you mean 'batch_size'?"],
    ),
    "no setting": ({}, "sft", ["seed"], 2, ["'seed' is not a setting", "hint: write section.key=value"]),
    "value out of range": (
        {},
        "sft",
        ["optim.learning_rate=-1"],
        2,
        ["optim.learning_rate (command line): input should be greater than 0, got -1"],
    ),
    "value of another type": (
        {},
        "sft",
        ["train.batch_size=many"],
        2,
        ["train.batch_size (command line): input should be a valid integer", "got 'many'"],
    ),
    "unknown algorithm": ({}, "sft", ["algorithm=stf"], 2, ["unknown algorithm 'stf'; did you mean 'sft'?", "hint: "]),
    "unknown tracker": (
        {},
        "sft",
        ["tracking.report_to=[tensorbord]"],
        2,
        ["unknown tracker 'tensorbord'", "hint: did you mean 'tensorboard'?"],
    ),
    "unknown device": (
        {},
        "sft",
        ["model.device=gpu"],
        2,
        ["model.device='gpu' is not a device", "hint: use auto, cpu"],
    ),
    "a model folder that does not exist": (
        {},
        "sft",
        ["model.scratch=null", "model.path=./nowhere"],
        4,
        ["./nowhere does not exist", "hint: check the path"],
    ),
    "a run that does not exist": (
        {},
        "sft",
        ["model.scratch=null", "model.path=runs/nowhere"],
        4,
        ["runs/nowhere does not exist", "hint: check the path; a Hub ID has the form owner/name"],
    ),
    "a model that is a file": (
        {"weights.bin": b"0"},
        "sft",
        ["model.scratch=null", "model.path=weights.bin"],
        4,
        ["weights.bin is a file, not a model"],
    ),
    "a folder without a model": (
        {"folder/notes.txt": b"0"},
        "sft",
        ["model.scratch=null", "model.path=folder"],
        4,
        [
            "folder contains no model: it has no config.json",
            "hint: use a finished run, or a folder saved by transformers",
        ],
    ),
    "a model whose config.json says nothing": (
        {"folder/config.json": b"{}"},
        "sft",
        ["model.scratch=null", "model.path=folder"],
        4,
        [
            "folder cannot be loaded as a causal language model",
            "hint: use a finished run, or a folder saved by transformers",
        ],
    ),
    "a model from scratch with an adapter": (
        {},
        "sft",
        ["model.adapter.rank=4"],
        2,
        ["model (command line): model.adapter needs a saved base model"],
    ),
    "a model of two origins": (
        {},
        "sft",
        ["model.path=runs/sft"],
        2,
        ["model.path and model.scratch are mutually exclusive; set only one of them"],
    ),
    "ppo without a reward": ({}, "ppo", [], 2, ["no reward to optimise", "hint: set ppo.reward"]),
    "a reward that is nowhere": (
        {},
        "ppo",
        ["ppo.reward=rewardz:score"],
        2,
        ["cannot import the reward 'rewardz:score'", "hint: write it as module:function"],
    ),
}


@pytest.mark.parametrize("mistake", MISTAKES)
def test_invalid_input_is_reported_and_leaves_no_files(
    mistake: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    files, algorithm, overrides, code, fragments = MISTAKES[mistake]
    write_jsonl_rows(tmp_path / "good.jsonl", ROWS[algorithm])
    file = write_recipe(tmp_path, algorithm, **{"data.path": "good.jsonl"})
    for name, content in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_bytes(content)
    monkeypatch.chdir(tmp_path)
    assert_error(fairlead_command("train", file, *overrides), code, *fragments)
    assert not (tmp_path / "runs" / algorithm).exists()
    assert find_partial_files(tmp_path) == []


def test_a_corrected_command_succeeds_after_a_failed_one(tmp_path: Path, fairlead_command: Command) -> None:
    write_jsonl_rows(tmp_path / "good.jsonl", ROWS["sft"])
    file = write_recipe(tmp_path, **{"data.path": str(tmp_path / "bad.jsonl")})
    assert fairlead_command("train", file).code == 3
    assert fairlead_command("train", file, f"data.path={tmp_path / 'good.jsonl'}", "tracking.report_to=[x]").code == 2
    result = fairlead_command("train", file, f"data.path={tmp_path / 'good.jsonl'}")
    assert result.code == 0, result.stderr


def test_an_exception_in_a_reward_is_reported_with_the_name_of_the_reward(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    (tmp_path / "raising_reward.py").write_text("def score(**_):\n    raise ZeroDivisionError('no words')\n", "utf-8")
    monkeypatch.chdir(tmp_path)
    data = write_jsonl_rows(tmp_path / "prompts.jsonl", ROWS["ppo"])
    file = write_recipe(tmp_path, "ppo", **{"data.path": str(data), "ppo.reward": "raising_reward:score"})
    result = fairlead_command("train", file)
    assert_error(
        result, 5, "the reward raising_reward:score raised ZeroDivisionError: no words", "hint: fix the function"
    )
    assert find_partial_files(tmp_path) == []
    assert json.loads((tmp_path / "runs" / "ppo" / "summary.json").read_text())["status"] == "failed"


@pytest.mark.parametrize(
    ("arguments", "code", "fragments"),
    [
        (["train", "dpoo"], 2, ["no recipe 'dpoo'", "hint: did you mean 'dpo'?"]),
        (["train", "folder"], 2, ["folder is a directory, not a recipe file", "hint: give a .yaml file"]),
        (["train", "latin.yaml"], 2, ["latin.yaml: not UTF-8 (byte 14)", "hint: save the file as UTF-8"]),
        (["train", "torn.yaml"], 2, ["torn.yaml:2: not valid YAML"]),
        (["pipeline", "raft-tinny"], 2, ["no pipeline 'raft-tinny'", "hint: did you mean 'raft-tiny'?"]),
        (["pipeline", "imdb-sentiment"], 2, ["needs data.path, which is not set", "hint: add data.path=FILE"]),
        (["resume", "folder"], 7, ["folder is not a run: it has no recipe.yaml", "hint: "]),
        (["evaluate", "folder"], 4, ["folder contains no model", "hint: "]),
        (["evaluate", "nowhere"], 7, ["nowhere is not a run", "hint: "]),
        (["report", "folder"], 7, ["not a run directory: folder", "hint: a run contains manifest.json"]),
        (["report", "nowhere"], 7, ["no such run directory: nowhere", "hint: pass a folder written by"]),
        (["prepare", "hh", "folder", "--out", "out"], 2, ["unknown data set 'hh'", "hint: available: hh-rlhf"]),
        (["prepare", "hh-rlhf", "nowhere.jsonl", "--out", "out"], 3, ["nowhere.jsonl does not exist", "hint: "]),
        (["prepare", "hh-rlhf", "folder", "--out", "out"], 3, ["folder contains no", "hint: "]),
    ],
    ids=lambda value: " ".join(value[:2]) if isinstance(value, list) else "",
)
def test_other_commands_report_invalid_arguments(
    arguments: list[str],
    code: int,
    fragments: list[str],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    fairlead_command: Command,
) -> None:
    (tmp_path / "folder").mkdir()
    write_file(tmp_path, "latin.yaml", b"algorithm: caf\xe9\n")
    write_file(tmp_path, "torn.yaml", b"algorithm: sft\ndata: }\n")
    before = sorted(tmp_path.rglob("*"))
    monkeypatch.chdir(tmp_path)
    assert_error(fairlead_command(*arguments), code, *fragments)
    assert sorted(tmp_path.rglob("*")) == before


# --- unusable run directories and checkpoints ------------------------------------------------------------------------


def break_saving(monkeypatch: pytest.MonkeyPatch, after: int) -> None:
    """Simulate a full disk once ``after`` checkpoints, of two tensor files each, have been written."""
    real, calls = stored.save_file, 0

    def save_file(tensors: Any, path: Path, metadata: Any = None) -> None:
        nonlocal calls
        calls += 1
        if calls > 2 * after:
            path.write_bytes(b"half")
            raise OSError(errno.ENOSPC, "No space left on device")
        real(tensors, path, metadata)

    monkeypatch.setattr(stored, "save_file", save_file)


@dataclass(frozen=True, slots=True)
class Runs:
    finished: Path
    unfinished: Path
    """A four-step run that has checkpoints for steps 1 and 2."""


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> Runs:
    folder = tmp_path_factory.mktemp("trained")
    data = write_jsonl_rows(folder / "sft.jsonl", ROWS["sft"])
    overrides = {
        name: build_run_settings("sft", folder / name, **{"model.scratch": SCRATCH, **CHECKPOINT_SETTINGS})
        for name in ("a", "b")
    }
    fairlead.train({"algorithm": "sft"}, overrides["a"], data=data)
    with pytest.MonkeyPatch.context() as monkeypatch:
        break_saving(monkeypatch, after=2)
        with pytest.raises(CheckpointError, match="step 3 could not be written"):
            fairlead.train({"algorithm": "sft"}, overrides["b"], data=data)
    return Runs(folder / "a" / "sft", folder / "b" / "sft")


@pytest.fixture
def unfinished(runs: Runs, tmp_path: Path) -> Path:
    """Return a copy of the unfinished run that a test may modify."""
    return Path(shutil.copytree(runs.unfinished, tmp_path / "sft"))


def is_intact(folder: Path) -> bool:
    """Return whether every file of a checkpoint matches the checksum in its manifest."""
    files = json.loads((folder / "manifest.json").read_text())["files"]
    assert {"model.safetensors", "optimizer.safetensors", "state.json"} <= files.keys()
    return all(hashlib.sha256((folder / name).read_bytes()).hexdigest() == digest for name, digest in files.items())


def rewrite_manifest(folder: Path, **changes: object) -> None:
    path = folder / "manifest.json"
    manifest = {name: value for name, value in json.loads(path.read_text()).items() if name != "sha256"}
    path.write_text(checkpoint.serialize_manifest(manifest | changes), "utf-8")


def test_a_finished_run_and_a_run_of_another_recipe_are_not_overwritten(runs: Runs, fairlead_command: Command) -> None:
    model = runs.finished / "model" / "model.safetensors"
    before = model.read_bytes()
    assert_error(
        fairlead_command("resume", runs.finished),
        7,
        f"{runs.finished} already contains a finished run",
        "hint: choose another",
    )
    again = ["train", runs.finished / "recipe.yaml", f"run.directory={runs.finished.parent}"]
    assert_error(
        fairlead_command(*again), 7, f"{runs.finished} already contains a finished run", "hint: choose another run.name"
    )
    assert_error(
        fairlead_command(*again, "seed=1"),
        7,
        f"{runs.finished} contains a run with other settings: seed was 0 and is now 1",
        f"hint: set run.name={runs.finished.name}-2 to start a new run, or resume the existing one",
    )
    assert model.read_bytes() == before


def test_a_folder_with_unrelated_files_is_not_modified(tmp_path: Path, fairlead_command: Command) -> None:
    data = write_jsonl_rows(tmp_path / "sft.jsonl", ROWS["sft"])
    folder = tmp_path / "runs" / "sft"
    folder.mkdir(parents=True)
    write_file(folder, "thesis.txt", b"years of work")
    result = fairlead_command("train", write_recipe(tmp_path, **{"data.path": str(data)}))
    assert_error(
        result, 7, f"{folder} already contains files that do not belong to a run: thesis.txt", "hint: choose another"
    )
    assert [path.name for path in folder.iterdir()] == ["thesis.txt"]


def test_an_unfinished_run_is_not_evaluated(unfinished: Path, fairlead_command: Command) -> None:
    result = fairlead_command("evaluate", unfinished, "--prompts", "prompts.jsonl")
    assert_error(result, 7, "has not finished: it has no model yet", "hint: resume it with `fairlead resume")


def test_a_checkpoint_of_another_format_version_is_refused(unfinished: Path, fairlead_command: Command) -> None:
    rewrite_manifest(unfinished / "checkpoints" / "step-000002", format_version=99)
    result = fairlead_command("resume", unfinished)
    assert_error(result, 6, "step-000002 has format version 99, this Fairlead reads 2", "hint: resume with")
    assert find_partial_files(unfinished) == []
    assert is_intact(unfinished / "checkpoints" / "step-000001")


def test_a_different_thread_count_is_rejected_with_the_value_to_set(
    unfinished: Path, fairlead_command: Command
) -> None:
    rewrite_manifest(unfinished / "checkpoints" / "step-000002", threads=7)
    result = fairlead_command("resume", unfinished)
    assert_error(result, 6, "was trained with 7 CPU threads, this process has 1", "hint: set threads=7")


def test_a_run_resumes_with_its_original_matmul_precision(unfinished: Path, fairlead_command: Command) -> None:
    manifest = json.loads((unfinished / "manifest.json").read_text())
    assert manifest["hardware"].pop("matmul_precision") == "highest"
    for hardware, precision in (
        ({}, "highest"),
        ({"matmul_precision": "medium"}, "medium"),
    ):  # The manifest format of commit 22ddf60, and the current one.
        folder = unfinished.with_name(precision)
        shutil.copytree(unfinished, folder)
        (folder / "manifest.json").write_text(json.dumps(manifest | {"hardware": manifest["hardware"] | hardware}))
        assert fairlead_command("resume", folder).code == 0
        after = json.loads((folder / "manifest.json").read_text())
        assert after["hardware"]["matmul_precision"] == precision
        assert any("round their inputs" in note for note in after["notes"]) == (precision == "medium")


@pytest.mark.sample("truncated")
@pytest.mark.parametrize("damage", ["a byte flipped", "truncated", "manifest missing"])
def test_a_damaged_checkpoint_is_reported_and_the_previous_one_is_used(
    damage: str, runs: Runs, unfinished: Path, fairlead_command: Command
) -> None:
    last = unfinished / "checkpoints" / "step-000002"
    weights = last / "model.safetensors"
    content = bytearray(weights.read_bytes())
    if damage == "a byte flipped":
        content[len(content) // 2] ^= 1
        weights.write_bytes(content)
    elif damage == "truncated":
        weights.write_bytes(content[:-9])
    else:
        (last / "manifest.json").unlink()
    result = fairlead_command("resume", unfinished)
    assert result.code == 0, result.stderr
    assert "step-000002" in result.stderr and "using the previous checkpoint" in result.stderr
    assert "after step 1 of 4" in result.stderr
    for step in (2, 4):
        name = f"checkpoints/step-{step:06d}"
        assert is_intact(unfinished / name)
        ours, theirs = (run / name / "model.safetensors" for run in (unfinished, runs.finished))
        assert ours.read_bytes() == theirs.read_bytes()


def test_a_full_disk_keeps_the_previous_checkpoint_and_the_same_command_resumes(
    runs: Runs, tmp_path: Path, fairlead_command: Command
) -> None:
    data = write_jsonl_rows(tmp_path / "sft.jsonl", ROWS["sft"])
    command = ["train", write_recipe(tmp_path, **CHECKPOINT_SETTINGS, **{"data.path": str(data)})]
    run = tmp_path / "runs" / "sft"
    with pytest.MonkeyPatch.context() as monkeypatch:
        break_saving(monkeypatch, after=1)
        result = fairlead_command(*command)
    assert_error(
        result,
        6,
        "the checkpoint of step 2 could not be written",
        "No space left on device",
        "hint: free some disk space",
    )
    assert [path.name for path in (run / "checkpoints").iterdir()] == ["step-000001"]
    assert is_intact(run / "checkpoints" / "step-000001")
    assert find_partial_files(run) == []
    assert json.loads((run / "summary.json").read_text())["status"] == "failed"
    again = fairlead_command(*command)
    assert again.code == 0, again.stderr
    assert f"continuing {run} after step 1 of 4" in again.stderr
    ours, theirs = (each / "model" / "model.safetensors" for each in (run, runs.finished))
    assert ours.read_bytes() == theirs.read_bytes()


def test_a_run_locked_by_another_process_cannot_be_resumed(
    runs: Runs, unfinished: Path, fairlead_command: Command
) -> None:
    from fairlead.results.tracking import RunDirectory

    with RunDirectory(unfinished).lock():
        result = fairlead_command("resume", unfinished)
    assert_error(result, 7, f"{unfinished} is in use by process", "hint: wait until it ends")
