"""Tests of the output and files of each CLI command. Commands run in this process where possible."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings, write_jsonl_rows
from tests.results.report.run_directories import write_run

import fairlead
from fairlead.algorithms import REGISTRY
from fairlead.apps.cli import app, main
from fairlead.apps.cli.samples import _parse_rewards
from fairlead.apps.pipeline.spec import nest
from fairlead.config.files import read_mapping
from fairlead.training import checkpoint
from fairlead.utils import system

pytestmark = pytest.mark.whole_runs

VERBS = {
    "align",
    "recipes",
    "train",
    "resume",
    "fork",
    "check",
    "salvage",
    "selftest",
    "prepare",
    "docs",
    "inspect",
    "pipeline",
    "sweep",
    "evaluate",
    "generate",
    "select",
    "score",
    "merge",
    "push",
    "import",
    "report",
    "demo",
    "chat",
    "compare",
    "export",
    "serve",
    "studio",
    "doctor",
    "label",
    "episodes",
}
Command = Callable[..., tuple[str, str]]


@pytest.mark.parametrize(
    ("num_running", "given", "expected"),
    [
        (2, {}, {"OMP_WAIT_POLICY": "passive", "GOMP_SPINCOUNT": "1000"}),
        (5, {}, {"OMP_WAIT_POLICY": "passive"}),
        (None, {}, {"OMP_WAIT_POLICY": "passive"}),
        (1, {"OMP_WAIT_POLICY": "passive"}, {"OMP_WAIT_POLICY": "passive"}),
        (1, {"GOMP_SPINCOUNT": "7"}, {"OMP_WAIT_POLICY": "passive", "GOMP_SPINCOUNT": "7"}),
    ],
)
def test_threads_spin_only_on_a_mostly_idle_machine(num_running, given, expected, tmp_path, monkeypatch):
    monkeypatch.setattr(system, "LOAD_FILE", tmp_path / "loadavg")
    if num_running:
        system.LOAD_FILE.write_text(f"0.50 0.40 0.30 {num_running}/300 4711\n")
    with monkeypatch.context() as patch:
        patch.setattr(os, "cpu_count", lambda: 8)
        patch.setattr(os, "environ", variables := dict(given))
        system.configure_openmp()
    assert variables == expected


@pytest.mark.slow
def test_the_openmp_wait_policy_is_passive_unless_set() -> None:
    code = "from fairlead.apps.cli import verbs; verbs.app = lambda: __import__('torch'); verbs.main()"
    for policy, expected in {"": "PASSIVE", "active": "ACTIVE"}.items():
        env = os.environ | {"OMP_DISPLAY_ENV": "true"} | ({"OMP_WAIT_POLICY": policy} if policy else {})
        process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, env=env)
        assert f"OMP_WAIT_POLICY = '{expected}'" in process.stderr


@pytest.fixture
def fairlead_command(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> Command:
    """Return a function that runs the CLI in this process, asserts success, and returns stdout and stderr."""
    monkeypatch.setattr(sys, "path", [*sys.path])

    def call(*arguments: object) -> tuple[str, str]:
        monkeypatch.setattr(sys, "argv", ["fairlead", *map(str, arguments)])
        capsys.readouterr()
        with pytest.raises(SystemExit) as end:
            main()
        printed = capsys.readouterr()
        assert end.value.code == 0, printed.err
        return printed.out, printed.err

    return call


def write_recipe(folder: Path, algorithm: str = "sft", **more: Any) -> Path:
    """Write a recipe file and its data for a tiny run in ``folder/runs``."""
    data = write_jsonl_rows(folder / f"{algorithm}.jsonl", ROWS[algorithm])
    overrides = build_run_settings(
        algorithm, folder / "runs", **{"model.scratch": SCRATCH, "data.path": str(data), **more}
    )
    path = folder / f"{algorithm}.yaml"
    path.write_text(yaml.safe_dump(nest({"algorithm": algorithm, **overrides}), sort_keys=False), "utf-8")
    return path


def test_help_lists_every_command(fairlead_command: Command) -> None:
    text, _ = fairlead_command("--help")
    assert set(re.findall(r"^\W* ([a-z]+) +[A-Z]", text, re.MULTILINE)) == VERBS
    assert re.findall(r"─ ([A-Z][a-z ]+) ─", text) == [
        "Options",
        "Get started",
        "Train",
        "Data",
        "Evaluate",
        "Use a model",
    ]


def test_every_command_argument_and_option_has_help() -> None:
    tree: Any = typer.main.get_command(app)
    for name, command in {"fairlead": tree, **tree.commands}.items():
        for param in command.params:
            assert (param.help or "").endswith("."), (name, param.name)
    summaries = [command.help.partition("\n")[0] for command in tree.commands.values()]
    assert [summary for summary in summaries if not re.fullmatch(r"[A-Z][^;:]{10,60}\.", summary)] == []


@pytest.mark.parametrize(
    ("module", "command"),
    [
        ("bitsandbytes", "train sft model.quantize=4bit model.path=no/model"),
        ("gguf", "export no/model --to gguf"),
        ("vllm", "serve no/model --engine vllm"),
        ("uvicorn", "studio --no-browser"),
        ("optuna", "sweep sft space.yaml model.path=no/model data.path=no/data"),
        ("vllm", "generate no/model prompts.csv engine=vllm --out out.jsonl"),
    ],
)
def test_a_missing_extra_is_reported_before_any_work(module, command, tmp_path, monkeypatch, capsys) -> None:
    (tmp_path / "space.yaml").write_text("{metric: loss, direction: minimize, space: {seed: {choice: [1, 2]}}}")
    monkeypatch.chdir(tmp_path)
    monkeypatch.setitem(sys.modules, module, None)
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr(sys, "argv", ["fairlead", *command.split()])
    with pytest.raises(SystemExit) as end:
        main()
    assert (end.value.code, "pip install" in capsys.readouterr().err) == (2, True)
    assert [path.name for path in tmp_path.iterdir()] == ["space.yaml"]


@pytest.mark.slow
def test_commands_that_need_no_model_do_not_import_torch(tmp_path: Path) -> None:
    """All commands run in one subprocess, which reports the first command that imports a heavy package."""
    file, space = write_recipe(tmp_path), tmp_path / "space.yaml"
    run = write_run(tmp_path / "run", metrics=[{"step": 1, "loss": 2.0}, {"step": 2, "loss": 1.0}])
    space.write_text("{metric: loss, direction: minimize, space: {optim.learning_rate: {choice: [1e-5, 1e-3]}}}")
    valid = [
        *([verb, "--help"] for verb in sorted(VERBS)),
        *(["train", algorithm, "--dry-run"] for algorithm in sorted(REGISTRY)),
        ["sweep", str(file), str(space), "--dry-run"],
        ["inspect", str(tmp_path / "sft.jsonl")],
        ["report", str(run)],
    ]
    invalid = [
        ["train", "dpo", "dpo.beta=none"],
        ["train", str(file), f"run.directory={tmp_path}", "run.name=run"],
        ["resume", str(tmp_path)],
    ]
    code = """
