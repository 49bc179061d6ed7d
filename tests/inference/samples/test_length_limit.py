"""Tests that long responses take no room from the prompts when a finished model is sampled."""

import pytest
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings

import fairlead
from fairlead.errors import ConfigError
from fairlead.evaluation.opening import open_model
from fairlead.run.inputs.data_length import extend_length_limit, fit_all_prompts
from fairlead.run.settings.resolve import resolve
from fairlead.run.train import train
from fairlead.types import Prompt

CONTEXT = 1024
TRAINED_LIMIT = 48


@pytest.fixture(scope="module")
def run(tmp_path_factory):
    settings = build_run_settings("sft", tmp_path_factory.mktemp("runs")) | {
        "model.scratch": SCRATCH | {"context_length": CONTEXT},
        "data.max_length": TRAINED_LIMIT,
        "optim.learning_rate": "auto",
        "train.num_samples": 0,
    }
    return train({"algorithm": "sft"}, settings, data=ROWS["sft"]).path


def test_a_model_that_is_not_a_run_responds_to_every_prompt_that_fits_its_context(run):
    prompts = ["Why?", "~" * 700, "~" * CONTEXT]
    rows = fairlead.generate(run / "model", prompts, max_new_tokens=2)
    assert [row["prompt"] for row in rows] == prompts[:2]


def test_the_limit_follows_the_prompts_and_not_a_long_context(run):
    opened = open_model(run)
    recipe = fit_all_prompts(opened.recipe, opened.tokenizer, opened.template, [Prompt("~" * 700)], 131_072)
    assert 700 <= recipe.data.max_length < 750


def test_a_run_generates_more_tokens_than_its_rows_had(run):
    rows = fairlead.generate(run, ["Why?", "~" * 100], max_new_tokens=TRAINED_LIMIT)
    assert [row["prompt"] for row in rows] == ["Why?"]


@pytest.mark.parametrize("folder", [".", "model"])
def test_a_limit_in_the_command_is_kept(run, folder):
    with pytest.raises(ConfigError, match="max_length=32 leaves no room"):
        fairlead.generate(run / folder, ["Why?"], {"data.max_length": 32}, max_new_tokens=32)


@pytest.mark.parametrize(("new_tokens", "room"), [(8, TRAINED_LIMIT), (512, TRAINED_LIMIT), (CONTEXT - 10, 10)])
def test_an_evaluation_keeps_the_room_for_prompts_within_the_context(run, new_tokens, room):
    assert open_model(run).renderer(new_tokens).max_prompt_length == room


@pytest.mark.parametrize(("new_tokens", "limit"), [(10, 100), (40, 100), (70, 130)])
def test_the_limit_of_an_online_run_already_includes_its_own_responses(run, new_tokens, limit):
    recipe = {
        "algorithm": "grpo",
        "model": {"path": str(run)},
        "data": {"path": "prompts.jsonl", "max_length": 100},
        "grpo": {"max_new_tokens": 40, "reward": "rule:length"},
    }
    assert extend_length_limit(resolve(recipe).recipe, new_tokens, str(run)) == limit
