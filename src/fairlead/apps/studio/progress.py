"""Keeps the state of a labelling task in memory, so that the time to save a label does not grow with their number."""

from __future__ import annotations

import random
import sqlite3
from collections import Counter, defaultdict
from typing import Any

from fairlead.data.sources.labels import OTHER_CHOICES, SKIP, Action, Kind, Label, iter_log, replay


class Person:
    """The progress of one labeller in a task."""

    def __init__(self) -> None:
        self.actions: dict[int, Action] = {}
        """The actions that have not been undone, by their ID, oldest first."""
        self.actions_by_item = defaultdict[int, list[Action]](list)
        self.labels: dict[int, Label] = {}
        """The label of each comparison, the most recently changed last."""
        self.undone: list[Action] = []
        """The actions that can be redone, the next one last."""
        self.done = Counter[str | None]()
        """The number of labelled or skipped comparisons in each round."""
        self.totals = Counter[str]()
        self.queues: dict[str | None, tuple[list[int], list[int]]] = {}
        """The disputed and the other comparisons that are left in a round. Labelled ones are removed lazily."""


class Progress:
    """The state of one task. Its comparisons and its log only grow, so `update` reads just the new rows."""

    def __init__(self, connection: sqlite3.Connection, task: str) -> None:
        self._connection = connection
        self._task = task
        self._last_item = self.last_action = 0
        self._rounds: dict[int, str | None] = {}
        self._sizes = Counter[str | None]()
        self._ordering: object = None
        self._disputes: dict[int, float] = {}
        self.people = defaultdict[str, Person](Person)

    def update(self, ordering: object) -> None:
        """Take in what any process has stored since. ``ordering`` changes whenever the table of disputes does."""
        # A comparison belongs to the round whose model wrote the response that is stored second.
        query = "select id, json_extract(answers, '$[1].model') from items where task = ? and id > ? order by id"
        new_items = self._connection.execute(query, (self._task, self._last_item)).fetchall()
        for item, round_name in new_items:
            self._last_item, self._rounds[item] = item, round_name
            self._sizes[round_name] += 1

        if new_items or ordering != self._ordering:
            self._ordering = ordering
            query = "select item, nats from disputes where task = ?"
            self._disputes = dict(self._connection.execute(query, (self._task,)))
            for person in self.people.values():
                person.queues.clear()

        for action in iter_log(self._connection, self._task, after=self.last_action):
            self._apply(self.people[action.person], action)
            self.last_action = action.id

    def _apply(self, person: Person, action: Action) -> None:
        if action.kind is not Kind.UNDO:
            item = action.item
            person.actions[action.id] = action
            person.actions_by_item[item].append(action)
            is_redo = bool(person.undone) and person.undone.pop().content == action.content
            if not is_redo:
                person.undone.clear()
        elif (undone := person.actions.pop(action.reverses or 0, None)) is not None:
            item = undone.item
            person.actions_by_item[item].remove(undone)
            person.undone.append(undone)
            for round_name in person.queues.keys() & {None, self._rounds.get(item)}:
                person.queues[round_name][0 if item in self._disputes else 1].append(item)
        else:
            return

        if (former := person.labels.pop(item, None)) is not None:
            self._count(person, former, -1)
        for label in replay(person.actions_by_item[item]):
            person.labels[item] = label
            self._count(person, label, 1)

    def _count(self, person: Person, label: Label, sign: int) -> None:
        person.done[self._rounds.get(label.action.item)] += sign
        person.totals["labels"] += sign * (label.action.choice != SKIP)
        person.totals["preferences"] += sign * (label.action.choice not in OTHER_CHOICES)
        person.totals["written"] += sign * len(label.written)

    def count(self, name: str, rounds: list[str]) -> dict[str, Any]:
        person, everyone = self.people.get(name, Person()), self.people.values()
        by_round = [{"name": each, "items": self._sizes[each], "done": person.done[each]} for each in rounds]
        return {
            "items": len(self._rounds),
            "done": len(person.labels),
            **{key: sum(each.totals[key] for each in everyone) for key in ("labels", "preferences", "written")},
            "people": sum(each.totals["labels"] > 0 for each in everyone),
            "rounds": [each for each in by_round if each["items"]],
        }

    def is_in_round(self, item: int, round_name: str | None) -> bool:
        return round_name is None or self._rounds[item] == round_name

    def pick_unlabelled(self, name: str, round_name: str | None, rng: random.Random) -> int | None:
        """Return the most disputed comparison that a person has not labelled, or else a random one."""
        person = self.people[name]
        if round_name not in person.queues:
            left = [item for item in self._rounds if item not in person.labels and self.is_in_round(item, round_name)]
            disputed = sorted((item for item in left if item in self._disputes), key=self._disputes.__getitem__)
            person.queues[round_name] = disputed, [item for item in left if item not in self._disputes]

        disputed, others = person.queues[round_name]
        while queue := disputed or others:
            if queue is others:
                index = rng.randrange(len(others))
                others[index], others[-1] = others[-1], others[index]
            if queue[-1] not in person.labels:
                return queue[-1]
            queue.pop()
        return None
