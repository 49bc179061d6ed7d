"""Generic recipes on a tiny model: automatic settings, KL steering, the verdict, and input that cannot be learned."""

import json
import random
import shlex
import zlib
from collections import Counter
from pathlib import Path

import pytest
from scipy import stats
from tests.end_to_end.rows import ONLINE, write_jsonl_rows
from tests.end_to_end.runs import read_metrics, read_outputs
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step
from tests.tiny import build_tiny_base, build_tiny_tokenizer

import fairlead
from fairlead.algorithms import REGISTRY, find
from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.errors import Terminated
from fairlead.results.diagnostics.outcome import Result
from fairlead.results.report import build_report
from fairlead.results.report.ending import format_run_summary
from fairlead.run.afterwards.fork import fork
from fairlead.run.preview.planner import Planner
from fairlead.run.settings.resolve import resolve

PAIRS = [{"prompt": f"why {n}?", "chosen": " the fuse is loose", "rejected": f" {n * 7919}"} for n in range(120)]
QUICK_SEPARATION = {"dpo.beta": 1.0, "optim.schedule": "constant", "train.log_every": 1}


def letters(outputs, **_):
    return [float(sum(character.isascii() and character.isalpha() for character in text)) for text in outputs]


def noise(samples, **_):
    return [zlib.crc32(text.encode()) / 2**32 for text in samples]


def random_pairs(seed):
    rng = random.Random(seed)
    return [row | {side: f" {rng.randrange(10**6)}" for side in ("chosen", "rejected")} for row in PAIRS]


@pytest.fixture
def train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    model = build_tiny_base(num_layers=1).model
    model.model.norm.weight.data *= 4  # LoRA cannot change the norm or the head, whose logits would be nearly flat.
    model.save_pretrained("model")
    build_tiny_tokenizer().save_pretrained("model")

    def train(algorithm, settings=(), *, name="run", data=PAIRS, reward=letters):
        common = {"data.max_length": 32, "run.name": name, "train.num_samples": 0, "tracking.console": False}
        if algorithm in ONLINE:
            common[f"{algorithm}.max_new_tokens"] = 4
        if algorithm == "distill":  # The teacher is a model that has learned the chosen responses.
            common |= {"distill.teacher": str(train("sft", name="teacher").path), "distill.max_new_tokens": 4}
        inputs = {"model": "model", "data": data, "reward": reward if algorithm in ONLINE else None}
        return fairlead.train(algorithm.replace("_", "-"), common | dict(settings), **inputs)

    return train


def read_series(result, name):
    return [row[name] for row in read_metrics(result.path) if name in row]


def read_alarms(result):
    path = result.path / "alarms.jsonl"
    return [json.loads(line)["alarm"] for line in path.read_text().splitlines()] if path.exists() else []


@pytest.mark.sample("dpo", "ppo")
@pytest.mark.parametrize("algorithm", sorted(set(REGISTRY) - {"rft", "pretrain", "online_dpo"}))
def test_the_defaults_improve_the_model(train, algorithm):
    result = train(algorithm)
    verdict = result.summary["verdict"]
    # GRPO finds the maximum of `letters`, which repeats the longest token. It must then keep an earlier, better model.
    kept = verdict.get("overoptimised", verdict) if algorithm == "grpo" else verdict
    assert (kept["result"], verdict["change"]["n"]) == (Result.IMPROVED, 24)
    assert "not_moving" not in read_alarms(result)
    logged = {"sft": "loss", "reward": "rewards/accuracies", "dpo": "rewards/accuracies", "ppo": "score"}
    if algorithm in logged:
        assert verdict["after"] == pytest.approx(read_series(result, f"eval/{logged[algorithm]}")[-1], rel=1e-5)


@pytest.mark.slow
def test_the_defaults_of_online_dpo_improve_the_model_over_several_seeds(train):
    """The gain of a single run on 24 prompts is often within its noise."""
    verdicts = [train("online_dpo", {"seed": seed}, name=f"seed-{seed}").summary["verdict"] for seed in range(8)]
    gains = [verdict["change"]["mean"] for verdict in verdicts]
    assert stats.ttest_1samp(gains, 0).confidence_interval().low > 0, gains


