"""Stores the pairs of responses and the votes on them, and adds their result to the run's verdict.

A ballot is a labelling task in a label database of its own, which stays with the run. The terminal and the studio share
it, so a person can begin in one and continue in the other.
"""

from __future__ import annotations

import random
import secrets
import sqlite3
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any, Literal

from pydantic import TypeAdapter, ValidationError

from fairlead.apps.studio.labels import Labels
from fairlead.apps.voting.tally import count_votes
from fairlead.data.reading.comparisons import build_answer
from fairlead.data.sources.labels import TIE
from fairlead.errors import ConfigError, DataError, RunError
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.results.diagnostics.outcome import Result, Votes
from fairlead.results.diagnostics.sequential import MAX_VOTES
from fairlead.results.tracking import RunDirectory
from fairlead.results.tracking.results import get_run_folder
from fairlead.run.afterwards.revision import find_home
from fairlead.run.ending.evidence_files import (
    BALLOT_TASK,
    DAMAGED_BALLOT_HINT,
    EvidenceFiles,
    lock_evidence,
    publish_verdict,
    upgrade_evidence,
)
from fairlead.utils.files import move

Winner = Literal["before", "after", "tie"]
_VOTER = "me"


@dataclass(frozen=True, slots=True)
class Response:
    text: str
    finished: bool


@dataclass(slots=True)
class Pair:
    key: str
    """Pairs with the same key are the same question, which gets only one vote."""
    prompt: Any
    """A string or a list of messages."""
    before: Response
    after: Response
    # Each pair tosses its own coin, so that a person's preference for one side favours neither model.
    is_after_first: bool = field(default_factory=lambda: random.SystemRandom().random() < 0.5)
    id: str = field(default_factory=lambda: secrets.token_hex(8))
    winner: Winner | None = None

    @property
    def is_identical(self) -> bool:
        return self.before.text.strip() == self.after.text.strip()

    @property
    def shown(self) -> tuple[Response, Response]:
        return (self.after, self.before) if self.is_after_first else (self.before, self.after)


@dataclass(slots=True)
class Ballot:
    """The pairs in the order in which they are shown."""

    pairs: list[Pair]
    options: dict[str, Any] = field(default_factory=dict[str, Any])
    """The options of the command that sampled the latest pairs."""
    result: Votes | None = None
    """The tally when the pairs last ran out. An earlier one would reveal which model wrote the last choice."""

    @property
    def voted(self) -> list[Pair]:
        return [pair for pair in self.pairs if pair.winner is not None]

    @property
    def is_final(self) -> bool:
        """Whether the test has decided or reached its limit, so that further pairs would change nothing."""
        return self.count_votes().result is not Result.UNCHANGED or len(self.voted) >= MAX_VOTES

    @property
    def remaining(self) -> list[Pair]:
        """The pairs that may still be shown."""
        if self.is_final:
            return []
        unvoted = [pair for pair in self.pairs if pair.winner is None and not pair.is_identical]
        return unvoted[: MAX_VOTES - len(self.voted)]

    def replace_unvoted(self, pairs: Sequence[Pair]) -> None:
        """The votes stay, because starting again after bad ones would be a second chance at a false result."""
        by_key = {pair.key: pair for pair in self.voted}
        for pair in pairs:
            by_key.setdefault(pair.key, pair)
        self.pairs = list(by_key.values())

    def vote(self, pair_id: str, choice: int | str) -> None:
        """Vote on the next pair. ``choice`` is the position of the better response, 0 or 1, or "tie"."""
        pair = next(iter(self.remaining), None)
        if pair is None or pair.id != pair_id:
            raise ConfigError("the voting has moved on in another window", hint="reload the page or repeat the command")
        if choice not in (0, 1, "tie"):
            raise ConfigError(f"invalid choice {choice!r}", hint="use 0, 1 or tie")

        position_of_after = 0 if pair.is_after_first else 1
        if choice == "tie":
            pair.winner = "tie"
        else:
            pair.winner = "after" if choice == position_of_after else "before"

    def undo(self) -> None:
        """Withdraw the last vote, if there is one. Once the result has been shown, a new vote would not be blind."""
        if self.voted and self.remaining:
            self.voted[-1].winner = None

    def count_votes(self) -> Votes:
        votes = [(pair.key, None if pair.winner == TIE else pair.winner) for pair in self.voted]
        result, wins, losses, ties = count_votes(votes, "after")

        conclusion = {
            Result.IMPROVED: "prefer the trained model",
            Result.WORSE: "prefer the starting model",
            Result.UNCHANGED: "are undecided",
        }[result]
        text = f"Blind votes {conclusion}: {wins} for the trained model, {losses} against it and {ties} tied."
        if num_identical := sum(pair.is_identical for pair in self.pairs):
            text += f" The responses were identical for {num_identical} of {len(self.pairs)} prompts."
        return Votes(result, wins, losses, ties, text)


