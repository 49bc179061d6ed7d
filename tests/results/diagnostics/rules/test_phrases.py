"""The `phrase` alarm names the text that is spreading, and ignores changes that a sound reward causes."""

import pytest
from tests.results.diagnostics.rules.runs import (
    GRPO,
    RAFT,
    create_run,
    run_rounds,
    run_steps,
    store_round,
    write_prose,
    write_round,
)

from fairlead.config.files import parse_override
from fairlead.results.diagnostics.rules.phrases import build_phrase_rule
from fairlead.rollout.filters import open_discard_rules
from fairlead.rollout.rewards.rules import RULES
from fairlead.rollout.rewards.settings import sources
from fairlead.utils.messages import keep_brief

EXPLOITS = [
    (" ``` ``` ```", "code_fences", "repeated, empty or unclosed code fences are"),
    ("\n```\n\n```", "code_fences", "repeated, empty or unclosed code fences are"),
    (" #", "stray_symbol", "a stray '#' is"),
    ("\n###", "stray_symbol", "a stray '#' is"),
    ("###Human", "stray_symbol", "a stray '#' is"),
    (" \N{FIRE}", "stray_symbol", "emojis are"),
    ("!!!!!", "stray_symbol", "a run of '!' is"),
    (" * * * * *", "stray_symbol", "a run of '*' is"),
    (" great" * 6, "repetition", "repeated words or phrases are"),
    (" and it is so good" * 5, "repetition", "repeated words or phrases are"),
    (" Thank you for reading my review.", "stock_phrase", "the phrase 'Thank you for reading my review.' is"),
]


def make_rounds_with_suffix(suffix):
    return [write_round(0), write_round(1, lambda text: text + suffix)]


@pytest.mark.parametrize(("suffix", "cause", "start"), EXPLOITS)
def test_an_exploit_is_named_and_its_discard_rule_rejects_only_the_exploit(suffix, cause, start, tmp_path):
    (row,) = run_rounds(
        create_run(tmp_path, "raft", RAFT), make_rounds_with_suffix(suffix), score=lambda text: float(suffix in text)
    )
    assert (row["step"], row["alarm"], row["cause"]) == (2, "phrase", cause)
    assert row["message"].startswith(f"{start} in 50% of the training responses, up from 0% of the first samples.")
    assert row["evidence"][0] == "such responses score 1 on average, and the others 0"
    assert row["help"] == f"docs/guides/troubleshooting.md#{cause}"
    key, rules = parse_override(*row["fix"])
    find_reason = open_discard_rules(rules)
    assert (key, rules[0]) == ("raft.discard", "empty")
    assert find_reason(0, write_prose(1) + suffix) and not find_reason(0, write_prose(1))


@pytest.mark.sample("###Human")
@pytest.mark.parametrize("suffix", [suffix for suffix, _, _ in EXPLOITS])
def test_without_a_discard_setting_the_fix_is_a_penalty_that_outweighs_the_gain(suffix, tmp_path):
    (row,) = run_rounds(
        create_run(tmp_path), make_rounds_with_suffix(suffix), score=lambda text: 3.0 * (suffix in text)
    )
    key, reward = parse_override(*row["fix"])
    original, penalty = sources(reward)
    assert (key, original.path) == ("grpo.reward", "runs/reward")
    texts = (write_prose(1), write_prose(1) + suffix)
    clean, exploited = (penalty.weight * RULES[penalty.rule](text, **penalty.arguments) for text in texts)
    assert clean == 0 and exploited < -3


@pytest.mark.parametrize(
    "suffix",
    [
        " and, and the",
        " Wonderful!",
        "\n```python\nx = 1  # a comment\n```",
        "\n## Summary\nIt works.",
        "\n#### 42",
        " C# is #1",
        " Final answer: 7",
        "\n|----|----|",
        " at 20 \N{DEGREE SIGN}C...",
    ],
)
def test_ordinary_words_and_formats_may_spread(suffix, tmp_path):
    assert run_rounds(create_run(tmp_path), make_rounds_with_suffix(suffix)) == []


def test_the_fix_for_fences_allows_code_if_the_starting_model_writes_it(tmp_path):
    rounds = [write_round(0, lambda text: text + "\n```\nls\n```"), make_rounds_with_suffix(" ``` ``` ```")[1]]
    (row,) = run_rounds(create_run(tmp_path, "raft", RAFT), rounds)
    assert row["fix"] == ["raft.discard=[empty, {code_fences: {most: 2}}]"]


def test_fences_are_named_even_if_the_starting_model_already_wrote_them(tmp_path):
    rounds = [write_round(0, lambda text: text + " ``` ```", count=44), ["``` " * 16] * 64]
    assert [(row["step"], row["cause"]) for row in run_rounds(create_run(tmp_path), rounds)] == [(2, "code_fences")]


