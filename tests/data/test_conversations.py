"""The rows of one conversation are held out together."""

import pytest

from fairlead.data.splitting.conversations import find_openers
from fairlead.data.splitting.heldout import prompt_key
from fairlead.results.tracking.upgrade import upgrade_manifest
from fairlead.run.inputs.data import PythonInputs, follow_manifest, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration

GREETING = [{"role": "user", "content": "Hi"}, {"role": "assistant", "content": "Hello"}]


def write_log(opening=(), sizes=range(1, 5)):
    def chat(number, size):
        return [{"role": role, "content": f"{number} {turn}"} for turn in range(size) for role in ("user", "assistant")]

    return [{"messages": [*opening, *chat(number, size)]} for number in range(40) for size in sizes]


def split(rows, manifest=()):
    inputs = follow_manifest(PythonInputs(data=rows), dict(manifest))
    _, *sides, _ = load_splits(resolve("sft").recipe, Demonstration, inputs)
    return [{record.response.split()[0] for record in side} - {"Hello"} for side in sides]


@pytest.mark.parametrize(
    "rows",
    [
        write_log(),
        write_log([{"role": "system", "content": "Help."}]),
        write_log(GREETING, range(5)),
        write_log(sizes=(4, 2)),
    ],
    ids=["plain", "system prompt", "common greeting", "some turns"],
)
def test_no_conversation_is_in_both_splits(rows):
    training, heldout = split(rows)
    assert training.isdisjoint(heldout) and len(heldout) in (7, 8)


def test_a_run_that_divided_conversations_keeps_its_split():
    training, heldout = split(write_log(), upgrade_manifest({"loader_version": 2}, {}))
    assert training & heldout


def test_rows_that_continue_no_other_row_keep_their_own_key():
    records = [Demonstration((*GREETING, {"role": "user", "content": str(number)}), "a") for number in range(3)]
    assert list(map(prompt_key, find_openers(records))) == list(map(prompt_key, records))
