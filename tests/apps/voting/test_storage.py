"""A ballot is a label database, into which the JSON file of an earlier version is moved."""

import json
from contextlib import closing

from tests.apps.voting.ballots import NEW, OLD, find_position, write_votable_run

from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.wins import measure_wins
from fairlead.run.ending.evidence_files import BALLOT_TASK, EvidenceFiles

RESULT = {"result": "no measurable change", "wins": 2, "losses": 1, "ties": 1, "text": "Blind votes are undecided."}


def test_an_earlier_ballot_is_moved_whole_and_counted_like_a_task(tmp_path):
    file = write_votable_run(tmp_path / "run", [])
    evidence = EvidenceFiles(file.run)
    responses = {"before": {"text": OLD, "finished": True}, "after": {"text": NEW, "finished": False}}
    pairs = [
        {"key": f"q{n}", "prompt": f"q{n}", **responses, "is_after_first": n % 2 == 0, "id": str(n), "winner": winner}
        for n, winner in enumerate(["after", "after", "before", "tie", None, None])
    ]
    stored = json.dumps({"pairs": pairs, "options": {"seed": 3}, "result": RESULT})
    evidence.former_ballot.parent.mkdir()
    evidence.former_ballot.write_text(stored)
    earlier, result = file.read(), evidence.read_votes()

    with file.edit():
        pass
    assert (file.read(), evidence.read_votes()) == (earlier, result) and not evidence.former_ballot.exists()
    assert evidence.former_ballot.with_suffix(".original.json").read_text() == stored

    with file.edit() as ballot:
        ballot.undo()
    with file.edit() as ballot:
        ballot.vote("3", find_position(ballot.remaining[0], OLD))
    with closing(Labels(evidence.ballot)) as labels:
        task = labels.read_labels(BALLOT_TASK), labels.read_comparisons(BALLOT_TASK)
    (standing,) = measure_wins(*task, [], ["before", "after"].index)
    votes = file.read().count_votes()
    assert [standing[key] for key in ("wins", "losses", "ties")] == [votes.wins, votes.losses, votes.ties] == [2, 2, 0]