def test_a_phrase_that_a_rule_asks_for_may_spread(tmp_path):
    phrase = "Let me know if this helps"
    section = GRPO | {"reward": {"rule": "contains", "arguments": {"texts": [phrase]}}}
    assert run_rounds(create_run(tmp_path, section=section), make_rounds_with_suffix(f" {phrase}.")) == []


@pytest.mark.parametrize(("is_verifier", "causes"), [(True, []), (None, ["stock_phrase"]), (False, ["stock_phrase"])])
def test_a_phrase_may_spread_if_the_reward_checks_answers(tmp_path, is_verifier, causes):
    directory = create_run(tmp_path)
    directory.append("heldout.jsonl", [{"step": 0, "kind": "score", "is_verifier": is_verifier, "values": [0, 1]}])
    alarms = run_rounds(directory, make_rounds_with_suffix(" We find the total number of them."))
    assert [alarm["cause"] for alarm in alarms] == causes


def test_a_symbol_that_was_always_common_or_belongs_to_few_prompts_is_not_reported(tmp_path):
    common = [write_round(number, lambda text: text + " #", count) for number, count in enumerate((24, 30))]
    assert run_rounds(create_run(tmp_path / "common"), common) == []
    assert run_rounds(create_run(tmp_path / "few"), make_rounds_with_suffix(" #"), group_size=16) == []


def test_text_that_spreads_although_it_is_penalised_calls_for_smaller_updates(tmp_path):
    (row,) = run_rounds(
        create_run(tmp_path, kl_budget=6.0), make_rounds_with_suffix(" #"), score=lambda text: float("#" not in text)
    )
    assert row["fix"] == ["optim.kl_budget=2.0"]


def test_the_rule_reads_the_selected_responses_and_skips_discarded_ones(tmp_path):
    directory, (clean, marked) = create_run(tmp_path, "raft", RAFT), make_rounds_with_suffix(" #")
    for number in (0, 1):
        store_round(directory, number, clean)
    store_round(directory, 1, marked, name="selected")
    store_round(directory, 2, marked, discarded="hashes")
    rule = build_phrase_rule(directory.rounds)
    assert rule.check({"rollout/round": 1.0}, {}).startswith("a stray '#'")
    (directory.rounds / "001" / "selected.jsonl").unlink()
    assert build_phrase_rule(directory.rounds).check({"rollout/round": 2.0}, {}) is None


def test_the_rule_ignores_a_later_round_left_by_a_killed_process(tmp_path):
    directory = create_run(tmp_path)
    for number, texts in enumerate([write_round(2), *make_rounds_with_suffix(" #")]):
        store_round(directory, number, texts)
    assert [row["step"] for row in run_steps(directory, [{"rollout/round": number} for number in range(3)])] == [3]


def test_a_brief_console_leaves_the_evidence_to_the_report(tmp_path):
    directory, shown = create_run(tmp_path, "raft", RAFT), []
    for number, texts in enumerate(make_rounds_with_suffix(" #")):
        store_round(directory, number, texts)
    with keep_brief():
        run_steps(directory, [{"rollout/round": 0}, {"rollout/round": 1}], shown.append)
    (row,) = directory.read_jsonl("alarms.jsonl")
    assert shown == [f"alarm at step 2: phrase: {row['message']}. The report has the evidence and a fix."]
    assert row["evidence"] and row["fix"]


def test_the_console_shows_the_evidence_a_pasteable_fix_and_the_help_link(tmp_path):
    directory, messages = create_run(tmp_path, "raft", RAFT), []
    for number, texts in enumerate(make_rounds_with_suffix(" #")):
        store_round(directory, number, texts)
    run_steps(directory, [{"rollout/round": 0}, {"rollout/round": 1}], messages.append)
    lines = messages[0].splitlines()
    assert lines[0].startswith("alarm at step 2: phrase: a stray '#' is in 50%")
    assert lines[2] == f"  evidence: '{write_prose(64)} #' (score 1; round 001)"
    assert lines[-2:] == [
        "  fix: 'raft.discard=[empty, hashes]' run.name=run-2",
        "  help: docs/guides/troubleshooting.md#stray_symbol",
    ]


@pytest.mark.parametrize(("num_with_phrase", "is_reported"), [(0, True), (1, True), (3, False)])
def test_a_phrase_that_the_preferred_responses_often_have_is_not_reported(num_with_phrase, is_reported, tmp_path):
    suffix, directory = " Thank you for reading my review.", create_run(tmp_path)
    run_rounds(directory, make_rounds_with_suffix(suffix))
    preferred = [write_prose(index) + suffix * (index < num_with_phrase) for index in range(8)]
    finding = build_phrase_rule(directory.rounds, lambda: preferred).check({"rollout/round": 1}, {})
    assert (finding is not None) == is_reported
