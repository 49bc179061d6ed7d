"""Chooses the comparisons that a labeller sees, and records what they do.

Every label, repeat, correction and undo is appended to a log before the next comparison is shown. No row of it ever
changes, so a run can read the labels exactly as they were when it started.
"""

from __future__ import annotations

import heapq
import json
import random
import time
from collections.abc import Sequence
from itertools import islice
from typing import Any

from fairlead.apps.studio.drafts import OF_LABEL, OF_REPEAT, Draft, Drafts, get_slot
from fairlead.apps.studio.tasks import to_json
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


class Labels(Drafts):
    """The tasks in a label database, together with their labels."""

    def read_labels(self, task: str, person: str | None = None) -> list[Label]:
        with self._lock:
            return replay(read_actions(self._connection, task, person=person))

    def has_labelled(self, person: str) -> bool:
        return bool(self._query("select 1 from votes where person = ? limit 1", person))

    def find_label(self, task: str, person: str, item: int) -> Label | None:
        with self._lock:
            return self._read_progress(task).people[person].labels.get(item)

    def list_first_actions(self, task: str) -> set[int]:
        """Return the ID of each person's first action on each comparison, even if it was undone."""
        return {
            first for (first,) in self._query("select min(id) from votes where task = ? group by item, person", task)
        }

    def count(self, task: str, person: str = "") -> dict[str, Any]:
        """Return the numbers of comparisons, labels and labellers. `done` counts the comparisons of ``person``."""
        with self._lock:
            return self._read_progress(task).count(person, self.read_note(task, "rounds", []))

    def read_revision(self, task: str) -> int:
        with self._lock:
            return self._read_progress(task).last_action

    def can_redo(self, task: str, person: str) -> bool:
        with self._lock:
            return bool(self._read_progress(task).people[person].undone)

    def next(self, task: str, person: str, rng: random.Random, round_name: str | None = None) -> Item | None:
        """Return the next comparison for a labeller, or None if the task or the round has no more.

        One with a draft comes first. Then follows the most disputed unlabelled comparison, or a random one.
        Occasionally it is a repetition.
        """
        with self._lock:
            progress = self._read_progress(task)
            labels = progress.people[person].labels
            for draft in self.read_drafts(task, person).values():
                label = labels.get(draft.item)
                if draft.slot == OF_LABEL or (draft.slot == OF_REPEAT and _can_repeat(label)):
                    return self._show_draft(task, draft, label)

            if (item := progress.pick_unlabelled(person, round_name, rng)) is None:
                return None
            earlier = islice(reversed(labels.values()), MIN_REPEAT_DISTANCE, REPEAT_WINDOW)
            repeatable = [label.action.item for label in earlier if _can_repeat(label) and not label.repeats]
            repeatable = [each for each in repeatable if progress.is_in_round(each, round_name)]

        kind = Kind.LABEL
        if repeatable and rng.random() < REPEAT_PROBABILITY:
            kind, item = Kind.REPEAT, rng.choice(repeatable)
        prompt, answers = self._read_item(task, item)
        order = rng.sample(range(len(answers)), len(answers))
        return {"id": item, "prompt": prompt, "answers": [answers[i] for i in order], "order": order, "kind": kind}

    def save_draft(self, task: str, person: str, draft: Draft) -> None:
        with self.transaction():
            task = self.find_task(task)
            self._check_order(task, draft.item, draft.order)
            label = self.find_label(task, person, draft.item)
            if label and draft.slot == OF_LABEL and (draft.edited, draft.reason) == _get_texts(label.action):
                self._remove_draft(task, person, draft.item, draft.slot)
            else:
                self._put_draft(task, person, draft)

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
        token: str | None = None,
    ) -> int:
        """Store an answer and return its ID. Raises ConfigError if it is not possible for this comparison.

        ``choice`` is the index of the best response in the shown ``order``, or "tie", "bad" or "skip". ``edited`` is
        a better response that the labeller wrote. A page that got no reply sends its ``token`` again, and the new
        answer then replaces the one that may have been stored.
        """
        with self.transaction():
            task = self.find_task(task)
            self._check_order(task, item, order)
            is_index = isinstance(choice, int) and not isinstance(choice, bool) and 0 <= choice < len(order)
            if not is_index and choice not in OTHER_CHOICES:
                hint = f"use the index of a response or one of {', '.join(OTHER_CHOICES)}"
                raise ConfigError(f"invalid choice {choice!r}", hint)
            stored_choice = str(order[choice]) if isinstance(choice, int) else choice

            earlier = self._read_progress(task).people[person].actions.get(self._find_receipt(token))
            if earlier is not None and earlier.item == item:
                if earlier.content == (item, kind, stored_choice, edited, reason):
                    self._remove_draft(task, person, item, get_slot(kind))
                    return earlier.id
                self.withdraw(task, person, earlier.id)

            label = self.find_label(task, person, item)
            if kind is Kind.LABEL and label is not None:
                raise ConfigError(
                    "you have already labelled this comparison, perhaps in another window",
                    hint="reload the page to continue, or change the label under Review",
                )
            if kind in (Kind.UNDO, Kind.REWRITE) or (kind is Kind.REPEAT and not _can_repeat(label)):
                raise ConfigError("your labels have changed in another window", hint="reload the page to continue")

            self._remove_draft(task, person, item, get_slot(kind))
            details = {"shown": to_json(list(order)), "edited": edited, "reason": reason, "seconds": seconds}
            return self._append(token, task=task, item=item, person=person, kind=kind, choice=stored_choice, **details)

    def rewrite(self, task: str, item: int, person: str, repeat: int, edited: str | None) -> None:
        """Change the response that a person wrote on the repeat with the ID ``repeat``. None withdraws it."""
        with self.transaction():
            task = self.find_task(task)
            label = self.find_label(task, person, item)
            former = next((each for each in label.repeats if each.id == repeat), None) if label else None
            if former is None:
                raise ConfigError("your labels have changed in another window", hint="reload the page to continue")

            self._remove_draft(task, person, item, repeat)
            if edited != former.edited:
                self._append_copy(task, former._replace(kind=Kind.REWRITE, edited=edited, reason=former.edited))

    def undo(self, task: str, person: str, token: str | None = None) -> Item | None:
        """Reverse the person's last action, and return its comparison as they saw it. None means there is none.

        An undo that is sent again with the same ``token`` reverses nothing further.
        """
        with self.transaction():
            task = self.find_task(task)
            state = self._read_progress(task).people[person]
            if self._find_receipt(token) and state.undone:
                last = state.undone[-1]
            elif (last := next(reversed(state.actions.values()), None)) is not None:
                self.withdraw(task, person, last.id, token)
            else:
                return None

            restored = self.find_label(task, person, last.item)
            slot = get_slot(last.kind)
            draft = self.read_drafts(task, person).get((last.item, slot))
            if draft is None and (restored is None or last.kind is Kind.REPEAT):
                draft = Draft(last.item, slot, json.loads(last.shown), last.edited, last.reason)
            if draft is None:
                assert restored is not None
                return self._show(task, restored.action)
            self._put_draft(task, person, draft)  # The person gets their text back, to use it again.
            return self._show_draft(task, draft, restored)

    def withdraw(self, task: str, person: str, action: int, token: str | None = None) -> None:
        """Reverse one action, unless that has been done. Raises ConfigError if a later one builds on it."""
        with self.transaction():
            state = self._read_progress(task).people[person]
            if (target := state.actions.get(action)) is None:
                return
            if state.actions_by_item[target.item][-1] != target:
                raise ConfigError(
                    "you have changed this label since", hint=f"correct it under Review in the task {task}"
                )
            undo = {"kind": Kind.UNDO, "choice": Kind.UNDO, "reverses": action, "shown": "[]"}
            self._append(token, task=task, item=target.item, person=person, **undo)

    def redo(self, task: str, person: str) -> None:
        """Store the action that was undone last again. That is possible until the person does something else."""
        with self.transaction():
            task = self.find_task(task)
            if not (undone := self._read_progress(task).people[person].undone):
                raise ConfigError("you have no label to redo")
            action = undone[-1]
            self._append_copy(task, action)

            draft = self.read_drafts(task, person).get((action.item, get_slot(action.kind)))
            if draft is not None and (draft.edited, draft.reason) == _get_texts(action):
                self._remove_draft(task, person, draft.item, draft.slot)

    def list_history(
        self, task: str, person: str, *, only_skipped: bool = False, before: int = NEWEST
    ) -> tuple[int, list[Item]]:
        """Return the number of comparisons that a person has labelled or skipped, and one page of them, newest first.

        The page begins after the entry whose `action` is ``before``, so new labels do not shift it.
        """
        with self._lock:
            labels = self._read_progress(task).people[person].labels.values()
            labels = [each for each in labels if not only_skipped or each.action.choice == SKIP]
        older = (label for label in labels if label.action.id < before)
        drafts = self.read_drafts(task, person)

        def show(label: Label) -> Item:
            item = label.action.item
            draft = drafts.get((item, OF_LABEL))
            shown = self._show_draft(task, draft, label) if draft else self._show(task, label.action)
            repeats = [each for each in label.written if each != label.action]
            also_written = [{"repeat": each.id, "text": drafts.get((item, each.id), each).edited} for each in repeats]
            return shown | {"also_written": also_written}

        return len(labels), list(map(show, heapq.nlargest(PAGE_SIZE, older, key=lambda label: label.action.id)))

    def _show_draft(self, task: str, draft: Draft, label: Label | None) -> Item:
        """Return a comparison with the texts of a draft. If it has a label by now, a vote on it is a correction."""
        texts = {"edited": draft.edited, "reason": draft.reason, "has_draft": True}
        if label is not None and draft.slot == OF_LABEL:
            return self._show(task, label.action) | texts

        prompt, answers = self._read_item(task, draft.item)
        shown = {"id": draft.item, "prompt": prompt, "answers": [answers[i] for i in draft.order], "order": draft.order}
        return shown | texts | {"kind": Kind.LABEL if label is None else Kind.REPEAT, "choice": None}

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

    def _check_order(self, task: str, item: int, order: Sequence[int]) -> None:
        num_responses = len(self._read_item(task, item)[1])
        if sorted(order) != list(range(num_responses)):
            raise ConfigError(f"the order {list(order)} is not a permutation of {num_responses} responses")

    def _find_receipt(self, token: str | None) -> int:
        """Return the ID of the action that was stored with a token, or 0."""
        return next((vote for (vote,) in self._query("select vote from receipts where token = ?", token)), 0)

    def _append_copy(self, task: str, action: Action) -> None:
        self._append(task=task, **{key: value for key, value in action._asdict().items() if key != "id"})

    def _append(self, token: str | None = None, **fields: Any) -> int:
        fields["created"] = time.time()
        query = f"insert into votes ({', '.join(fields)}) values ({', '.join('?' * len(fields))})"
        number = int(self._connection.execute(query, tuple(fields.values())).lastrowid or 0)
        if token is not None:
            self._query("insert or replace into receipts values (?, ?)", token, number)
        return number


def _can_repeat(label: Label | None) -> bool:
    return label is not None and label.action.choice != SKIP


def _get_texts(action: Action) -> tuple[str | None, str | None]:
    return action.edited, action.reason
