"""Each alarm is raised by the metrics of a failing run, and none is raised by those of a healthy run."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest

from fairlead.results.diagnostics.rules.catalog import Rule
from fairlead.results.tracking.run_directory import RunDirectory
from fairlead.results.tracking.upgrade import upgrade_state
from fairlead.run.monitoring.alarms import Alarms
from fairlead.types import Progress

HEALTHY = {
    "objective/scores": 0.4,
    "objective/scores_std": 0.3,
    "objective/kl": 0.5,
    "rollout/sampler_difference_mean": 1e-6,
    "policy/ratio": 1.01,
    "rollout/distinct_2": 0.8,
    "rollout/length": 40.0,
    "policy/entropy": 2.5,
    "rollout/finished": 0.9,
    "rewards/chosen": 0.01,
    "rewards/rejected": -0.01,
    "logps/chosen_change": -0.5,
}


def _create_run_directory(path: Path) -> RunDirectory:
    return RunDirectory.create(path / "run", "algorithm: ppo\n")


def _feed_metrics(alarms: Alarms, steps: list[dict[str, float]], first: int = 1) -> None:
    for step, metrics in enumerate(steps, first):
        alarms.after_step(Progress(step, 100, metrics, 0, 0.0))


def _read_alarms(directory: RunDirectory) -> list[tuple[int, str]]:
    if not directory.alarms.exists():
        return []
    rows = [json.loads(line) for line in directory.alarms.read_text().splitlines()]
    return [(row["step"], row["alarm"]) for row in rows]


def test_batches_with_a_wrong_label_raise_chosen_falls_once_until_a_long_recovery(tmp_path: Path) -> None:
    directory, bad = _create_run_directory(tmp_path), HEALTHY | {"logps/chosen_change": -30.0}
    steps = [HEALTHY, HEALTHY, HEALTHY, bad] * 5 + [HEALTHY] * 60 + [bad]
    _feed_metrics(Alarms(directory, print), steps)
    assert _read_alarms(directory) == [(4, "chosen_falls"), (81, "chosen_falls")]


def test_a_healthy_run_raises_no_alarm(tmp_path: Path) -> None:
    directory = _create_run_directory(tmp_path)
    _feed_metrics(Alarms(directory, print), [HEALTHY | {"objective/kl": 0.1 * step} for step in range(30)])
    assert _read_alarms(directory) == []


@pytest.mark.parametrize(
    ("name", "broken"),
    [
        ("reward_constant", {"objective/scores_std": 0.0}),
        ("reward_jump", {"objective/scores": 1.1}),
        ("kl_negative", {"objective/kl": -0.4}),
        ("sampler_mismatch", {"rollout/sampler_difference_mean": 0.1}),
        ("ratio", {"policy/ratio": 12.0}),
        ("ratio", {"policy/ratio": 0.84, "policy/approx_kl": 0.88}),
        ("variety", {"rollout/distinct_2": 0.44}),  # the '#' case of the source: 0.39 -> 0.22
        ("length", {"rollout/length": 75.0}),
        ("length", {"rollout/length": 15.0}),
        ("entropy", {"policy/entropy": 0.1}),
        ("unfinished", {"rollout/finished": 0.1}),
        ("rewards_stuck", {"rewards/chosen": 0.0, "rewards/rejected": 0.0}),
    ],
)
def test_each_alarm_is_raised_once_until_the_metric_recovers(
    name: str, broken: dict[str, float], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    directory, bad = _create_run_directory(tmp_path), HEALTHY | broken
    _feed_metrics(Alarms(directory, print), [HEALTHY, HEALTHY, HEALTHY, bad, bad, HEALTHY, bad])
    assert _read_alarms(directory) == [(4, name), (7, name)]
    assert f"alarm at step 4: {name}: " in capsys.readouterr().out


@pytest.mark.parametrize(
    ("recipe", "advice"),
    [
        (
            "ppo: {engine: vllm, importance_sampling_clip_max: 2.0}",
            "Set engine=native, or lower importance_sampling_clip_max",
        ),
        ("ppo: {engine: native}\nmodel: {dtype: auto}", "Set model.dtype=float32"),
        (
            "ppo: {engine: native}\nmodel: {dtype: float32, quantize: {bits: 4}}",
            "Set model.quantize.compute_dtype=float32",
        ),
        ("ppo: {engine: native}\nmodel: {dtype: float32, quantize: null}", "Resume from the last checkpoint"),
    ],
)
def test_a_sampler_mismatch_suggests_a_setting_that_is_not_already_set(
    recipe: str, advice: str, tmp_path: Path
) -> None:
    directory = RunDirectory.create(tmp_path / "run", f"algorithm: ppo\n{recipe}\n")
    _feed_metrics(Alarms(directory, lambda _: None), [HEALTHY | {"rollout/sampler_difference_mean": 0.15}])
    message = json.loads(directory.alarms.read_text())["message"]
    assert "differ from the trainer's by 0.150 nats per token" in message
    assert message.endswith(advice)


def _build_steps_with_retention(algorithm, later_losses):
    """Return 12 steady steps, followed by steps whose loss also has a retention term with the weight 0.3."""
    steps = [algorithm | {"loss": 1.3, "grad_norm": 0.2}] * 12
    for loss, term in zip(later_losses, [5.0, 5.3, 4.4, 4.7, 2.7, 0.6, 0.3, 0.2], strict=True):
        steps.append(algorithm | {"loss": loss + 0.3 * term, "loss/retention": term, "grad_norm": 1 + term})
    return steps


@pytest.mark.parametrize("algorithm", [{}, {"policy/ratio": 1.0}], ids=["offline", "online"])
@pytest.mark.parametrize(
    ("later_losses", "expected"),
    [([1.3] * 8, []), ([4.0] * 8, [(16, "loss_spike")]), ([1.3, 4.0, *[1.3] * 6], [(15, "loss_spike")])],
    ids=["steady", "diverging", "spike"],
)
def test_the_start_of_retention_neither_causes_nor_hides_a_loss_alarm(tmp_path, algorithm, later_losses, expected):
    directory = _create_run_directory(tmp_path)
    _feed_metrics(Alarms(directory, print, retention_weight=0.3), _build_steps_with_retention(algorithm, later_losses))
    assert _read_alarms(directory) == expected


@pytest.mark.parametrize(
    ("later_terms", "expected"),
    [
        ([(0.6, 3.7), (0.4, 0.1)], []),
        ([(3.0, 3.7), (0.4, 0.1)], [(14, "loss_spike")]),
        ([(0.6, 3.7)] * 4, [(16, "loss_spike")]),
    ],
    ids=["one unlikely response", "spike", "diverging"],
)
def test_one_unlikely_preferred_response_raises_no_loss_alarm(tmp_path, later_terms, expected):
    directory = _create_run_directory(tmp_path)
    steps = [
        {"loss": own + term / 2, "loss/dpo": own, "loss/preferred_likelihood": term}
        for own, term in [*[(0.4, 0.1)] * 12, *later_terms]
    ]
    _feed_metrics(Alarms(directory, print), steps)
    assert _read_alarms(directory) == expected


def test_zero_rewards_before_the_first_update_raise_no_alarm(tmp_path: Path) -> None:
    directory, zero = _create_run_directory(tmp_path), HEALTHY | {"rewards/chosen": 0.0, "rewards/rejected": 0.0}
    _feed_metrics(Alarms(directory, print), [zero, HEALTHY, zero])
    assert _read_alarms(directory) == [(3, "rewards_stuck")]


def test_zero_rewards_after_a_reference_reset_raise_no_alarm(tmp_path: Path) -> None:
    directory, zero = _create_run_directory(tmp_path), HEALTHY | {"rewards/chosen": 0.0, "rewards/rejected": 0.0}
    fresh = zero | {"rewards/fresh_reference": 1.0}
    _feed_metrics(Alarms(directory, print), [fresh, HEALTHY, fresh, HEALTHY, fresh, zero])
    assert _read_alarms(directory) == [(6, "rewards_stuck")]


def test_an_alarm_shows_a_sample_of_the_current_round_with_each_reward_score(tmp_path: Path) -> None:
    directory = _create_run_directory(tmp_path)
    for number, text in ((999, "old"), (1000, "####"), (1001, "of a round that a killed process was ahead")):
        row: dict[str, Any] = {"prompt": "p", "response": text, "score": 1.5, "scores": {"a": 1.0, "rule:length": 0.5}}
        (directory.rounds / str(number)).mkdir(parents=True)
        discarded = {"prompt": "p", "response": "", "score": None, "discarded": "empty"}
        lines = [json.dumps(each) + "\n" for each in (discarded, row)]
        (directory.rounds / str(number) / "scored.jsonl").write_text("".join(lines))
    (directory.rounds / "000").mkdir()
    (directory.rounds / "000" / "samples.jsonl").write_text(json.dumps({"response": "####"}) + "\n")
    _feed_metrics(
        Alarms(directory, lambda _: None), [HEALTHY | {"logps/chosen_change": -30.0, "rollout/round": 1000.0}]
    )
    row = json.loads(directory.alarms.read_text())
    assert row["alarm"] == "chosen_falls"
    assert row["evidence"] == ["logps/chosen_change, latest values: -30", "'####' (a 1, rule:length 0.5; round 1000)"]


def test_an_older_checkpoint_without_the_last_metrics_can_be_loaded(tmp_path: Path) -> None:
    state = Alarms(_create_run_directory(tmp_path / "old"), print).state_dict()
    del state["last"]
    directory = _create_run_directory(tmp_path / "new")
    alarms = Alarms(directory, lambda _: None)
    alarms.load_state_dict(upgrade_state({"alarms": state})["alarms"])
    _feed_metrics(alarms, [HEALTHY, HEALTHY | {"objective/scores": 1.1}], first=5)
    assert _read_alarms(directory) == [(6, "reward_jump")]


def test_a_resumed_run_raises_the_same_alarms_as_an_uninterrupted_run(tmp_path: Path) -> None:
    bad = HEALTHY | {"rollout/length": 90.0}
    steps = [HEALTHY, HEALTHY, bad, bad, HEALTHY, bad]
    uninterrupted = _create_run_directory(tmp_path / "whole")
    _feed_metrics(Alarms(uninterrupted, lambda _: None), steps)
    for cut in range(1, len(steps)):
        directory = _create_run_directory(tmp_path / f"cut-{cut}")
        before, after = Alarms(directory, lambda _: None), Alarms(directory, lambda _: None)
        _feed_metrics(before, steps[:cut])
        after.load_state_dict(json.loads(json.dumps(before.state_dict())))
        _feed_metrics(after, steps[cut:], first=cut + 1)
        assert _read_alarms(directory) == _read_alarms(uninterrupted)


def test_a_rule_that_fails_is_switched_off_with_one_message(tmp_path: Path) -> None:
    directory, messages = _create_run_directory(tmp_path), []
    rules = [Rule("broken", (), lambda now, _: str(now["missing"])), Rule("own", (), lambda *_: "a plain message")]
    _feed_metrics(Alarms(directory, messages.append, rules=rules), [HEALTHY, HEALTHY])
    assert _read_alarms(directory) == [(1, "own")]
    assert len(messages) == 2 and messages[0].startswith("warning: the alarm broken failed and is switched off")


def test_a_symptom_is_not_reported_while_its_cause_is_active(tmp_path: Path) -> None:
    directory, symptom = _create_run_directory(tmp_path), HEALTHY | {"objective/kl": -1.0}
    _feed_metrics(Alarms(directory, print), [HEALTHY, symptom | {"rollout/sampler_difference_mean": 0.1}, symptom])
    assert _read_alarms(directory) == [(2, "sampler_mismatch"), (3, "kl_negative")]


def test_a_released_checkpoint_keeps_its_raised_alarms_and_previous_values(tmp_path: Path) -> None:
    directory = _create_run_directory(tmp_path)
    alarms = Alarms(directory, print)
    beginning = {name: [value] * 3 for name, value in HEALTHY.items()}
    stored = {"raised": ["ratio"], "beginning": beginning, "last": HEALTHY, "round": 2}
    alarms.load_state_dict(upgrade_state({"alarms": stored})["alarms"])
    _feed_metrics(alarms, [HEALTHY | {"policy/ratio": 12.0, "objective/scores": 1.1}], first=5)
    assert _read_alarms(directory) == [(5, "reward_jump")]