def test_a_run_prints_and_stores_what_the_dry_run_shows(train, capsys):
    data = str(write_jsonl_rows(Path("pairs.jsonl"), PAIRS[:50]))
    preview = Planner().plan("sft", {"model.path": "model", "data.path": data}).recipe
    result = train("sft", data=data)
    stored = resolve(result.path / "recipe.yaml").recipe
    assert stored.auto == preview.auto and stored.train.steps == result.summary["steps"] == 30
    assert f"optim.learning_rate={stored.optim.learning_rate} train.batch_size=4" in capsys.readouterr().err
    assert "verdict: improved (loss " in format_run_summary(result.path)
    page = build_report([result.path], Path("report.html")).read_text()
    assert "Improved" in page and "The held-out loss went from " in page


@pytest.mark.parametrize("name", REGISTRY)
def test_the_dry_run_reads_the_records_that_the_algorithm_reads(name):
    resolved = resolve({"algorithm": name})
    assert get_tuning(resolved.recipe.settings).record(resolved.recipe.settings) is find(name).record(
        resolved.recipe.settings
    )


@pytest.mark.slow
@pytest.mark.parametrize("budget", [0.1, 0.5])
def test_the_kl_to_a_reference_model_ends_near_the_budget(train, budget):
    result = train("rloo", {"optim.kl_budget": budget, "rloo.eval_samples": 32})
    assert read_series(result, "eval/kl")[-1] == pytest.approx(budget, rel=0.5)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", sorted(set(ONLINE) - {"rft"}))
def test_the_scale_and_offset_of_the_reward_do_not_matter(train, algorithm):
    plain = train(algorithm, {"train.steps": 6}, name="plain")
    large = train(
        algorithm, {"train.steps": 6}, reward=lambda outputs, **_: [1000 * x + 5000 for x in letters(outputs)]
    )
    for name in ("learning_rate", "steering/kl"):
        assert read_series(large, name) == pytest.approx(read_series(plain, name), rel=1e-2)


@pytest.mark.sample("ppo")
@pytest.mark.parametrize("algorithm", ["ppo", "raft", "dpo"])
def test_a_steered_run_resumes_bit_for_bit(train, algorithm):
    settings = {"train.steps": 8, "optim.kl_budget": 0.3}
    whole = train(algorithm, settings, name="whole")
    for step in (0, 1, 5):
        with stop_after_step(step), pytest.raises(Terminated):
            train(algorithm, settings)
    resumed = train(algorithm, settings)
    assert read_outputs(resumed.path) == read_outputs(whole.path)
    assert resumed.summary["verdict"]["change"] == whole.summary["verdict"]["change"]


@pytest.mark.slow
@pytest.mark.parametrize(("algorithm", "shard"), [("grpo", "none"), ("grpo", "full"), ("dpo", "none")])
def test_steering_and_the_verdict_do_not_depend_on_the_number_of_processes(train, tmp_path, algorithm, shard):
    settings = {"train.steps": 5, "optim.kl_budget": 0.05, "model.dtype": "float64", "train.micro_batch_tokens": 96}
    (one,) = launch_ranks(1, tmp_path / "fork", lambda: train(algorithm, settings, name="one").summary)
    two, _ = launch_ranks(2, tmp_path / "forks", lambda: train(algorithm, settings | {"train.shard": shard}).summary)
    assert two["verdict"]["change"] == pytest.approx(one["verdict"]["change"])
    for name in ("learning_rate", "steering/kl"):
        assert two["metrics"][name]["mean"] == pytest.approx(one["metrics"][name]["mean"], rel=1e-5)


@pytest.mark.slow
def test_safeguarded_dpo_keeps_the_chosen_responses_likely_once_its_pairs_are_separated(train):
    result = train("dpo", QUICK_SEPARATION)
    losses, chosen = read_series(result, "loss/sigmoid"), read_series(result, "rewards/chosen")
    separated = next(index for index, loss in enumerate(losses) if loss < 0.01)
    assert result.summary["verdict"]["after"] == 1 and min(chosen[separated + 1 :]) >= chosen[separated] > 0


