"""Following a remedy of a verdict or of an alarm moves the quantity that it is about, on a small trained model."""

from dataclasses import replace
from statistics import fmean, median

import pytest
from benchmarks.alarms.cases import FAULTS, SENTIMENT, function, offline, online
from benchmarks.alarms.record import record

from fairlead.config.files import parse_override
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.runs import read_run
from fairlead.results.tracking import RunDirectory

pytestmark = [pytest.mark.slow, pytest.mark.timeout(900)]
CASES = {case.name: case for case in FAULTS}


@pytest.fixture(scope="module")
def train(tmp_path_factory):
    work = tmp_path_factory.mktemp("remedies")

    def train(case, fix=None, name="fixed", seed=3):
        if fix is not None:
            case = replace(case, name=f"{case.name}-{name}", settings={**case.settings, **fix})
        return read_run(record(case, seed, work))

    return train


def read_last(metric, count=5):
    return lambda run: fmean(value for _, value in run.points(metric)[-count:])


def read_peak(metric):
    return lambda run: max(value for _, value in run.points(metric))


def read_share(text):
    def read(run):
        rows = RunDirectory(max(run.path.glob("rounds/*"))).read_jsonl("samples.jsonl")
        return fmean(text in row["response"] for row in rows)

    return read


@pytest.mark.parametrize(
    ("case", "setting"),
    [
        (offline("held-by-loss", "dpo", "noisy", **{"optim.kl_budget": 32}), "train.steps"),
        (offline("held-by-budget", "dpo", "pairs", **{"optim.kl_budget": 0.4}), "optim.kl_budget"),
        (online("online", "grpo", SENTIMENT, steps=20, **{"optim.kl_budget": 0.5}), "optim.kl_budget"),
    ],
    ids=["dpo below its budget", "dpo at its budget", "grpo"],
)
def test_the_named_limit_moves_the_model_further_and_the_suggested_budget_less_far(case, setting, train):
    further, less = [], []
    for seed in (3, 4, 5):  # A few rare tokens of the probe can add a nat to one run's KL between two measurements.
        run = train(case, seed=seed)
        settings = RunSettings.of(run)
        assert f"set {setting}=" in settings.describe_limit(Caller.of(run))
        further.append(RunSettings.of(train(case, settings.speed_up(), "further", seed)).kl / settings.kl)
        less.append(RunSettings.of(train(case, settings.slow_down(), "less", seed)).kl / settings.kl)

    print(f"KL relative to the first run: {less} with less, and {further} with more")
    assert max(less) < 1 < min(further)
    assert 1.5 * median(less) < 1 < median(further) / 1.5


def test_the_suggested_length_lets_responses_end(train):
    case = online("cut-off", "grpo", SENTIMENT, rate=1e-4, steps=2, max_new_tokens=8, **{"data.max_length": 64})
    finished = read_last("rollout/finished")
    run = train(case)
    _, fix = RunSettings.of(run).explain_truncation(finished(run))
    assert finished(run) < 0.5 < finished(train(case, fix))


def test_more_samples_find_a_rare_reward(train):
    case = online("rare", "grpo", function("sparse"), rate=1e-6, steps=6)
    alarm = next(each for each in train(CASES["constant-reward-grpo"]).alarms if each["alarm"] == "reward_constant")
    fix = dict(map(parse_override, alarm["fix"]))
    alike = read_last("rollout/alike", 6)
    assert alike(train(case, fix)) < alike(train(case))


def test_the_automatic_rate_moves_a_policy_that_stood_still(train):
    """The alarm measures the change of the policy, which is not logged."""
    run = train(CASES["low-rate-sft"])
    (alarm,) = run.alarms
    fixed = train(CASES["low-rate-sft"], dict(map(parse_override, alarm["fix"])))
    assert alarm["cause"] == "not_moving" and not fixed.alarms
    assert read_last("loss")(fixed) < read_last("loss")(run)


ALARMS = [
    ("fences-ppo", "code_fences", read_share("```"), -1),
    ("hashes-raft", "stray_symbol", read_share("#"), -1),
    ("collapse-raft", "collapse", read_last("rollout/distinct_2"), 1),
    ("spike-ppo", "reward_outlier", read_peak("loss"), -1),
    ("length-bias-rloo", "length", read_last("rollout/length"), -1),
    ("empty-reinforce", "empty", read_last("rollout/length"), 1),
    ("unfinished-grpo", "unfinished", read_last("rollout/finished"), 1),
    ("overshoot-ppo", "ratio", read_peak("policy/approx_kl"), -1),
    ("divergence-sft", "divergence", read_last("loss"), -1),
    ("unlearning-dpo", "chosen_falls", read_last("logps/chosen_change"), 1),
    ("frozen-dpo", "rewards_stuck", read_last("rewards/margins"), 1),
]


@pytest.mark.parametrize(("name", "cause", "measure", "direction"), ALARMS, ids=[each[1] for each in ALARMS])
def test_the_fix_of_an_alarm_moves_its_quantity(name, cause, measure, direction, train):
    # An exploit starts in about one response of 100, and with some seeds the policy never takes it up.
    runs = ((seed, train(CASES[name], seed=seed)) for seed in (3, 4))
    seed, run, alarm = next((seed, run, each) for seed, run in runs for each in run.alarms if each["cause"] == cause)

    fixed = train(CASES[name], dict(map(parse_override, alarm["fix"])), seed=seed)
    before, after = measure(run), measure(fixed)
    print(f"{cause}: {before:.3g} -> {after:.3g} with {alarm['fix']}")
    assert direction * (after - before) > 0.1 * abs(before)
