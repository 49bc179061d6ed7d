"""`fairlead compare --vote`: shows blind pairs in the terminal and reads one vote per line."""

from __future__ import annotations

import sys
from collections.abc import Mapping
from contextlib import suppress
from pathlib import Path
from typing import Any

from fairlead.apps.voting.ballot import Ballot, BallotFile, Pair
from fairlead.images.markers import hide_markers
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.runs import as_text
from fairlead.results.diagnostics.sequential import MIN_VOTES
from fairlead.results.diagnostics.voting import format_vote_command
from fairlead.utils import messages
from fairlead.utils.sanitize import escape_control_characters

CHOICES = {"1": 0, "2": 1, "t": "tie"}
MAX_REPEATED_CHARACTERS = 200
QUESTION = "Which is better? Enter 1, 2, t (tie), u (undo) or q (quit): "


def collect_votes(run: Path, options: Mapping[str, Any], device: str) -> Ballot:
    """Ask for votes until no pair is left or the person quits.

    ``options`` are the fields of `PairSettings` that the user has set. New ones replace the pairs without a vote.
    """
    file = BallotFile(run)
    ballot = file.read()
    is_continued = not options or (options == ballot.options and bool(ballot.remaining))
    if not ballot.pairs or not (is_continued or ballot.is_final):
        from fairlead.apps.voting.pairs import PairSettings, sample_pairs  # Continuing does not need torch.

        pairs = sample_pairs(file.run, PairSettings(**options), {pair.key for pair in ballot.voted}, device)
        with file.edit() as ballot:
            ballot.replace_unvoted(pairs)
            ballot.options = dict(options)
    else:
        with file.edit() as ballot:  # An interrupted command may have saved the last vote, but not the verdict.
            pass

    num_possible = len(ballot.voted) + len(ballot.remaining)
    if ballot.remaining and num_possible < MIN_VOTES:
        messages.log(f"A decision needs {MIN_VOTES} votes, but only {num_possible} of the pairs differ.")

    with suppress(KeyboardInterrupt):
        while ballot.remaining:
            pair = ballot.remaining[0]
            _show_pair(pair, f"Pair {len(ballot.voted) + 1} of at most {num_possible}")
            if (answer := _ask()) == "q":
                break
            with file.edit() as ballot:
                if answer == "u":
                    ballot.undo()
                else:
                    ballot.vote(pair.id, CHOICES[answer])
    return file.read()


def _show_pair(pair: Pair, title: str) -> None:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    table = Table(expand=True)
    for number in (1, 2):
        table.add_column(f"Response {number}", ratio=1, overflow="fold")
    cells = [
        Text(escape_control_characters(each.text.strip()) or "(empty)")
        + Text("" if each.finished else "\n(cut off at the length limit)", "dim")
        for each in pair.shown
    ]
    table.add_row(*cells)

    prompt = escape_control_characters(hide_markers(as_text(pair.prompt)))
    console = Console(stderr=True)
    console.print(Text(f"\n{title}", "bold"), Text(prompt), table, sep="\n")
    if len(console.render_lines(table)) > console.height - 3:  # The prompt has scrolled out of sight.
        console.print(Text(f"The prompt ends with: {prompt[-MAX_REPEATED_CHARACTERS:]}"))


def _ask() -> str:
    while True:
        print(QUESTION, end="", file=sys.stderr, flush=True)
        line = sys.stdin.readline()
        if not line:
            print(file=sys.stderr)
            return "q"
        answer = line.strip().lower()
        if answer in (*CHOICES, "u", "q"):
            return answer


def format_outcome(run: Path, ballot: Ballot) -> str:
    """The tally is withheld until the end, because it would reveal which model wrote the last choice."""
    if ballot.remaining:
        return f"Votes saved: {len(ballot.voted)}. To continue: {format_vote_command(run)}"

    lines = [ballot.count_votes().text]
    if not ballot.is_final:
        lines.append("No pair is left. To continue with other prompts, add --prompts FILE or a higher --num-prompts.")
    if title := read_verdict(run).title:
        lines.append(f"verdict: {title}")
    return "\n".join(lines)
