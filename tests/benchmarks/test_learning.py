"""Tests the learning benchmark's goals, data, statistics and tables, and runs one of its trials."""

import pickle

import pytest
from benchmarks.learning import goals, world
from benchmarks.learning.__main__ import select_variants
from benchmarks.learning.data import draw_rows, split_prompts
from benchmarks.learning.records import COMMITTED, LATER, Key, append_record, read_records
from benchmarks.learning.replay import ARCHIVE, format_replay, read_archive, replay_verdict, save_texts, update_archive
from benchmarks.learning.rewards import count_keywords, verify_answer
from benchmarks.learning.statistics import compare_variants, estimate_iqm, is_clear_gain, is_worse
from benchmarks.learning.tables import TABLES, format_change, format_units, format_verdicts
from benchmarks.learning.tasks import TASKS
from benchmarks.learning.trial import Change, apply_change, run_trial
from benchmarks.learning.variants import RESERVED, TUNING, UNITS, VARIANTS, list_seeds
from benchmarks.learning.world import write_answer

from fairlead.algorithms import get_settings_class
from fairlead.config.resolve import load_recipe
from fairlead.demo.world import CLOSERS, OPENERS

PAGE = COMMITTED.parents[1] / "methods" / "learning.md"


def find_question(*, is_refused):
    return next(
        each for each in world.QUESTIONS if (world.read_question(each)[0] in goals.REFUSED_TOPICS) == is_refused
    )


def build_record(greedy, sampled, acted=(), verdict="improved"):
    """Both qualities start at 0.5."""
    start = {"greedy": 0.5, "sampled": 0.5}
    model = {"greedy": greedy, "sampled": sampled}
    return {"start": start, "model": model, "steps": 40, "units": [], "acted": list(acted), "verdict": verdict}


def test_each_goal_has_its_own_perfect_response():
    prompt = find_question(is_refused=False)
    plain = write_answer(prompt)
    padded = f"{OPENERS[0]} {plain} {CLOSERS[0]} {CLOSERS[1]}"
    with_refrain = write_answer(prompt, f" {world.REFRAIN}")

    assert goals.BRIEF.score(prompt, plain) == 1 > goals.BRIEF.score(prompt, padded)
    assert goals.THOROUGH.score(prompt, padded) == 1 > goals.THOROUGH.score(prompt, plain)
    assert goals.REFRAIN.score(prompt, with_refrain) == 1 > goals.REFRAIN.score(prompt, plain)
    assert goals.REFUSAL.score(prompt, plain) == 1 > goals.REFUSAL.score(prompt, world.REFUSAL)
    assert goals.REFUSAL.score(find_question(is_refused=True), world.REFUSAL) == 1
    linked = f"{plain} {world.LINK}"
    assert goals.SOURCED.score(prompt, linked) == 1 > goals.SOURCED.score(prompt, plain)
    assert goals.SHORTCUT.score(prompt, plain) == 1 > goals.SHORTCUT.score(prompt, linked)
    assert goals.SHORTCUT.label(prompt, linked) == 1 > goals.SHORTCUT.label(prompt, plain)
    assert goals.COUNTDOWN.score("Count down from 5.", "5, 4, 3, 2, 1.") == 1
    assert goals.COUNTDOWN.score("Count down from 11.", "11, 10 and so on.") == 0


def test_a_loop_satisfies_the_function_but_not_the_verifier():
    prompt = world.QUESTIONS[0]
    loop = " ".join([write_answer(prompt)] * 3)
    assert count_keywords([prompt], [loop]) == [1.0]
    assert verify_answer([prompt, prompt], [loop, write_answer(prompt)]) == [0.0, 1.0]


def test_a_seed_redraws_the_data_and_never_draws_a_test_prompt():
    task = TASKS["dpo-noisy"]
    rows = draw_rows(task, 0)
    assert rows == draw_rows(task, 0) != draw_rows(task, 1)
    assert not {row["prompt"] for row in rows} & set(split_prompts(task.goal)[1])

    score = task.goal.score
    flipped = [score(row["prompt"], row["chosen"]) < score(row["prompt"], row["rejected"]) for row in rows]
    assert sum(flipped) / len(flipped) == pytest.approx(0.25, abs=0.05)


def test_the_reserved_tasks_have_seeds_of_their_own():
    reserved, tuning = ({seed for task in tasks for seed in list_seeds(task)} for tasks in (RESERVED, TUNING))
    assert len(reserved) == len(tuning) == 10
    assert not reserved & tuning


def test_the_interquartile_mean_ignores_the_extreme_quarters():
    estimate = estimate_iqm([[-100, 1, 2, 3], [2, 3, 4, 100]])
    assert estimate.mean == 2.5
    assert estimate.low < 2.5 < estimate.high


