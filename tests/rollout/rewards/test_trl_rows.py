"""A TRL function gets its row as it is in the data, whatever the columns are called."""

import json

import pytest
from tests.tiny import build_tiny_tokenizer

from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.load import check_prompts
from fairlead.rollout.rows import build_sample_rows, rows_to_rollouts
from fairlead.types import Prompt, Rollout

QUESTION = [{"role": "user", "content": "Why?"}]


def score(function, rows, *, is_stored=False):
    renderer = Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)
    prompts, _ = load_records(rows, Prompt)
    ids = tuple(renderer.tokenizer.encode("Yes", add_special_tokens=False))
    rollouts = [Rollout(prompt, (), ids, (), True, "Yes") for prompt in prompts]
    if is_stored:
        rollouts = rows_to_rollouts(json.loads(json.dumps(build_sample_rows(rollouts, 1, renderer))), renderer)

    reward = open_reward(function, renderer, device=None)
    check_prompts(reward, prompts)
    return reward(rollouts).values


def record_arguments(rows, **options):
    received = {}

    def function(completions, completion_ids, trainer_state, log_metric, log_extra, **columns):
        received.update(columns, completions=completions)
        return [0] * len(completions)

    score(function, rows, **options)
    return received


@pytest.mark.parametrize("is_stored", [False, True])
def test_a_system_column_changes_neither_prompts_nor_completions(is_stored):
    rows = [{"prompt": "Why?"}, {"prompt": "How?", "system": "Be brief."}]
    expected = {"prompts": ["Why?", "How?"], "completions": ["Yes", "Yes"], "system": [None, "Be brief."]}
    assert record_arguments(rows, is_stored=is_stored) == expected


@pytest.mark.parametrize(
    ("row", "prompt"),
    [
        ({"prompt": "Why?", "context": "It rains."}, "Why?"),
        ({"prompt": "Why?", "history": [["Hello", "Hi"]]}, "Why?"),
        ({"prompt": "\n\nHuman: Why?\n\nAssistant:"}, "\n\nHuman: Why?\n\nAssistant:"),
        ({"prompt": QUESTION, "system_prompt": "Be brief."}, QUESTION),
        ({"instruction": "Add.", "input": "3 4", "system": "Be brief."}, "Add.\n\n3 4"),
        ({"question": "Why?", "System": "Be brief."}, "Why?"),
    ],
)
def test_columns_that_join_the_prompt_are_passed_too(row, prompt):
    received = record_arguments([row])
    assert received["prompts"] == [prompt]
    assert received["completions"] == ["Yes" if isinstance(prompt, str) else [{"role": "assistant", "content": "Yes"}]]
    assert all(received[name] == [value] for name, value in row.items() if name != "prompt")


def test_a_column_may_have_the_name_of_an_argument_of_other_functions():
    names = [
        "outputs",
        "samples",
        "tokenizer",
        "response_ids",
        "unstripped_outputs",
        "reasonings",
        "final_answers",
        "episodes",
    ]
    received = record_arguments([{"prompt": "Why?", **dict.fromkeys(names, 7)}])
    assert received == {"prompts": ["Why?"], "completions": ["Yes"], **{name: [7] for name in names}}


def test_a_function_may_require_such_a_column():
    def passes(completions, input, outputs):
        return [float(input == ["3 4"] and outputs == [["7"]])]

    assert score(passes, [{"instruction": "Add.", "input": "3 4", "outputs": ["7"]}]) == (1,)
    with pytest.raises(ConfigError, match="needs the column 'outputs'"):
        score(passes, [{"instruction": "Add.", "input": "3 4"}])