import json, sys
from fairlead.apps.cli import main
good, mistaken = json.loads(sys.argv[1])
for command in good + mistaken:
    sys.argv[1:], failed = command, False
    try:
        main()
    except SystemExit as end:
        failed = bool(end.code)
    heavy = {"torch", "transformers", "datasets", "peft"} & sys.modules.keys()
    assert (heavy, failed) == (set(), command in mistaken), command
"""
    args = json.dumps([valid, invalid])
    process = subprocess.run([sys.executable, "-c", code, args], capture_output=True, text=True)
    assert process.returncode == 0, process.stderr


@pytest.mark.slow
def test_the_help_of_each_command_lists_its_options(fairlead_command: Command) -> None:
    for verb in VERBS:
        text, _ = fairlead_command(verb, "--help")
        assert ("--out" in text) == (
            verb
            in (
                "prepare",
                "generate",
                "score",
                "select",
                "merge",
                "import",
                "report",
                "demo",
                "selftest",
                "sweep",
                "evaluate",
                "compare",
                "export",
                "label",
            )
        )
        assert ("--dry-run" in text) == (verb in ("align", "train", "pipeline", "sweep"))
        assert ("--json" in text) == (verb not in ("report", "chat", "serve", "studio", "doctor"))


def test_the_version_is_printed(fairlead_command: Command) -> None:
    assert fairlead_command("--version") == (f"fairlead {fairlead.__version__}\n", "")


def test_a_dry_run_prints_every_key_with_its_origin_and_trains_nothing(
    tmp_path: Path, fairlead_command: Command, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "mine.yaml"
    monkeypatch.chdir(tmp_path)
    rows = [{"prompt": f"What is {n}?", "chosen": f"It is {n}.", "rejected": "No idea."} for n in range(50)]
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, rows)))
    file.write_text("algorithm: dpo\nseed: 3\ndata:\n  path: pairs.jsonl\ndpo: {beta: 0.3}\n", "utf-8")
    args = ["train", file, "train.steps=7", "model.scratch.hidden_size=8", f"run.directory={tmp_path}/runs"]
    out, err = fairlead_command(*args, "--dry-run")
    lines = {}
    for line in out.splitlines():
        setting, _, origin = line.partition("  # ")
        key, _, value = setting.rstrip().partition(": ")
        lines[key] = (value, origin.partition(". Objective: ")[0].strip())
    assert lines["algorithm"] == ("dpo", f"{file}:1")
    assert lines["data.path"] == ("pairs.jsonl", f"{file}:4")
    assert lines["dpo.beta"] == ("0.3", f"{file}:5")
    assert lines["train.steps"] == ("7", "command line")
    assert lines["model.scratch.hidden_size"] == ("8", "command line")
    assert lines["model.scratch.num_layers"][1] != f"{file}:1"
    assert lines["train.batch_size"] == ("32", "default")
    assert lines["model.path"] == ("null", "default")
    assert lines["data.packing"] == ("best-fit", "default")
    sections = ("algorithm", "seed", "threads", "run.", "model.", "data.", "optim.", "train.", "tracking.", "dpo.")
    assert all(any(key.startswith(section) for key in lines) for section in sections)
    assert all(key.startswith(sections) for key in lines)
    assert re.search(r"stage +steps +tokens.*\ndpo +7 ", err)
    assert sorted(path.name for path in tmp_path.iterdir()) == ["mine.yaml", "pairs.jsonl"]

    as_json = json.loads(fairlead_command(*args, "--dry-run", "--json")[0])
    assert as_json.keys() == lines.keys()
    assert {key: entry["from"] for key, entry in as_json.items()} == {key: line[1] for key, line in lines.items()}
    assert (as_json["train.steps"]["value"], as_json["dpo.beta"]["value"]) == (7, 0.3)


def test_the_output_of_a_dry_run_can_be_passed_back_as_overrides(tmp_path: Path, fairlead_command: Command) -> None:
    lines = [
        line.partition("  # ")[0].rstrip() for line in fairlead_command("train", "ppo", "--dry-run")[0].splitlines()
    ]
    again = fairlead_command("train", "ppo", *(line.replace(": ", "=", 1) for line in lines), "--dry-run", "--json")[0]
    once = fairlead_command("train", "ppo", "--dry-run", "--json")[0]
    assert {k: v["value"] for k, v in json.loads(again).items()} == {k: v["value"] for k, v in json.loads(once).items()}


def test_a_setting_without_effect_is_reported_on_stderr(fairlead_command: Command) -> None:
    out, err = fairlead_command("train", "sft", "train.steps=3", "train.epochs=2", "--dry-run")
    assert err == "warning: train.epochs has no effect: train.steps overrides it\n"
    assert "warning" not in out


def test_train_prints_the_summary_as_json_and_only_that_on_stdout(tmp_path: Path, fairlead_command: Command) -> None:
    out, _ = fairlead_command("train", write_recipe(tmp_path, "sft", **{"tracking.console": True}), "--json")
    summary = json.loads(out)
    assert summary == json.loads((tmp_path / "runs" / "sft" / "summary.json").read_text())
    assert (summary["stage"], summary["algorithm"], summary["status"], summary["steps"]) == (
        "sft",
        "sft",
        "finished",
        4,
    )
    assert {"loss", "eval/loss", "grad_norm"} <= summary["metrics"].keys()


def test_resume_continues_a_run_from_its_folder_alone(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    file, run = write_recipe(tmp_path, "sft", **{"train.save_every": 1}), tmp_path / "runs" / "sft"
    with monkeypatch.context() as patch:
        real = checkpoint.RunState.save

        def stop(self: checkpoint.RunState, folder: Path, step: int) -> None:
            real(self, folder, step)
            if step == 2:
                raise KeyboardInterrupt

        patch.setattr(checkpoint.RunState, "save", stop)
        patch.setattr(sys, "argv", ["fairlead", "train", str(file)])
        with pytest.raises(SystemExit) as end:
            main()
        assert end.value.code == 130
    assert json.loads((run / "summary.json").read_text())["status"] == "interrupted"
    moved = run.rename(tmp_path / "elsewhere")
    out, err = fairlead_command("resume", moved)
    assert out == f"{moved}: finished after 4 steps\n"
    assert f"continuing {moved} after step 2 of 4" in err
    steps = [json.loads(line)["step"] for line in (moved / "metrics.jsonl").read_text().splitlines()]
    assert steps == [0, 1, 2, 3, 4]


@pytest.mark.slow
def test_the_installed_command_imports_a_reward_from_the_working_directory(tmp_path: Path) -> None:
    (tmp_path / "my_reward.py").write_text("def score(outputs, **_):\n    return [1.5] * len(outputs)\n", "utf-8")
    file = write_recipe(tmp_path, "ppo", **{"ppo.reward": "my_reward:score", "train.steps": 1})
    command = Path(sys.executable).with_name("fairlead")
    environment = {key: value for key, value in os.environ.items() if key != "PYTHONPATH"}
    process = subprocess.run(
        [command, "train", file, "--json"], cwd=tmp_path, env=environment, capture_output=True, text=True
    )
    assert process.returncode == 0, process.stderr
    assert json.loads(process.stdout)["metrics"]["objective/scores"]["mean"] == 1.5


def test_prepare_turns_transcripts_into_records(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    def transcript(question: str, answer: str) -> str:
        return f"\n\nHuman: {question}\n\nAssistant: {answer}"

    pairs = [
        ("why is it dark?", "the fuse is loose", "buy a lamp"),
        ("why is it cold?", "close the door", "wear a coat"),
        ("same?", "yes", "yes"),
    ]
    rows = [{"chosen": transcript(q, good), "rejected": transcript(q, bad)} for q, good, bad in pairs]
    write_jsonl_rows(tmp_path / "hh.jsonl", rows)
    monkeypatch.chdir(tmp_path)
    command = ("prepare", "hh-rlhf", "hh.jsonl", "--out", "prepared", "heldout=0.5")
    assert fairlead_command(*command)[0] == "prepared: 3 read, 2 kept; dropped: 1 chosen equal to rejected\n"

    def records(*names: str) -> list[Any]:
        lines = [(tmp_path / "prepared" / name).read_text().splitlines() for name in names]
        return sorted((json.loads(line) for part in lines for line in part), key=str)

    def turns(question: str) -> list[dict[str, str]]:
        return [{"role": "user", "content": question}]

    assert records("preference.jsonl", "heldout_preference.jsonl") == [
        {"prompt": turns("why is it cold?"), "chosen": "close the door", "rejected": "wear a coat"},
        {"prompt": turns("why is it dark?"), "chosen": "the fuse is loose", "rejected": "buy a lamp"},
    ]
    assert records("sft.jsonl", "heldout_sft.jsonl") == [
        {"prompt": turns("why is it cold?"), "response": "close the door"},
        {"prompt": turns("why is it dark?"), "response": "the fuse is loose"},
    ]
    manifest = json.loads(fairlead_command(*command, "--json")[0])
    assert manifest == json.loads((tmp_path / "prepared" / "manifest.json").read_text())
    assert (manifest["counts"]["read"], manifest["counts"]["kept"]) == (3, 2)


def test_a_pipelines_dry_run_prints_its_stages_and_runs_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    write_jsonl_rows(tmp_path / "rows.jsonl", ROWS["sft"])
    file = tmp_path / "chain.yaml"
    stages = {
        "sft": {"train": "sft", "model": {"path": None, "scratch": SCRATCH, "adapter": None}, "data.path": "${rows}"},
        "dpo": {"train": "dpo", "model.path": "${sft}", "data.path": "${rows}"},
        "page": {"report": ["sft", "dpo"], "before": "sft"},
    }
    file.write_text(yaml.safe_dump({"seed": 5, "rows": None, "stages": stages}, sort_keys=False), "utf-8")
    monkeypatch.chdir(tmp_path)
    command = ("pipeline", "chain.yaml", "rows=rows.jsonl", "stages.dpo.dpo.beta=0.4", "--dry-run")
    text = fairlead_command(*command)[0]
    assert re.findall(r"^(\w+: \w+)$", text, re.MULTILINE) == ["sft: train", "dpo: train", "page: report"]
    plan = json.loads(fairlead_command(*command, "--json")[0])["stages"]
    assert [(stage["stage"], stage["verb"]) for stage in plan] == [
        ("sft", "train"),
        ("dpo", "train"),
        ("page", "report"),
    ]
    dpo = plan[1]["settings"]
    assert (dpo["model"]["path"], dpo["data"]["path"], dpo["dpo"]["beta"], dpo["seed"]) == (
        "runs/chain/sft",
        "rows.jsonl",
        0.4,
        5,
    )
    assert sorted(path.name for path in tmp_path.iterdir()) == ["chain.yaml", "rows.jsonl"]


@pytest.mark.slow
def test_the_commands_suggested_after_training_compare_the_run_with_its_starting_model(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    """The suggested commands lead from a finished run to its report, without passing the data again."""
    monkeypatch.chdir(tmp_path)
    fairlead_command("train", write_recipe(tmp_path))
    start = {"model.path": "runs/sft", "model.scratch": None, "run.directory": "runs"}
    out, err = fairlead_command("train", write_recipe(tmp_path, "dpo", **start))
    assert out == "runs/dpo: finished after 4 steps\n"
    assert "model: runs/dpo/model\n" in err
    assert "verdict: too little held-out data to tell" in err
    suggested = [line.split("  ")[1].split()[1:] for line in err.partition("next:\n")[2].splitlines()]
    assert suggested.pop(0) == ["chat", "runs/dpo"]
    assert suggested.pop(1) == ["compare", "runs/dpo", "--vote"]
    assert suggested == [["evaluate", "runs/dpo"], ["report", "runs/dpo"]]
    table, stderr = fairlead_command(*suggested[0], "--max-new-tokens", 5)
    assert [name in table for name in ("sft", "dpo", "kl", "perplexity")] == [True] * 4
    assert f"compared with {tmp_path / 'runs' / 'sft'}, the model that training started from" in stderr
    assert fairlead_command(*suggested[1])[0] == "runs/dpo/report.html\n"
    page = Path("runs/dpo/report.html").read_text("utf-8")
    assert "before: sft" in page and "after: dpo" in page


def test_a_model_outside_a_run_can_be_reported_on_by_its_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fairlead_command: Command
) -> None:
    monkeypatch.chdir(tmp_path)
    fairlead_command("train", write_recipe(tmp_path))
    model, prompts = tmp_path / "model", write_jsonl_rows(tmp_path / "prompts.jsonl", ROWS["ppo"])
    (tmp_path / "runs" / "sft" / "model").rename(model)
    fairlead_command("evaluate", model, "--prompts", prompts, "--max-new-tokens", 5)
    assert fairlead_command("report", model)[0] == "runs/evaluated/model/report.html\n"
    assert not (model / "report.html").exists()


@pytest.mark.slow
def test_evaluate_and_report_read_the_output_of_train(tmp_path: Path, fairlead_command: Command) -> None:
    fairlead_command("train", write_recipe(tmp_path))
    run, prompts = tmp_path / "runs" / "sft", write_jsonl_rows(tmp_path / "prompts.jsonl", ROWS["ppo"])
    options = ("--prompts", prompts, "--score", "brevity=tests.end_to_end.rows:brevity")
    options += ("--num-prompts", 3, "--max-new-tokens", 5, "--reference", run)
    measured = json.loads(fairlead_command("evaluate", run, *options, "--json")[0])
    assert measured["sft"]["brevity"]["n"] == 3
    assert measured["sft"]["kl"]["mean"] == 0  # its own reference
    table, _ = fairlead_command("evaluate", run, *options)
    assert all(name in table for name in ("sft", "brevity", "length", "distinct_1"))
    out, _ = fairlead_command("report", run, "--out", tmp_path / "page.html")
    assert out == f"{tmp_path / 'page.html'}\n"
    assert (tmp_path / "page.html").read_text("utf-8").startswith("<!doctype html>")


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_tensorboard_contains_the_values_of_metrics_jsonl(tmp_path: Path, fairlead_command: Command) -> None:
    accumulator = pytest.importorskip("tensorboard.backend.event_processing.event_accumulator")
    fairlead_command("train", write_recipe(tmp_path, "dpo"), "tracking.report_to=[tensorboard]")
    run = tmp_path / "runs" / "dpo"
    events = accumulator.EventAccumulator(str(run / "tensorboard"))
    events.Reload()
    logged = {(event.step, name): event.value for name in events.Tags()["scalars"] for event in events.Scalars(name)}
    expected = {
        (row["step"], name): value
        for row in map(json.loads, (run / "metrics.jsonl").read_text().splitlines())
        for name, value in row.items()
        if name not in ("step", "seconds", "tokens")
    }
    assert {(step, "rewards/margins") for step in (1, 2, 3, 4)} <= expected.keys()
    shared = logged.keys() & expected.keys()
    assert shared == expected.keys()
    assert {key: logged[key] for key in shared} == pytest.approx({key: expected[key] for key in shared}, rel=1e-6)


@pytest.mark.slow
def test_the_saved_recipe_reproduces_the_run(tmp_path: Path, fairlead_command: Command) -> None:
    fairlead_command("train", write_recipe(tmp_path))
    first = tmp_path / "runs" / "sft"
    fairlead_command("train", first / "recipe.yaml", "run.name=again")
    again = first.with_name("again")
    ours, theirs = (run / "model" / "model.safetensors" for run in (first, again))
    assert ours.read_bytes() == theirs.read_bytes()
    old, new = (read_mapping(run / "recipe.yaml")[0] for run in (first, again))
    assert old | {"run": {**old["run"], "name": "again"}} == new


def test_an_unnamed_reward_is_called_score_and_duplicate_names_are_rejected() -> None:
    assert _parse_rewards(["runs/reward", "gold=module:function"]) == {
        "score": "runs/reward",
        "gold": "module:function",
    }
    with pytest.raises(typer.BadParameter, match="two rewards are called 'score'"):
        _parse_rewards(["runs/one", "runs/two"])


@pytest.mark.parametrize("arguments", ["train sft --dry-run", "train sft --dry-run --json", "prepare --list"])
def test_a_listing_succeeds_if_its_reader_leaves_after_the_first_write(fairlead_command, monkeypatch, arguments):
    written = []

    def write(text):
        if written:
            raise BrokenPipeError
        written.append(text)

    monkeypatch.setattr(sys.stdout, "write", write)
    fairlead_command(*arguments.split())
    assert written[0].count("\n") > 10
