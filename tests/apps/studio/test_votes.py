"""The studio's routes for blind votes. The command that samples the pairs is imitated."""

from tests.apps.studio.owner import Owner
from tests.apps.studio.owner import commands as commands
from tests.apps.voting.ballots import NEW, build_pairs, write_votable_run

from fairlead.apps.studio.jobs import Jobs
from fairlead.data.sources import read_rows
from fairlead.results.diagnostics.outcome import Result, read_verdict


def test_opening_a_ballot_starts_the_command_once_and_reports_its_error(tmp_path, commands, monkeypatch):
    write_votable_run(tmp_path / "run", [])
    commands.end = {"status": "failed", "error": "no prompts"}
    owner = Owner(tmp_path)
    assert owner.post("ballot/open", name="run")["problem"] == "no prompts"
    assert commands.started == [["compare", str(tmp_path / "run"), "--vote"]]

    next(tmp_path.glob(".studio/jobs/*/end.json")).unlink()
    monkeypatch.setattr(Jobs, "_find_runner", lambda *_: "a process")
    assert owner.post("ballot/open", name="run") == {"problem": None} and len(commands.started) == 1


def test_a_ballot_continues_with_the_prompts_of_a_file(tmp_path, commands):
    write_votable_run(tmp_path / "run", [])
    (tmp_path / "more.csv").write_text("ask\nWhich tea?\n")
    Owner(tmp_path).post("ballot/open", name="run", file=str(tmp_path / "more.csv"), roles={"ask": "prompt"})
    ((*_, option, file),) = commands.started
    assert (option, [row.data for row in read_rows(file)]) == ("--prompts", [{"prompt": "Which tea?"}])


def test_a_pair_does_not_reveal_its_models_and_gets_only_one_valid_vote(tmp_path):
    write_votable_run(tmp_path / "run", build_pairs(9))
    owner = Owner(tmp_path)
    state = owner.post("ballot/open", name="run")
    assert state["item"].keys() == {"id", "prompt", "answers", "plain", "html"} and "votes" not in state
    assert all(answer.keys() == {"text"} for answer in state["item"]["answers"])

    first = state["item"]["id"]
    assert "invalid choice" in owner.post("ballot/vote", name="run", item=first, choice=2)["error"]
    while item := state.get("item"):
        choice = [answer["text"] for answer in item["answers"]].index(NEW)
        state = owner.post("ballot/vote", name="run", item=item["id"], choice=choice)
        assert "another window" in owner.post("ballot/vote", name="run", item=first, choice=0)["error"]

    assert state["votes"]["wins"] == 7 and read_verdict(tmp_path / "run").result is Result.IMPROVED
    assert owner.post("ballot/undo", name="run") == state
