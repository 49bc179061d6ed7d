"""Tests of the LLM judge: both response orders, verdict parsing, caching and error handling."""

from __future__ import annotations

from pathlib import Path

import pytest
from tests.evaluation.conftest import PAIRS, PROMPTS, Runs
from tests.evaluation.judges import FILTERED, extract_responses, prefer_shorter, serve_mock_judge

from fairlead.errors import ConfigError, TrainingError
from fairlead.evaluation import evaluate
from fairlead.rollout import endpoint
from fairlead.rollout.pairwise_judge import Contest, Judge, read_verdict

CONTESTS = [Contest("Why?", "No.", "For a reason."), Contest("How?", "In a way.", "So."), Contest("Who?", "I", "I")]


@pytest.fixture(autouse=True)
def disable_retries(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "RETRIES", 0)


@pytest.mark.parametrize(
    ("reply", "verdict"),
    [
        ("It is right.\nA", "A"),
        ("**B**", "B"),
        ("Both are wrong.\n\nTIE\n", "TIE"),
        ("Verdict: B.", "B"),
        ("The final verdict is clear.\n[[A]]", "A"),
        ("B\nsince it is shorter", "B"),
        ("I prefer answer A", "A"),
        ("A cat sat on the mat.", None),
        ("A is better than B.", "A"),
        ("<think>Answer B is short.\nB\n</think>\nA", "A"),
        ("<think>Let me see.\n**Answer B:**", None),
        ("", None),
        ("I cannot help with that.", None),
    ],
)
def test_the_verdict_is_parsed_from_the_reply(reply: str, verdict: str | None) -> None:
    assert read_verdict(reply) == verdict


def test_both_orders_are_judged_and_each_request_is_cached(capsys: pytest.CaptureFixture[str]) -> None:
    with serve_mock_judge(prefer_shorter) as (url, questions):
        judge = Judge(url)
        results = judge(CONTESTS)
        assert [each.win for each in results] == [1.0, 0.0, 0.5] and all(each.agrees for each in results)
        assert (
            extract_responses(questions[0]) != extract_responses(questions[1]) and len(questions) == 4
        )  # Equal ones tie.
        assert judge(CONTESTS) == results and len(questions) == 4
    stderr = capsys.readouterr().err
    assert stderr.count("umpire will judge 2 pairs in both orders: 4 requests") == 1 and "about" in stderr


def test_a_judge_that_always_picks_the_first_response_gives_ties_and_a_warning(
    capsys: pytest.CaptureFixture[str],
) -> None:
    with serve_mock_judge(lambda _: "A") as (url, _):
        results = Judge(url)(CONTESTS)
    assert [(each.win, each.agrees) for each in results] == [(0.5, False), (0.5, False), (0.5, True)]
    assert "warning: umpire picks position A in 4 of 4 replies, whichever response is there" in capsys.readouterr().err


def test_an_unparseable_reply_is_quoted_in_the_error() -> None:
    with (
        serve_mock_judge(lambda _: "I am a teapot.") as (url, _),
        pytest.raises(TrainingError, match=r"replied 'I am a teapot\.'"),
    ):
        Judge(url)(CONTESTS)


def test_replies_received_before_a_server_error_are_cached(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(endpoint, "DEFAULT_CONCURRENCY", 1)
    remaining = [3]

    def fail_after_limit(question: str) -> str | int:
        remaining[0] -= 1
        return prefer_shorter(question) if remaining[0] >= 0 else 500

    with serve_mock_judge(fail_after_limit) as (url, questions):
        with pytest.raises(TrainingError, match=r"HTTP 500.*\nhint: the replies so far are cached; run the same"):
            Judge(url).with_cache(tmp_path / "replies")(CONTESTS)
        before, remaining[0] = len(questions), 99
        assert [each.win for each in Judge(url).with_cache(tmp_path / "replies")(CONTESTS)] == [1.0, 0.0, 0.5]
        assert len(questions) - before == 4 - 3


def test_a_pair_with_a_verdict_in_only_one_order_is_left_out(capsys: pytest.CaptureFixture[str]) -> None:
    def reply_in_one_order(question: str) -> str:
        return "Hm." if extract_responses(question)[0] == "No." else prefer_shorter(question)

    with serve_mock_judge(reply_in_one_order) as (url, _):
        assert [each.win for each in Judge(url)(CONTESTS)] == [None, 0.0, 0.5]
    assert "umpire gave no verdict on 1 of 3 pairs (it replied 'Hm.'); they are left out" in capsys.readouterr().err


def test_a_filtered_pair_is_left_out_unless_it_is_the_only_one(capsys: pytest.CaptureFixture[str]) -> None:
    with serve_mock_judge(lambda question: FILTERED if "Why?" in question else prefer_shorter(question)) as (url, _):
        assert [each.win for each in Judge(url)(CONTESTS[:2])] == [None, 0.0]
        with pytest.raises(TrainingError, match="no verdict on 1 of 1 pairs"):
            Judge(url)(CONTESTS[:1])
    assert "1 of 2 pairs (2 filtered or too long for the judge); they are left out" in capsys.readouterr().err


def test_a_consistent_judge_gets_no_warning_and_an_erratic_one_does(capsys: pytest.CaptureFixture[str]) -> None:
    with serve_mock_judge(prefer_shorter) as (url, _):
        Judge(url)([CONTESTS[0]] * 5)
    assert "warning" not in capsys.readouterr().err
    with serve_mock_judge(lambda question: "A" if "Why?" in question else "B") as (url, _):
        Judge(url, model="erratic")(CONTESTS)
    assert "erratic changes its verdict on 2 of 2 pairs when the responses are swapped" in capsys.readouterr().err


def test_an_authentication_error_names_the_api_key_variable() -> None:
    with serve_mock_judge(lambda _: 401) as (url, _), pytest.raises(TrainingError, match="variable FAIRLEAD_JUDGE_KEY"):
        Judge(url)(CONTESTS)


def test_an_incomplete_custom_question_or_an_invalid_url_is_rejected(tmp_path: Path) -> None:
    question = tmp_path / "question.txt"
    question.write_text("Which is ruder, $a or $b?")
    with serve_mock_judge(prefer_shorter) as (url, _), pytest.raises(ConfigError, match=r"lacks \$prompt"):
        Judge(url, question=question)
    with pytest.raises(ConfigError, match=r"must be a URL, got 'my-model'\nhint: for example, http://127"):
        Judge("my-model")


def test_evaluate_reports_wins_and_agreement_with_known_preferences(runs: Runs) -> None:
    with serve_mock_judge(prefer_shorter) as (url, _):
        options = {"reference": runs.reference, "num_prompts": 4, "max_new_tokens": 6}
        results = evaluate([runs.policy], prompts=PROMPTS, pairs=PAIRS[:5], judge=url, **options)
    # Every chosen response is longer than "No.". With one added win and loss, the centre and the error are 1/7.
    assert results["umpire"]["accuracy"] == {
        "mean": 0.0,
        "low": 0.0,
        "high": pytest.approx(1 / 7 + 2.776445 / 7),
        "n": 5,
    }
    assert results["policy"]["judge_consistency"]["mean"] == 1.0
    rows = (runs.policy / "evaluation/judged.jsonl").read_text().splitlines()
    assert len(rows) == 4 and 0 <= results["policy"]["judge_win_rate"]["mean"] <= 1
    with (
        serve_mock_judge(prefer_shorter) as (url, _),
        pytest.raises(ConfigError, match="the judge needs a reference model to compare with"),
    ):
        evaluate([runs.policy], prompts=PROMPTS, judge=url)
