"""The rows of an environment may be equal or have no prompt, because `reset` makes the problem."""

import pytest

from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Prompt

EMPTY = ({"role": "user", "content": ""},)


def split(rows, *settings):
    inputs = PythonInputs(data=rows, objects={"environment_factory": dict})
    return load_splits(resolve("grpo", settings).recipe, Prompt, inputs)[1:3]


@pytest.mark.parametrize("row", [{}, {"prompt": ""}, {"prompt": list(EMPTY)}])
def test_rows_without_a_prompt_are_held_out_by_their_columns(row):
    training, heldout = split([row | {"seed": number} for number in range(20)] * 2)
    assert all(each.prompt == EMPTY for each in training) and (len(training), len(heldout)) == (32, 8)
    assert {each.columns["seed"] for each in training}.isdisjoint(each.columns["seed"] for each in heldout)


def test_a_single_row_is_repeated_for_training_and_for_evaluation():
    training, heldout = split([{"question": "Find it."}])
    assert (len(training), len(heldout), training[0].prompt) == (160, 128, "Find it.")


def test_rows_are_not_repeated_if_a_round_takes_all_of_them():
    assert len(split([{"prompt": "Find it."}] * 8, "grpo.rollout_size=all")[0]) == 8
