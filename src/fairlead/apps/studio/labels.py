"""Chooses the comparisons that a labeller sees, and records what they do.

Every label, repeat, correction and undo is appended to a log before the next comparison is shown. No row of it ever
changes, so a run can read the labels exactly as they were when it started.
"""

from __future__ import annotations

import json
import random
import time
from collections.abc import Sequence
from typing import Any

from fairlead.apps.studio.tasks import Tasks, to_json
from fairlead.data.sources.labels import NEWEST, OTHER_CHOICES, SKIP, Action, Kind, Label, read_actions, replay
from fairlead.errors import ConfigError

REPEAT_PROBABILITY = 0.05
"""The probability of showing a comparison again, to measure how consistent a labeller is."""
MIN_REPEAT_DISTANCE = 10
"""The minimum number of labels between a comparison and its repetition."""
REPEAT_WINDOW = 200
"""Repetitions are chosen from this many of the labeller's most recent labels."""
PAGE_SIZE = 20
"""The number of comparisons on one page of a person's history."""

Item = dict[str, Any]
"""A comparison as one labeller sees it. It has an `id`, a `prompt`, the `answers` in their shown order, the stored
index of each as `order`, and the `kind` of action that a vote on it is.
"""


class Labels(Tasks):
    """The tasks in a label database, together with their labels."""

    def read_labels(self, task: str, person: str | None = None) -> list[Label]:
        with self._lock:
            return replay(read_actions(self._connection, task, person=person))

    def has_labelled(self, person: str) -> bool:
        return bool(self._query("select 1 from votes where person = ? limit 1", person))

    def count(self, task: str, person: str = "") -> dict[str, Any]:
        """Return the numbers of comparisons, labels and labellers. `done` counts the comparisons of ``person``."""
        labels = self.read_labels(task)
        answers = [label.action for label in labels if label.action.choice != SKIP]
        done = {label.action.item for label in labels if label.action.person == person}

        def count_items(round_name: str | None) -> dict[str, int]:
            items = self.list_ids(task, round_name)
            return {"items": len(items), "done": len(done.intersection(items))}

        rounds = [{"name": name, **count_items(name)} for name in self.read_note(task, "rounds", [])]
        return {
            **count_items(None),
            "labels": len(answers),
            "preferences": sum(action.choice not in OTHER_CHOICES for action in answers),
            "written": sum(len(label.written) for label in labels),
            "people": len({action.person for action in answers}),
            "rounds": [each for each in rounds if each["items"]],
        }

    def next(self, task: str, person: str, rng: random.Random, round_name: str | None = None) -> Item | None:
        """Return the next comparison for a labeller, or None if the task or the round has no more.

        This is the most disputed unlabelled comparison, or a random one. Occasionally it is a repetition.
        """
        labels = self.read_labels(task, person)
        items = set(self.list_ids(task, round_name))
        if not (unseen := items - {label.action.item for label in labels}):
            return None

        earlier = [label for label in labels[-REPEAT_WINDOW:-MIN_REPEAT_DISTANCE] if label.action.item in items]
        repeatable = [label.action.item for label in earlier if label.action.choice != SKIP and not label.repeats]
        if repeatable and rng.random() < REPEAT_PROBABILITY:
            kind, item = Kind.REPEAT, rng.choice(repeatable)
        else:
            disputed = self._query("select item from disputes where task = ? order by nats desc", task)
            kind, item = Kind.LABEL, next((each for (each,) in disputed if each in unseen), rng.choice([*unseen]))

        prompt, answers = self._read_item(task, item)
        order = rng.sample(range(len(answers)), len(answers))
        return {"id": item, "prompt": prompt, "answers": [answers[i] for i in order], "order": order, "kind": kind}

    def vote(
        self,
        task: str,
        item: int,
        person: str,
        choice: int | str,
        order: Sequence[int],
        *,
        kind: Kind = Kind.LABEL,
        edited: str | None = None,
        reason: str | None = None,
        seconds: float | None = None,
    ) -> int:
        """Store an answer and return its ID. Raises ConfigError if it is not possible for this comparison.

        ``choice`` is the index of the best response in the shown ``order``, or "tie", "bad" or "skip". ``edited`` is
        a better response that the labeller wrote.
        """
        with self.transaction():
            task = self.find_task(task)
            num_responses = len(self._read_item(task, item)[1])
            if sorted(order) != list(range(num_responses)):
                raise ConfigError(f"the order {list(order)} is not a permutation of {num_responses} responses")
            is_index = isinstance(choice, int) and not isinstance(choice, bool) and 0 <= choice < num_responses
            if not is_index and choice not in OTHER_CHOICES:
                hint = f"use the index of a response or one of {', '.join(OTHER_CHOICES)}"
                raise ConfigError(f"invalid choice {choice!r}", hint)

            label = next((each for each in self.read_labels(task, person) if each.action.item == item), None)
            if kind is Kind.LABEL and label is not None:
                raise ConfigError(
                    "you have already labelled this comparison, perhaps in another window",
                    hint="reload the page to continue, or change the label under Review",
                )
            if kind is Kind.UNDO or (kind is Kind.REPEAT and (label is None or label.action.choice == SKIP)):
                raise ConfigError("your labels have changed in another window", hint="reload the page to continue")

            stored_choice = str(order[choice]) if isinstance(choice, int) else choice
            details = {"shown": to_json(list(order)), "edited": edited, "reason": reason, "seconds": seconds}
            return self._append(task=task, item=item, person=person, kind=kind, choice=stored_choice, **details)

    def undo(self, task: str, person: str) -> Item | None:
        """Reverse the person's last action, and return its comparison as they saw it. None means there is none."""
        with self.transaction():
            task = self.find_task(task)
            if not (actions := read_actions(self._connection, task, person=person)):
                return None
            *earlier, last = actions
            undo = {"kind": Kind.UNDO, "choice": Kind.UNDO, "reverses": last.id, "shown": "[]"}
            self._append(task=task, item=last.item, person=person, **undo)

            restored = next((label for label in replay(earlier) if label.action.item == last.item), None)
            if restored is None or last.kind is Kind.REPEAT:  # The person gets their text back, to use it again.
                return self._show(task, last) | {"kind": last.kind if restored else Kind.LABEL, "choice": None}
            return self._show(task, restored.action)

    def list_history(
        self, task: str, person: str, *, only_skipped: bool = False, before: int = NEWEST
    ) -> tuple[int, list[Item]]:
        """Return the number of comparisons that a person has labelled or skipped, and one page of them, newest first.

        The page begins after the entry whose `action` is ``before``, so new labels do not shift it.
        """
        labels = [each for each in self.read_labels(task, person) if not only_skipped or each.action.choice == SKIP]
        page = [label for label in reversed(labels) if label.action.id < before][:PAGE_SIZE]
        return len(labels), [
            self._show(task, label.action) | {"also_written": [a.edited for a in label.written if a != label.action]}
            for label in page
        ]

    def _show(self, task: str, action: Action) -> Item:
        """Return a comparison with its answer, for correction. An integer `choice` is an index into the shown order."""
        prompt, answers = self._read_item(task, action.item)
        order = json.loads(action.shown)
        return {
            "id": action.item,
            "prompt": prompt,
            "answers": [answers[index] for index in order],
            "order": order,
            "kind": Kind.CORRECTION,
            "action": action.id,
            "choice": action.choice if action.choice in OTHER_CHOICES else order.index(int(action.choice)),
            "edited": action.edited,
            "reason": action.reason,
            "created": action.created,
        }

    def _read_item(self, task: str, item: int) -> tuple[Any, list[dict[str, Any]]]:
        if not (rows := self._query("select prompt, answers from items where task = ? and id = ?", task, item)):
            raise ConfigError(f"there is no comparison with the ID {item} in {task}", hint="reload the page")
        return json.loads(rows[0][0]), json.loads(rows[0][1])

    def _append(self, **fields: Any) -> int:
        fields["created"] = time.time()
        query = f"insert into votes ({', '.join(fields)}) values ({', '.join('?' * len(fields))})"
        return int(self._connection.execute(query, tuple(fields.values())).lastrowid or 0)