@pytest.mark.slow
def test_steered_dpo_slows_down_once_its_pairs_are_separated(train):
    result = train("dpo", QUICK_SEPARATION | {"train.safeguards": False, "optim.kl_budget": "auto"})
    rates = read_series(result, "learning_rate")
    assert result.summary["verdict"]["after"] == 1 and rates[len(rates) // 2] < max(rates) / 10


@pytest.mark.slow
def test_a_long_run_on_a_verifiable_reward_is_learned_to_the_end(train):
    result = train("grpo", {"train.steps": 120}, reward=lambda outputs, **_: [x >= 10 for x in letters(outputs)])
    rates = read_series(result, "learning_rate")
    assert len(rates) == 120 and min(rates) >= rates[0] / 4
    assert result.summary["verdict"]["after"] > 0.95


@pytest.mark.slow
def test_a_fork_with_an_explicit_rate_is_not_steered_and_another_reward_is_not_compared(train):
    data = write_jsonl_rows(Path("pairs.jsonl"), PAIRS)
    parent = train("grpo", {"train.steps": 3}, data=data, reward="tests.end_to_end.rows:brevity")
    changes = ["optim.learning_rate=1e-4", "train.steps=6", "grpo.reward=tests.end_to_end.test_first_run:letters"]
    child = fork(parent.path, ["at=3", *changes])
    assert read_series(child, "learning_rate")[3:] == [1e-4] * 3
    assert child.summary["verdict"]["result"] == Result.TOO_LITTLE


@pytest.mark.slow
def test_a_policy_that_does_not_move_is_traced_to_a_constant_reward(train):
    inputs = {"data": write_jsonl_rows(Path("pairs.jsonl"), PAIRS), "reward": lambda outputs, **_: [0.0] * len(outputs)}
    result = train("grpo", {"train.steps": 4}, **inputs)
    first = json.loads((result.path / "alarms.jsonl").read_text().splitlines()[0])
    assert (first["alarm"], first["cause"]) == ("not_moving", "reward_constant")


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["sft", "dpo", "grpo"])
def test_a_policy_that_does_not_move_is_reported_and_the_suggested_command_works(train, algorithm):
    inputs = {"data": write_jsonl_rows(Path("pairs.jsonl"), PAIRS), "reward": "tests.end_to_end.test_first_run:letters"}
    result = train(algorithm, {"optim.learning_rate": 1e-7, "train.steps": 16}, **inputs)
    verdict = result.summary["verdict"]
    assert "not_moving" in read_alarms(result)
    assert verdict["result"] == Result.UNCHANGED and "hardly moved" in verdict["cause"]
    _, _, recipe, *settings = shlex.split(verdict["next"])
    assert fairlead.train(recipe, settings).summary["verdict"]["result"] == Result.IMPROVED


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", ["sft", "reward", "dpo", "ppo", "raft"])
def test_five_rows_are_too_few_for_a_verdict(train, algorithm):
    result = train(algorithm, data=PAIRS[:5])
    assert f"verdict: {Result.TOO_LITTLE}\n  Only 1 prompt was held out, and 4 rows" in format_run_summary(result.path)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["ppo", "grpo", "raft"])
def test_constant_and_sparse_rewards_are_reported_as_the_cause(train, algorithm):
    constant = train(algorithm, {"train.steps": 12}, reward=lambda outputs, **_: [0.7] * len(outputs))
    rates, verdict = read_series(constant, "learning_rate"), constant.summary["verdict"]
    assert max(rates) == rates[0]
    assert verdict["result"] == Result.UNCHANGED and "every response scored 0.7" in verdict["cause"]
    sparse = train(algorithm, name="sparse", reward=lambda samples, **_: [x < 0.01 for x in noise(samples)])
    assert "reward is sparse" in sparse.summary["verdict"]["cause"]
    assert max(read_series(sparse, "steering/kl")) < 10


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["reward", "dpo", "kto"])
def test_random_labels_are_reported_as_the_cause(train, algorithm):
    verdict = train(algorithm, data=random_pairs(0)).summary["verdict"]
    assert verdict["result"] == Result.UNCHANGED and "labels may be random" in verdict["cause"]


@pytest.mark.slow
@pytest.mark.timeout(1800)
def test_at_most_five_percent_of_runs_that_learn_nothing_are_called_improved(train):
    algorithms, results = ("reward", "dpo", "kto", "ppo", "grpo", "raft"), Counter()
    for seed in range(120):
        settings = {"seed": seed, "train.steps": 12}
        result = train(algorithms[seed % 6], settings, name=f"run{seed}", data=random_pairs(seed), reward=noise)
        results[result.summary["verdict"]["result"]] += 1
    print(dict(results))
    assert results[Result.IMPROVED] <= 6 and not results[Result.TOO_LITTLE]
