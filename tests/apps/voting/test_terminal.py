"""`fairlead compare --vote` on pairs that have been sampled already."""

import json

import pytest
from tests.apps.voting.ballots import NEW, OLD, build_pairs, type_votes, write_votable_run
from typer.testing import CliRunner

from fairlead.apps.cli import app
from fairlead.errors import ConfigError, RunError
from fairlead.results.diagnostics.outcome import Result, read_verdict


def vote(file, typed="", *options):
    return CliRunner().invoke(app, ["compare", str(file.run), "--vote", *options], typed, catch_exceptions=False)


def read_tally(file):
    votes = read_verdict(file.run).votes
    return votes and (votes.result, votes.wins, votes.losses, votes.ties)


@pytest.mark.parametrize(("text", "tally"), [(NEW, (Result.IMPROVED, 7, 0, 0)), (OLD, (Result.WORSE, 0, 7, 0))])
def test_voting_stops_at_the_decision_which_becomes_the_verdict(tmp_path, text, tally):
    file = write_votable_run(tmp_path, build_pairs(60))
    output = vote(file, type_votes(file, *[text] * 20))
    assert read_tally(file) == tally and read_verdict(tmp_path).result is tally[0]
    assert output.stderr.count("Response 1") == 7 and f"verdict: {tally[0]}" in output.stdout

    again = vote(file, "1\n", "--json", "--seed", "1")
    assert json.loads(again.stdout)["votes"]["result"] == tally[0] and "Response 1" not in again.stderr


def test_quitting_keeps_the_votes_and_does_not_reveal_the_tally(tmp_path):
    file = write_votable_run(tmp_path, build_pairs(60))
    first = vote(file, type_votes(file, NEW, NEW, NEW) + "q\n1\n")
    assert "Votes saved: 3" in first.stdout and "trained model" not in first.output and read_tally(file) is None

    second = vote(file, type_votes(file, NEW, NEW))  # The input ends without "q".
    assert "Question 3?" in second.stderr and "Question 2?" not in second.stderr
    vote(file, type_votes(file, NEW, NEW))
    assert read_tally(file) == (Result.IMPROVED, 7, 0, 0)


def test_ctrl_c_keeps_the_votes(tmp_path, monkeypatch):
    answers = ["t", "t"]

    def ask():
        if not answers:
            raise KeyboardInterrupt
        return answers.pop()

    monkeypatch.setattr("fairlead.apps.voting.terminal._ask", ask)
    assert "Votes saved: 2" in vote(write_votable_run(tmp_path, build_pairs(9))).stdout


def test_a_mistake_can_be_undone_and_other_input_is_asked_again(tmp_path):
    file = write_votable_run(tmp_path, build_pairs(60))
    vote(file, "u\n" + type_votes(file, OLD) + "u\n\n3\nyes\n T \n")
    assert [pair.winner for pair in file.read().voted] == ["tie"]


def test_ties_count_towards_the_limit_but_not_as_evidence(tmp_path):
    file = write_votable_run(tmp_path / "decided", build_pairs(60))
    vote(file, "t\n" * 30)
    vote(file, type_votes(file, *[NEW] * 7))
    assert read_tally(file) == (Result.IMPROVED, 7, 0, 30)

    file = write_votable_run(tmp_path / "undecided", build_pairs(60))
    output = vote(file, type_votes(file, *[NEW, OLD] * 5) + "t\n" * 50)
    assert read_tally(file) == (Result.UNCHANGED, 5, 5, 40)
    assert "undecided" in output.stdout and "--prompts" not in output.stdout


def test_identical_pairs_are_counted_but_not_shown(tmp_path):
    file = write_votable_run(tmp_path, build_pairs(10, after=f"{OLD}\n") + build_pairs(3, first=10))
    output = vote(file, type_votes(file, NEW, NEW, NEW))
    assert read_tally(file) == (Result.UNCHANGED, 3, 0, 0) and output.stderr.count("Response 1") == 3
    assert "needs 7 votes" in output.stderr and "10 of 13" in output.stdout and "--prompts" in output.stdout


def test_the_sides_are_random():
    assert 400 < sum(pair.shown[0].text == NEW for pair in build_pairs(1000)) < 600


def test_a_second_window_cannot_vote_on_the_same_pair_again(tmp_path):
    file = write_votable_run(tmp_path, build_pairs(9))
    shown = file.read().remaining[0]
    vote(file, "t\n")
    with pytest.raises(ConfigError, match="another window"), file.edit() as ballot:
        ballot.vote(shown.id, 0)
    assert len(file.read().voted) == 1


def test_votes_do_not_count_for_other_weights(tmp_path):
    file = write_votable_run(tmp_path, build_pairs(9))
    (tmp_path / "model/model.safetensors").write_bytes(b"other weights")
    assert type(file)(tmp_path).read().pairs == [] and len(file.read().pairs) == 9


def test_responses_cannot_control_the_terminal(tmp_path):
    output = vote(write_votable_run(tmp_path, build_pairs(9, after="[red]\x1b[2Jclear")))
    assert "\x1b[2J" not in output.stderr and "[red]" in output.stderr


def test_mistakes_are_reported_with_the_option_or_the_file(tmp_path):
    file = write_votable_run(tmp_path / "run", build_pairs(9))
    with pytest.raises(ConfigError, match="--reward"):
        vote(file, "", "--reward", "rule:length")
    with pytest.raises(ConfigError, match="other-model"):
        vote(file, "", "other-model")
    with pytest.raises(ConfigError, match="--prompts"):
        CliRunner().invoke(app, ["compare", str(file.run)], catch_exceptions=False)
    with pytest.raises(RunError, match="missing"):
        CliRunner().invoke(app, ["compare", str(tmp_path / "missing"), "--vote"], catch_exceptions=False)

    (stored,) = (file.run / "votes").glob("*.sqlite")
    stored.write_text('{"pairs": 1}')
    with pytest.raises(RunError, match=stored.name):
        vote(file)
