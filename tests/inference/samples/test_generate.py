"""Tests of `fairlead generate`, `score` and `select`: their output files, selection and errors."""

from __future__ import annotations

import hashlib
import json
import os
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import DEMONSTRATIONS, PAIRS, PROMPTS, ROWS, SCRATCH, build_run_settings, write_jsonl_rows
from tests.inference.samples.commands import CommandResult, read_jsonl
from tests.ranks import run_in_forks, wait_for_forks

from fairlead.apps.cli import main
from fairlead.run.train import train

Command = Callable[..., CommandResult]


@pytest.fixture
def fairlead(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path) -> Command:
    """Return a function that runs the CLI in this process, in a temporary directory."""
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    monkeypatch.chdir(tmp_path)

    def call(*arguments: object) -> CommandResult:
        monkeypatch.setattr(sys, "argv", ["fairlead", *map(str, arguments)])
        capsys.readouterr()
        with pytest.raises(SystemExit) as exit_info:
            main()
        printed = capsys.readouterr()
        return CommandResult(int(exit_info.value.code or 0), printed.out, printed.err)

    return call


@pytest.fixture(scope="module")
def policy(tmp_path_factory: pytest.TempPathFactory) -> Path:
    overrides = build_run_settings(
        "sft", tmp_path_factory.mktemp("policy"), **{"model.scratch": SCRATCH, "train.num_samples": 0}
    )
    return train({"algorithm": "sft"}, overrides, data=ROWS["sft"]).path


@pytest.fixture(scope="module")
def reward(tmp_path_factory: pytest.TempPathFactory, policy: Path) -> Path:
    overrides = build_run_settings("reward", tmp_path_factory.mktemp("reward"), **{"model.path": str(policy)})
    return train({"algorithm": "reward"}, overrides, data=PAIRS).path


