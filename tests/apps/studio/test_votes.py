"""The studio's routes for blind votes. The command that samples the pairs is imitated."""

import subprocess
import sys

from tests.apps.studio.owner import Owner
from tests.apps.voting.ballots import NEW, build_pairs, write_votable_run

from fairlead.results.diagnostics.outcome import Result, read_verdict


def test_opening_a_ballot_starts_the_command_once_and_reports_its_error(tmp_path, monkeypatch):
    write_votable_run(tmp_path / "run", [])
    started = []
    popen = subprocess.Popen

    def start(command, **options):
        script = "import sys; sys.stdin.read(); sys.exit('error: no prompts')"
        started.append((command[3:], popen([sys.executable, "-c", script], **options | {"stdin": subprocess.PIPE})))
        return started[-1][1]

    monkeypatch.setattr(subprocess, "Popen", start)
    owner = Owner(tmp_path)
    assert [owner.post("ballot/open", name="run")["problem"] for _ in range(2)] == [None, None]
    ((arguments, process),) = started
    assert arguments == ["compare", str(tmp_path / "run"), "--vote"]

    process.communicate()
    assert owner.get("ballot", name="run")["problem"] == "no prompts"


def test_a_pair_does_not_reveal_its_models_and_gets_only_one_valid_vote(tmp_path):
    write_votable_run(tmp_path / "run", build_pairs(9))
    owner = Owner(tmp_path)
    state = owner.post("ballot/open", name="run")
    assert state["item"].keys() == {"id", "prompt", "answers", "html"} and "votes" not in state
    assert all(answer.keys() == {"text"} for answer in state["item"]["answers"])

    first = state["item"]["id"]
    assert "invalid choice" in owner.post("ballot/vote", name="run", item=first, choice=2)["error"]
    while item := state.get("item"):
        choice = [answer["text"] for answer in item["answers"]].index(NEW)
        state = owner.post("ballot/vote", name="run", item=item["id"], choice=choice)
        assert "another window" in owner.post("ballot/vote", name="run", item=first, choice=0)["error"]

    assert state["votes"]["wins"] == 7 and read_verdict(tmp_path / "run").result is Result.IMPROVED
    assert owner.post("ballot/undo", name="run") == state