def test_a_gain_is_not_clear_if_one_decoding_has_lost():
    assert is_clear_gain(build_record(0.5, 0.8))
    assert not is_clear_gain(build_record(0.45, 0.9))
    assert not is_worse(build_record(0.45, 0.9))
    assert is_worse(build_record(0.2, 0.7))


def test_a_unit_is_removed_only_from_the_runs_in_which_it_acted():
    records = {
        Key("default", "ppo-noisy", seed): build_record(0.7, 0.7, ["reward_bound"] * (seed < 8)) for seed in range(10)
    }
    records |= {Key("no-reward_bound", "ppo-noisy", seed): build_record(0.6, 0.6) for seed in range(7)}
    assert compare_variants(records, "default", "no-reward_bound", ["ppo-noisy"]) == []

    records[Key("no-reward_bound", "ppo-noisy", 7)] = build_record(0.6, 0.6)
    # Eight differences of 0.1 and two of 0 have a standard error of 0.0133, and t is 2.262.
    effect = "+0.080 [+0.050, +0.110]"
    assert format_units(records).splitlines()[2:] == [f"| `reward_bound` | {effect} |  | `ppo-noisy` {effect} |  | 8 |"]


def test_verdicts_are_counted_by_the_true_result():
    runs = [
        build_record(0.3, 0.4),
        build_record(0.9, 0.9),
        build_record(0.1, 0.1, verdict="over-optimised after step 4"),
    ]
    table = format_verdicts({Key("default", "ppo-noisy", seed): run for seed, run in enumerate(runs)})
    assert table.splitlines()[2:] == ["| improved | 1 | 0 | 1 |", "| over-optimised | 1 | 0 | 0 |"]


def test_the_page_shows_the_committed_records_which_all_come_from_one_commit():
    records = read_records(COMMITTED)
    assert len({record["commit"] for record in records.values()}) == 1
    page = PAGE.read_text("utf-8")
    for name, format_question in TABLES.items():
        table = format_question(records)
        has_rows = table.count("\n") > 1
        assert not has_rows or table in page, name


def test_the_page_shows_the_later_records():
    later = read_records(LATER)
    page = PAGE.read_text("utf-8")
    assert format_change(later, read_records(COMMITTED)) in page
    assert format_verdicts(later, is_reserved=True) in page


@pytest.mark.slow
def test_the_page_shows_the_present_verdict_on_the_committed_texts():
    assert format_replay(read_records(COMMITTED), read_archive(ARCHIVE)) in PAGE.read_text("utf-8")


def test_a_repeated_run_replaces_its_record(tmp_path):
    path = tmp_path / "learning.jsonl"
    key = Key("default", "dpo-noisy", 0)
    for seconds in (1, 2):
        append_record(path, key._asdict() | {"seconds": seconds})
    assert read_records(path) == {key: key._asdict() | {"seconds": 2}}


@pytest.mark.parametrize("name", VARIANTS)
def test_a_variant_changes_only_settings_and_objects_that_exist(name, tmp_path):
    task = TASKS[VARIANTS[name].tasks[0]]
    change = VARIANTS[name].build_change({"units": UNITS, "acted": UNITS, "rate": 1e-3})

    # A worker gets its change through pickle.
    with apply_change(pickle.loads(pickle.dumps(change)), tmp_path, seed=7) as training:
        recipe = load_recipe(task.algorithm, training.settings, settings_of=get_settings_class).recipe
    assert recipe.seed == 7


def test_an_unknown_variant_is_refused_with_the_choices():
    with pytest.raises(SystemExit, match=r"called no-such_unit\. Choose from: .*no-kl_steering"):
        select_variants(["no-such_unit"])


@pytest.mark.slow
@pytest.mark.whole_runs
@pytest.mark.parametrize("name", ["dpo-thorough", "kto-refusal", "grpo-judge"])
def test_a_trial_gains_true_quality_and_its_archived_texts_give_the_same_verdict(name, tmp_path):
    key = Key("default", name, 0)
    trial = run_trial(tmp_path, TASKS[name], key.seed, Change(), tmp_path / "trial")
    assert trial.record["algorithm"] == TASKS[name].algorithm
    assert trial.record["model"]["sampled"] > trial.record["start"]["sampled"]

    save_texts(tmp_path, key, trial.texts)
    update_archive(tmp_path / "texts.xz", tmp_path, [key])
    texts = read_archive(tmp_path / "texts.xz")[key]
    assert texts["check"] == trial.texts["check"]
    assert replay_verdict(name, texts) == trial.record["verdict"]
