"""How functions are called: TRL's and verl's conventions, awaitables, time limits, columns and unscored responses."""

import asyncio
import json
import math
import re
import subprocess
import threading
import time
from pathlib import Path

import numpy as np
import pytest
import torch
from tests.rollout.rewards import peer_functions
from tests.tiny import build_tiny_base, build_tiny_tokenizer

import fairlead
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, DataError, TrainingError
from fairlead.rollout.filters import repeats, too_long, too_short
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.rules import length, repetition
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.rollout.rows import build_sample_rows
from fairlead.types import Prompt, Ranks, Rollout, Scores

PEER_PYTHON = Path(__file__).parents[3] / "benchmarks" / "peers" / ".venv" / "bin" / "python"
TRL_SCORES = [[54.25, 10.75], [51.25, 7.75]]
"""The scores that TRL 1.20 computes from `peer_functions`, for texts and for conversations."""
SCRATCH = {"architecture": "llama", "hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 300}
QUICK = {"model.scratch": SCRATCH, "model.path": None, "grpo.max_new_tokens": 4, "data.max_length": 64}
QUICK |= {"data.eval_fraction": 0, "train.num_samples": 0, "tracking.console": False, "train.batch_size": 4}


@pytest.fixture(autouse=True)
def _work_in_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


def score(reward, *responses, **columns):
    rows = [
        {"prompt": "?", "response": text, "sample": index, "finished": True, "columns": columns}
        for index, text in enumerate(responses or ("7", "8"))
    ]
    return [row["score"] for row in fairlead.score(reward, rows)]


def build_rollouts(rows, texts):
    renderer = Renderer(build_tiny_tokenizer(), template="plain", max_length=64)
    rollouts = []
    for row, text in zip(rows, texts, strict=True):
        ids = (*renderer.tokenizer.encode(text, add_special_tokens=False), renderer.tokenizer.eos_token_id)
        conversation = row["prompt"] if isinstance(row["prompt"], str) else tuple(row["prompt"])
        prompt = Prompt(conversation, {name: value for name, value in row.items() if name != "prompt"})
        rollouts.append(Rollout(prompt, (), ids, (), True, text.strip()))
    return rollouts, renderer


@pytest.mark.parametrize("is_conversation", [False, True])
def test_trl_functions_get_the_same_scores_as_in_trl_except_for_none(is_conversation):
    rollouts, renderer = build_rollouts(peer_functions.build_rows(is_conversation), peer_functions.COMPLETIONS)
    pairs = zip(peer_functions.FUNCTIONS, peer_functions.WEIGHTS, strict=True)
    sources = [{"function": function, "weight": weight} for function, weight in pairs]
    scores = open_reward(sources, renderer, device=torch.device("cpu"))(rollouts)

    # `only_sums` gives the second response None. TRL adds 0 for that, and Fairlead the function's mean, which is 1.
    first, second = TRL_SCORES[is_conversation]
    assert list(scores.values) == [first, second + peer_functions.WEIGHTS[1]]


@pytest.mark.slow
@pytest.mark.skipif(not PEER_PYTHON.exists(), reason="make peers installs TRL")
def test_the_expected_scores_are_those_of_the_installed_trl(tmp_path):
    base = build_tiny_base()
    base.model.save_pretrained("model")
    base.tokenizer.save_pretrained("model")
    printed = subprocess.run([PEER_PYTHON, peer_functions.__file__, "model", "out"], capture_output=True, text=True)
    assert printed.returncode == 0, printed.stderr
    assert json.loads(printed.stdout.splitlines()[-1]) == TRL_SCORES


def test_a_samples_file_keeps_the_whitespace_that_a_format_reward_reads():
    rollouts, renderer = build_rollouts(peer_functions.ROWS, peer_functions.COMPLETIONS)
    rows = build_sample_rows(rollouts, 1, renderer)
    assert [(row["response"], row.get("unstripped")) for row in rows] == [(" <a>7</a>", " <a>7</a>\n"), ("So", None)]
    assert [row["score"] for row in fairlead.score(peer_functions.ends_line, rows)] == [1, 0]
    assert score(lambda solution_str: len(solution_str), " 7\n") == [3]
    assert score(lambda outputs: list(map(len, outputs)), " 7\n") == [1]


def test_all_awaitables_run_on_one_event_loop():
    loops = set()

    async def measure(text):
        loops.add(asyncio.get_running_loop())
        return len(text)

    async def native(outputs):
        return [await measure(text) for text in outputs]

    async def verl(solution_str):
        return {"score": await measure(solution_str)}

    for function in (native, verl, lambda completions, **_: native(completions), lambda outputs: native(outputs)):
        assert score(function, "a", "bb") == [1, 2]
    assert len(loops) == 1


@pytest.mark.sample("0")
@pytest.mark.parametrize("workers", [0, 1])
def test_arguments_reach_every_convention(workers):
    Path("mine.py").write_text(
        "def own(outputs, bonus=1): return [bonus] * len(outputs)\n"
        "def trl(completions, **kwargs): return [kwargs['bonus']] * len(completions)\n"
        "def verl(solution_str, bonus, **kwargs): return bonus if kwargs['ground_truth'] == '7' else 0\n"
    )
    for name in ("own", "trl", "verl"):
        source = {"function": f"{Path('mine.py').resolve()}:{name}", "arguments": {"bonus": 3}, "workers": workers}
        assert score(source, answer="7") == [3, 3]


def compare_with_truth(data_source, solution_str, ground_truth, extra_info=None):
    return float(solution_str == ground_truth)


@pytest.mark.parametrize("columns", [{"ground_truth": "7"}, {"reward_model": {"ground_truth": "7"}}, {"answer": "7"}])
def test_a_verl_function_finds_its_ground_truth(columns):
    assert score(compare_with_truth, **columns) == [1, 0]


def test_a_missing_column_is_refused_and_can_be_mapped():
    with pytest.raises(DataError, match=r"sample 1: the reward compare_with_truth requires ground_truth"):
        score(compare_with_truth, solution="7")
    assert score({"function": compare_with_truth, "columns": {"ground_truth": "solution"}}, solution="7") == [1, 0]
    assert score({"function": compare_with_truth, "arguments": {"ground_truth": None}}) == [0, 0]
    with pytest.raises(ConfigError, match="only_sums needs the column 'task'"):
        score(peer_functions.only_sums, answer="7")


@pytest.mark.parametrize("convert", [torch.tensor, np.array, list, lambda rows: list(map(torch.tensor, rows))])
def test_scores_may_have_one_column(convert):
    assert score(lambda outputs: convert([[2.0], [3.0]]), "one two", "three") == [2, 3]


def sleep_stubbornly(solution_str):
    try:
        time.sleep(float(solution_str))
    except Exception:
        time.sleep(60)
    return 1.0


async def sleep_asynchronously(solution_str):
    await asyncio.sleep(float(solution_str))
    return 1.0


def backtrack(solution_str):
    return float(not re.fullmatch("(a+)+b", "a" * int(solution_str)))


@pytest.mark.parametrize("function", [sleep_stubbornly, sleep_asynchronously, backtrack])
def test_a_response_that_exceeds_the_time_limit_gets_its_score(function):
    assert score({"function": function, "timeout": 0.3, "timeout_score": -1}, "0", "60", "0") == [1, -1, 1]


def test_the_time_limit_works_outside_the_main_thread_and_stops_the_run_by_default():
    source, scores = {"function": sleep_stubbornly, "timeout": 0.3}, []
    thread = threading.Thread(target=lambda: scores.extend(score(source | {"timeout_score": 0}, "0", "60")))
    thread.start()
    thread.join()
    assert scores == [1, 0]
    with pytest.raises(TrainingError, match=r"exceeded its timeout of 0.3 seconds \(on 1 samples, starting with '60'"):
        score(source, "0", "60")


def test_an_unscored_response_gets_the_mean_of_all_ranks():
    class SecondRank(Ranks):
        def gather(self, value):
            return [False, value] if isinstance(value, bool) else [[[0, 2.0], [0, 4.0]], value]

    rollouts, _ = build_rollouts(peer_functions.ROWS, ["a", "b"])
    filled = fill_missing(Scores((0.0, math.nan), missing=(0, 1)), rollouts, SecondRank()).values
    assert filled[0] == 3.0 and math.isnan(filled[1])


def test_unreadable_answers_are_listed_with_their_lines_before_the_first_step():
    cells = ["5", "", "5", "3,5", "5", "5"]
    Path("sums.csv").write_text("prompt;answer\n" + "".join(f"Sum {i}?;{cell}\n" for i, cell in enumerate(cells)))
    with pytest.raises(DataError, match=r"2 of 6 answers: sums.csv:3: .* sums.csv:5: .* '3,5'"):
        fairlead.train("grpo", QUICK | {"train.steps": 1}, data="sums.csv")
    assert not Path("runs/grpo/metrics.jsonl").exists()
    skipping = {"train.steps": 1, "grpo.reward": {"rule": "numeric_answer", "skip_unreadable": True}}
    fairlead.train("grpo", QUICK | skipping | {"grpo.rollout_size": 6}, data="sums.csv")
    assert '"discarded": "no score"' in next(Path("runs/grpo/rounds").rglob("scored.jsonl")).read_text()


def read_alarms():
    return [json.loads(line) for line in Path("runs/grpo/alarms.jsonl").read_text().splitlines()]


def test_a_constant_part_of_a_reward_raises_one_alarm():
    rewards = ["rule:length", {"function": lambda completions: [None] * len(completions), "name": "format"}]
    rows = [{"prompt": f"Sum {number}?"} for number in range(8)]
    fairlead.train("grpo", QUICK | {"train.steps": 2, "grpo.rollout_size": 4}, data=rows, reward=rewards)
    (alarm,) = (alarm for alarm in read_alarms() if alarm["alarm"] == "component_constant")
    assert alarm["message"].startswith("the reward format is always 0, so it teaches nothing")


def test_truncated_responses_are_blamed_on_the_length_limit():
    rows = [{"prompt": f"Sum {number}?", "answer": "123456"} for number in range(8)]
    settings = QUICK | {"train.steps": 8, "grpo.rollout_size": 4, "grpo.min_new_tokens": 4}
    verdict = json.loads((fairlead.train("grpo", settings, data=rows).path / "summary.json").read_text())["verdict"]
    assert "100% of the responses were cut off at grpo.max_new_tokens=4" in verdict["cause"]
    assert "'grpo.max_new_tokens': 16, 'data.max_length': 76" in verdict["next"]
    assert ["grpo.max_new_tokens=16", "data.max_length=76"] in [alarm["fix"] for alarm in read_alarms()]
    with pytest.raises(TrainingError, match=r"no response to train on: 100% .* grpo.max_new_tokens=4"):
        fairlead.train("grpo", settings | {"grpo.drop_responses": ["truncated"], "run.name": "dropped"}, data=rows)


PROSE = {
    "Chinese": "计算机科学是研究计算机的学科。",
    "Japanese": "今日は天気が良かったので、公園へ散歩に行きました。楽しかったです。",
    "Thai": "วันนี้อากาศดีมากฉันจึงออกไปเดินเล่นที่สวนสาธารณะกับเพื่อน",
    "Khmer": "ថ្ងៃនេះអាកាសធាតុល្អណាស់ខ្ញុំទៅដើរលេងនៅសួនច្បារ",
}


@pytest.mark.parametrize("text", PROSE.values(), ids=PROSE)
def test_words_are_counted_in_languages_without_spaces(text):
    assert 8 <= length(text, unit="words") <= len(text)
    assert not too_short(text, words=5) and too_long(text, words=5)
    assert repetition(text) == 0 and not repeats(text)
    assert repetition(text[:7] * 12) < -0.7 and repeats(text[:7] * 12)