@pytest.fixture(scope="module")
def prompts(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return write_jsonl_rows(tmp_path_factory.mktemp("data") / "prompts.jsonl", PROMPTS)


def assert_succeeded(result: CommandResult) -> CommandResult:
    assert result.code == 0, result.stderr
    return result


def assert_failed(result: CommandResult, code: int, *fragments: str) -> None:
    assert result.code == code, result.stderr
    for fragment in fragments:
        assert fragment in result.stderr


# --- generate ------------------------------------------------------------------------------------------------------


def test_greedy_decoding_matches_transformers(policy: Path, prompts: Path, fairlead: Command) -> None:
    from transformers import AutoModelForCausalLM, AutoTokenizer

    assert_succeeded(fairlead("generate", policy, prompts, "top_k=1", "max_new_tokens=8", "--out", "greedy.jsonl"))
    model: Any = AutoModelForCausalLM.from_pretrained(policy / "model").eval()
    tokenizer = AutoTokenizer.from_pretrained(policy / "model")
    rows = read_jsonl(Path("greedy.jsonl"))
    assert [row["columns"] for row in rows] == [{"topic": row["topic"]} for row in PROMPTS]
    for row in rows:
        ids = tokenizer(f"Question: {row['prompt']}\n\nAnswer:", return_tensors="pt").input_ids
        with torch.no_grad():
            expected_ids = model.generate(ids, max_new_tokens=8, do_sample=False, pad_token_id=0)[0, ids.shape[1] :]
        assert row["response"] == tokenizer.decode(expected_ids, skip_special_tokens=True).strip()
        assert row["length"] == len(expected_ids)
        assert row["finished"] == (int(expected_ids[-1]) == tokenizer.eos_token_id)


@pytest.mark.slow
def test_samples_depend_on_the_seed_but_not_on_the_batch_size(policy: Path, prompts: Path, fairlead: Command) -> None:
    sampled: dict[str, list[Any]] = {}
    for name, arguments in (
        ("one", ["generation_batch_size=1"]),
        ("all", ["generation_batch_size=64"]),
        ("other", ["seed=1"]),
    ):
        out = f"{name}.jsonl"
        assert_succeeded(
            fairlead("generate", policy, prompts, *arguments, "max_new_tokens=8", "--samples", 3, "--out", out)
        )
        sampled[name] = read_jsonl(Path(out))
    assert sampled["one"] == sampled["all"] != sampled["other"]
    assert [row["sample"] for row in sampled["one"]] == [0, 1, 2] * len(PROMPTS)
    assert [row["prompt"] for row in sampled["one"][::3]] == [row["prompt"] for row in PROMPTS]
    assert sorted(path.name for path in Path().iterdir()) == ["all.jsonl", "one.jsonl", "other.jsonl"]


def test_a_model_folder_gives_the_same_samples_as_its_run(policy: Path, prompts: Path, fairlead: Command) -> None:
    assert_succeeded(fairlead("generate", policy, prompts, "max_new_tokens=6", "--out", "run.jsonl"))
    arguments = ["max_new_tokens=6", "data.max_length=48"]
    assert_succeeded(fairlead("generate", policy / "model", prompts, *arguments, "--out", "folder.jsonl"))
    assert read_jsonl(Path("run.jsonl")) == read_jsonl(Path("folder.jsonl"))


@pytest.mark.slow
def test_a_killed_command_resumes_from_its_chunks(
    policy: Path, prompts: Path, tmp_path: Path, fairlead: Command
) -> None:
    arguments = ["generate", policy, prompts, "generation_batch_size=1", "max_new_tokens=12", "--samples", "15"]
    assert_succeeded(fairlead(*arguments, "--out", "whole.jsonl"))
    killed = run_in_forks([lambda: fairlead(*arguments, "--out", "killed.jsonl")], tmp_path, wait=False)
    chunks, deadline = list[Path](), time.monotonic() + 120
    while len(chunks) < 2:
        assert time.monotonic() < deadline, "no chunks were written"
        chunks = sorted(tmp_path.glob(".killed.jsonl.*/000/chunk-*.json"))
        time.sleep(0.002)
    os.kill(killed[0], signal.SIGKILL)
    assert wait_for_forks(killed, tmp_path) == [-signal.SIGKILL]
    assert not Path("killed.jsonl").exists()
    times = {path: path.stat().st_mtime_ns for path in chunks}
    rows = chunks[0].read_bytes().partition(b"\n")[2].replace(b'"text": "', b'"text": "kept ', 1)
    chunks[0].write_bytes(hashlib.sha256(rows).hexdigest().encode() + b"\n" + rows)  # Update the checksum.
    assert_succeeded(fairlead(*arguments, "--out", "killed.jsonl"))
    resumed, expected = read_jsonl(Path("killed.jsonl")), read_jsonl(Path("whole.jsonl"))
    assert resumed[0]["response"] == f"kept {expected[0]['response']}"  # The chunk was loaded, not sampled again.
    assert [row for row in resumed if not row["response"].startswith("kept ")] == expected[1:]
    assert len(times) >= 2 and not list(tmp_path.glob(".killed.jsonl.*"))


@pytest.mark.slow
def test_best_of_n_matches_generating_and_scoring_separately(
    policy: Path, reward: Path, prompts: Path, fairlead: Command
) -> None:
    arguments = ["generate", policy, prompts, "max_new_tokens=8"]
    summary = json.loads(
        assert_succeeded(
            fairlead(*arguments, "--best-of", 5, "--reward", reward, "--out", "best.jsonl", "--json")
        ).stdout
    )
    assert_succeeded(fairlead(*arguments, "--samples", 5, "--out", "samples.jsonl"))
    assert_succeeded(fairlead("score", reward, "samples.jsonl", "discard=[]", "--out", "scored.jsonl"))
    scored = read_jsonl(Path("scored.jsonl"))
    groups = [scored[start : start + 5] for start in range(0, len(scored), 5)]
    expected = [max(group, key=lambda row: row["score"]) for group in groups]
    means = [sum(row["score"] for row in group) / 5 for group in groups]
    for row, best, mean in zip(read_jsonl(Path("best.jsonl")), expected, means, strict=True):
        assert {key: row[key] for key in best if key != "score"} == {k: v for k, v in best.items() if k != "score"}
        assert row["score"] == pytest.approx(best["score"], abs=1e-5)
        assert row["mean_score"] == pytest.approx(mean, abs=1e-5)
    assert summary["scores"]["all"] == pytest.approx(sum(means) / len(means), abs=1e-5)
    assert summary["scores"]["best"] == pytest.approx(sum(row["score"] for row in expected) / len(expected), abs=1e-5)


@pytest.mark.slow
def test_each_round_samples_its_own_subset_of_the_prompts(policy: Path, prompts: Path, fairlead: Command) -> None:
    seen: list[str] = []
    for number in range(2):
        arguments = ["rollout_size=4", f"round={number}", "max_new_tokens=4"]
        assert_succeeded(fairlead("generate", policy, prompts, *arguments, "--out", f"{number}.jsonl"))
        seen += [row["prompt"] for row in read_jsonl(Path(f"{number}.jsonl"))]
    assert sorted(seen) == sorted(row["prompt"] for row in PROMPTS)
    result = assert_succeeded(
        fairlead("generate", policy, prompts, "rollout_size=100", "max_new_tokens=4", "--out", "more.jsonl")
    )
    assert "rollout_size=100 exceeds the 8 prompts, so each round uses all of them" in result.stderr
    assert len(read_jsonl(Path("more.jsonl"))) == 8


@pytest.mark.parametrize(
    ("arguments", "code", "fragments"),
    [
        (["--samples", "0"], 2, ["num_samples", "greater than or equal to 1", "got 0"]),
        (["--best-of", "4"], 2, ["best_of and reward must be set together"]),
        (
            ["--best-of", "4", "--reward", "rule:length", "--samples", "2"],
            2,
            ["best_of=4 writes one response"],
        ),
        (["temprature=1"], 2, ["temprature is not a setting of generate", "did you mean 'temperature'?"]),
        (["train.steps=2"], 2, ["train.steps is not a setting of generate"]),
        (["max_new_tokens=48"], 2, ["leaves no room for a prompt"]),
        (["max_new_tokens=60", "data.max_length=100"], 2, ["exceed the model's 64 positions", "hint: "]),
        (["engine=vlm"], 2, ["engine"]),
    ],
)
def test_invalid_generate_settings_are_reported(
    arguments: list[str], code: int, fragments: list[str], policy: Path, prompts: Path, fairlead: Command
) -> None:
    assert_failed(fairlead("generate", policy, prompts, *arguments, "--out", "out.jsonl"), code, *fragments)
    assert list(Path().iterdir()) == []


def test_a_length_limit_above_the_context_does_not_matter_if_the_prompts_fit(policy, prompts, fairlead):
    result = fairlead("generate", policy / "model", prompts, "max_new_tokens=4", "--out", "out.jsonl")
    assert result.code == 0 and len(read_jsonl(Path("out.jsonl"))) == len(PROMPTS)


def test_invalid_outputs_reward_models_and_missing_prompts_are_rejected(
    policy: Path, reward: Path, prompts: Path, fairlead: Command
) -> None:
    Path("out.jsonl").write_text("mine")
    assert_failed(fairlead("generate", policy, prompts, "--out", "out.jsonl"), 2, "out.jsonl already exists", "hint: ")
    assert_failed(fairlead("generate", policy, prompts, "--out", "out.csv"), 2, "out.csv does not end in .jsonl")
    assert_failed(fairlead("generate", reward, prompts, "--out", "new.jsonl"), 4, "is a reward model", "hint: ")
    assert_failed(
        fairlead("generate", policy, "nowhere.jsonl", "--out", "new.jsonl"), 3, "nowhere.jsonl does not exist"
    )
    assert Path("out.jsonl").read_text() == "mine"


# --- score ---------------------------------------------------------------------------------------------------------

SAMPLES = [
    {"prompt": prompt, "response": response, "sample": number, "finished": True, "length": 3, "columns": {"word": word}}
    for prompt, word, responses in (
        ("why?", "fuse", ["the fuse # is loose", "fuse", ""]),
        ("how?", "belt", ["a belt\n\nHuman: and then?", "so", "so so so so so so"]),
    )
    for number, response in enumerate(responses)
]
HOOKS = """
def named(outputs, word, **_):
    return [float(each in output) for each, output in zip(word, outputs)]
def texts(samples, prompts, outputs, **_):
    assert all(sample == f"{prompt} {output}" for sample, prompt, output in zip(samples, prompts, outputs)), samples
    return [float(len(prompt)) for prompt in prompts]
def nan(outputs, **_):
    return [float("nan") if output == "so" else 1.0 for output in outputs]
def constant(outputs, **_):
    return [2.0] * len(outputs)
def shout(text):
    return text.upper()
def broken(text):
    return text.missing if text == "fuse" else text
"""


def test_any_reward_scores_the_undiscarded_samples_and_all_rows_are_written(fairlead: Command) -> None:
    write_jsonl_rows(Path("samples.jsonl"), SAMPLES)
    Path("my_hooks.py").write_text(HOOKS)
    arguments = ["clean=[first_turn]", "discard=[empty,hashes,repeats]", "--out", "scored.jsonl"]
    result = assert_succeeded(fairlead("score", "my_hooks:named", "samples.jsonl", *arguments))
    rows = read_jsonl(Path("scored.jsonl"))
    assert [row["score"] for row in rows] == [None, 1.0, None, 1.0, 0.0, None]
    assert [row.get("discarded") for row in rows] == ["hashes", None, "empty", None, None, "repeats"]
    assert [row["response"] for row in rows] == [
        *(row["response"] for row in SAMPLES[:3]), "a belt", *(row["response"] for row in SAMPLES[4:]),
    ]  # fmt: skip
    assert "noted 1: discarded: hashes" in result.stdout
    result = assert_succeeded(fairlead("score", "rule:length", "samples.jsonl"))
    assert [row["score"] for row in result.rows][:3] == [len("the fuse # is loose"), len("fuse"), None]


def test_a_function_receives_prompts_rendered_with_the_model_template(policy: Path, fairlead: Command) -> None:
    write_jsonl_rows(Path("samples.jsonl"), SAMPLES[:2])
    Path("my_hooks.py").write_text(HOOKS)
    result = assert_succeeded(fairlead("score", "my_hooks:texts", "samples.jsonl", f"model.tokenizer={policy}"))
    assert [row["score"] for row in result.rows] == [float(len("Question: why?\n\nAnswer:"))] * 2


@pytest.mark.sample("my_hooks:nan-arguments0-fragments0")
@pytest.mark.parametrize(
    ("reward", "arguments", "fragments"),
    [
        ("my_hooks:nan", [], ["the reward my_hooks:nan returned nan for the sample 'so'"]),
        ("rule:length", ["clean=[my_hooks:broken]"], ["my_hooks:broken raised AttributeError", "sample 1", "'fuse'"]),
        (
            "rule:length",
            ["discard=[{too_short: {words: 9}}]"],
            ["all responses to 100%", "too_short': '100%'"],
        ),
        ("rule:length", ["discard=[{contains: {part: s}}, empty]", "max_empty=0.4"], ["all responses to 50%"]),
    ],
)
def test_a_failing_reward_or_rule_is_reported_and_writes_no_file(
    reward: str, arguments: list[str], fragments: list[str], fairlead: Command
) -> None:
    write_jsonl_rows(Path("samples.jsonl"), SAMPLES)
    Path("my_hooks.py").write_text(HOOKS)
    result = fairlead("score", reward, "samples.jsonl", *arguments, "--out", "scored.jsonl")
    assert_failed(result, 5, *fragments)
    assert not Path("scored.jsonl").exists()


def test_a_constant_reward_is_reported_and_select_rejects_its_scores(fairlead: Command) -> None:
    many = [{**row, "response": f"{row['response']} so"} for row in SAMPLES] * 2
    write_jsonl_rows(Path("samples.jsonl"), many)
    Path("my_hooks.py").write_text(HOOKS)
    result = assert_succeeded(fairlead("score", "my_hooks:constant", "samples.jsonl", "--out", "scored.jsonl"))
    assert "noted 4: prompts whose responses all score alike" in result.stdout
    assert_failed(fairlead("select", "scored.jsonl", "--out", "selected.jsonl"), 3, "all 12 scores are 2", "hint: ")
    assert not Path("selected.jsonl").exists()


# --- select --------------------------------------------------------------------------------------------------------


def _make_scored_rows(scores: list[list[float | None]]) -> list[dict[str, Any]]:
    return [
        {"prompt": f"p{i}", "response": f"r{i}{k}", "sample": k, "finished": True, "length": 2, "score": score}
        | ({} if score is not None else {"discarded": "hashes"})
        for i, row in enumerate(scores)
        for k, score in enumerate(row)
    ]


@pytest.mark.sample("arguments4-kept4")
@pytest.mark.parametrize(
    ("arguments", "kept"),
    [
        ([], ["r01", "r10"]),
        (["keep=2"], ["r00", "r01", "r10", "r12"]),
        (["collect=top", "share=0.5"], ["r10", "r11", "r12"]),
        (["collect=top"], ["r10", "r12"]),
        (["discard=[{contains: {part: '10'}}]"], ["r01", "r12"]),
    ],
)
def test_select_keeps_the_best_responses_per_prompt_or_overall(
    arguments: list[str], kept: list[str], fairlead: Command
) -> None:
    rows = _make_scored_rows([[0.1, 0.9, None], [3.0, 1.5, 2.0]])
    write_jsonl_rows(Path("scored.jsonl"), rows)
    assert_succeeded(fairlead("select", "scored.jsonl", *arguments, "--out", "selected.jsonl"))
    selected = read_jsonl(Path("selected.jsonl"))
    assert [row["response"] for row in selected] == kept
    assert all(row in rows for row in selected)
    discarded = read_jsonl(Path("selected.discarded.jsonl"))
    assert [row["discarded"] for row in discarded] == ["hashes", *(["contains"] if "discard" in str(arguments) else [])]


def test_selected_rows_can_be_trained_on_as_demonstrations(fairlead: Command, tmp_path: Path) -> None:
    write_jsonl_rows(Path("scored.jsonl"), _make_scored_rows([[0.1, 0.9], [3.0, 1.5], [None, None]]))
    assert_succeeded(fairlead("select", "scored.jsonl", "--out", "selected.jsonl"))
    overrides = build_run_settings(
        "sft", tmp_path, **{"model.scratch": SCRATCH, "data.path": "selected.jsonl", "train.steps": 1}
    )
    path = train({"algorithm": "sft"}, overrides | {"data.eval_fraction": 0, "train.num_samples": 0}).path
    counts = json.loads((path / "manifest.json").read_text())["data"]["train"]
    assert (counts["read"], counts["kept"]) == (2, 2)


@pytest.mark.sample("arguments2-2-fragments2")
@pytest.mark.parametrize(
    ("arguments", "code", "fragments"),
    [
        (
            ["max_empty=0.2"],
            5,
            ["all responses to 33% of the round's prompts were", "hashes': '33%'"],
        ),
        (["clean=[strip]"], 2, ["clean cannot change responses", "hint: pass it to `fairlead score`"]),
        (["keep=0"], 2, ["keep", "got 0"]),
        (["share=0.5"], 2, ["share requires collect=top"]),
        (["kep=2"], 2, ["kep is not a setting of select", "did you mean 'keep'?"]),
    ],
)
def test_invalid_select_settings_and_inputs_are_reported(
    arguments: list[str], code: int, fragments: list[str], fairlead: Command
) -> None:
    write_jsonl_rows(Path("scored.jsonl"), _make_scored_rows([[0.1, 0.9], [3.0, 1.5], [None, None]]))
    assert_failed(fairlead("select", "scored.jsonl", *arguments, "--out", "selected.jsonl"), code, *fragments)
    write_jsonl_rows(Path("samples.jsonl"), SAMPLES)
    assert_failed(fairlead("select", "samples.jsonl", "--out", "selected.jsonl"), 3, "row 1 has no score")
    write_jsonl_rows(Path("rows.jsonl"), DEMONSTRATIONS)
    assert_failed(
        fairlead("select", "rows.jsonl", "--out", "selected.jsonl"), 3, "rows.jsonl:1: a sample needs the fields"
    )
    assert not Path("selected.jsonl").exists()


# --- comparison with a training run --------------------------------------------------------------------------------


@pytest.mark.slow
def test_separate_commands_write_the_same_files_as_a_raft_round(
    policy: Path, reward: Path, prompts: Path, tmp_path: Path, fairlead: Command
) -> None:
    raft_settings = {
        "num_samples": 4,
        "rollout_size": 6,
        "max_new_tokens": 12,
        "temperature": 0.85,
        "clean": ["strip"],
        "discard": [{"contains": {"part": "b"}}],
    }
    inputs = {"model.path": str(policy), "data.path": str(prompts), "data.eval_fraction": 0, "raft.reward": str(reward)}
    overrides = build_run_settings(
        "raft", tmp_path, **inputs, **{f"raft.{name}": value for name, value in raft_settings.items()}
    )
    rounds = train({"algorithm": "raft"}, overrides).path / "rounds"
    arguments = [f"{name}={json.dumps(value)}" for name, value in raft_settings.items()]
    assert_succeeded(fairlead("generate", policy, prompts, *arguments[:4], "--out", "samples.jsonl"))
    assert_succeeded(fairlead("score", reward, "samples.jsonl", *arguments[4:], "--out", "scored.jsonl"))
    assert_succeeded(fairlead("select", "scored.jsonl", "--out", "selected.jsonl"))
    for name in ("samples", "scored", "selected"):
        assert Path(f"{name}.jsonl").read_bytes() == (rounds / "000" / f"{name}.jsonl").read_bytes(), name
    prompt_rows = read_jsonl(rounds / "000" / "prompts.jsonl")
    assert [row["prompt"] for row in prompt_rows] == [row["prompt"] for row in read_jsonl(Path("samples.jsonl"))[::4]]