_BALLOT = TypeAdapter(Ballot)


class BallotFile:
    """The ballot on the model that a run has now. Its votes never count for another model that replaces it."""

    def __init__(self, run: Path) -> None:
        self.run = get_run_folder(run)
        self._directory = RunDirectory(self.run)
        if not self._directory.recipe.is_file() or weights_sha256(self._directory.model) is None:
            raise RunError(f"{run} is not a finished run", hint="pass a folder that `fairlead train` or `align` wrote")
        upgrade_evidence(self.run)
        self._files = EvidenceFiles(self.run)

    def read(self) -> Ballot:
        """Return the ballot, which has no pairs until they have been sampled."""
        former, database = self._files.former_ballot, self._files.ballot
        file = former if former.is_file() else database
        if not file.is_file():
            return Ballot([])
        try:
            if file == former:
                return _BALLOT.validate_json(former.read_bytes())
            with closing(Labels(database)) as labels:
                return _read_ballot(labels)
        except (DataError, ValidationError, sqlite3.DatabaseError) as error:
            raise RunError(f"{file} is damaged", DAMAGED_BALLOT_HINT) from error

    @contextmanager
    def edit(self) -> Iterator[Ballot]:
        """Save the changes of the block. If no pair is left to show, the result becomes part of the verdict."""
        with lock_evidence(self.run):
            if EvidenceFiles(self.run).fingerprint != self._files.fingerprint:
                raise RunError(
                    f"the model of {self.run} has been replaced since the voting began",
                    hint="the votes so far are kept for the earlier model; repeat the command to vote on the new one",
                )
            ballot = self.read()
            yield ballot

            is_complete = bool(ballot.voted) and not ballot.remaining
            if is_complete:
                ballot.result = ballot.count_votes()
            self._write(ballot)
            if is_complete:
                publish_verdict(self.run)

        if is_complete and (home := find_home(self.run)) is not None:
            with lock_evidence(home.path):
                publish_verdict(home.path)

    def _write(self, ballot: Ballot) -> None:
        former, database = self._files.former_ballot, self._files.ballot
        try:
            with closing(Labels(database)) as labels, labels.transaction():
                _write_ballot(labels, ballot)
        except sqlite3.DatabaseError as error:
            raise RunError(
                f"cannot write to {database}: {error}", "make room on its disk, or make it writable"
            ) from error
        if former.is_file():  # This comes last, so that an interrupted conversion is repeated.
            move(former, former.with_suffix(".original.json"))


def _read_ballot(labels: Labels) -> Ballot:
    """The notes have the pairs in their order, and the log has the votes."""
    stored = {key: labels.read_note(BALLOT_TASK, key, default) for key, default in asdict(Ballot([])).items()}
    choices = {label.action.item: label.action.choice for label in labels.read_labels(BALLOT_TASK)}
    comparisons = labels.read_comparisons(BALLOT_TASK)
    for pair in stored["pairs"]:
        if (choice := choices.get(pair["item"])) is not None:
            text = None if choice == TIE else comparisons[pair["item"]][1][int(choice)]["text"]
            pair["winner"] = next((model for model in ("before", "after") if pair[model]["text"] == text), TIE)
    return _BALLOT.validate_python(stored)


def _write_ballot(labels: Labels, ballot: Ballot) -> None:
    """Store the pairs, and append the votes and undos by which the ballot differs from the log."""
    if labels.find_present_name(BALLOT_TASK) is None:
        labels.create(BALLOT_TASK)
    winners = {pair.id: pair.winner for pair in _read_ballot(labels).pairs}

    pairs: list[dict[str, Any]] = []
    for pair in ballot.pairs:
        item = _write_vote(labels, pair, has_changed=pair.winner != winners.get(pair.id))
        pairs.append(asdict(pair) | {"winner": None, "item": item})
    for key, value in (asdict(ballot) | {"pairs": pairs}).items():
        labels.write_note(BALLOT_TASK, key, value)


def _write_vote(labels: Labels, pair: Pair, *, has_changed: bool) -> int | None:
    """Make a pair's winner the label of its comparison, and return the ID of that. A pair without a vote has none."""
    if pair.winner is None and not has_changed:
        return None

    models = ["after", "before"] if pair.is_after_first else ["before", "after"]
    answers = [
        build_answer(each.text, each.finished, model=model) for each, model in zip(pair.shown, models, strict=True)
    ]
    labels.add(BALLOT_TASK, [(pair.prompt, answers)])
    item, order = labels.find(BALLOT_TASK, pair.prompt, [each.text for each in pair.shown])
    if has_changed and (label := labels.find_label(BALLOT_TASK, _VOTER, item)) is not None:
        labels.withdraw(BALLOT_TASK, _VOTER, label.action.id)
    if has_changed and pair.winner is not None:
        labels.vote(BALLOT_TASK, item, _VOTER, TIE if pair.winner == TIE else models.index(pair.winner), order)
    return item
