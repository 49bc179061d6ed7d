"""The data decide the stages of `fairlead align`, and the user can override every choice."""

import json
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, prefer_kind, save_model, write_rows
from typer.testing import CliRunner

from fairlead.algorithms import find
from fairlead.apps.align.run import plan_alignment
from fairlead.apps.align.show import describe_plan
from fairlead.apps.cli import app
from fairlead.apps.pipeline import plan as resolve_stages
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import FairleadError
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.utils import system

ROWS = {
    "pairs": prefer_kind,
    "choices": lambda _: {"response_a": KIND, "response_b": COLD, "winner": "a"},
    "rankings": lambda _: {"responses": [KIND, "Yes.", COLD]},
    "rated pairs": lambda n: {"prompt": f"{n // 2}?", "response": [KIND, COLD][n % 2], "rating": 5 - n % 2},
    "attributes": lambda n: {"prompt": f"{n // 2}?", "response": [KIND, COLD][n % 2], "helpfulness": 4 - n % 2},
    "ratings": lambda n: {"response": f"Reply {n}", "rating": 1 + n % 4},
    "thumbs": lambda n: {"response": [KIND, COLD][n % 2], "thumbs": ["up", "down"][n % 2]},
    "sparse thumbs": lambda n: {"response": KIND, "thumbs": None if n < 20 else ["up", "down"][n % 2]},
    "all good": lambda _: {"response": KIND, "label": True},
    "demonstrations": lambda _: {"response": KIND},
    "prompts": lambda _: {},
    "numbers": lambda n: {"answer": n},
    "solutions": lambda n: {"answer": f"Add them.\n#### {n}"},
    "letters": lambda n: {"answer": "ABCD"[n % 4]},
    "text answers": lambda n: {"answer": KIND if n else "7"},
}


@pytest.fixture(scope="module")
def models(tmp_path_factory):
    folder = tmp_path_factory.mktemp("models")
    models = {name: save_model(folder / name) for name in ("chat", "base with a template")}
    for name, key, value in (
        ("", "eos_token_id", 0),
        ("generation_", "eos_token_id", 0),
        ("tokenizer_", "eos_token", "<pad>"),
    ):
        file = folder / "base with a template" / f"{name}config.json"
        file.write_text(json.dumps(json.loads(file.read_text()) | {key: value}))
    return models | {"base": save_model(folder / "base", None)}


@pytest.fixture
def plan(models, tmp_path, monkeypatch):
    def build(rows, settings=(), model="chat", count=100):
        data = write_rows(Path("my rows.jsonl"), ROWS.get(rows, rows), count)
        return plan_alignment({"model.path": models[model], "data.path": data} | dict(settings))

    monkeypatch.chdir(tmp_path)
    return build


def list_stages(plan):
    return " ".join(stage["stage"] for stage in describe_plan(plan)["stages"])


def resolve_commands(plan):
    commands = {each["stage"]: system.split_command(each["command"]) for each in describe_plan(plan)["stages"]}
    return {name: resolve(words[2], words[3:]).recipe for name, words in commands.items()}


@pytest.mark.parametrize(
    ("rows", "settings", "stages"),
    [
        *((rows, {}, "sft dpo reward ppo") for rows in ("pairs", "choices", "rankings", "rated pairs", "attributes")),
        *((rows, {}, "sft kto reward ppo") for rows in ("thumbs", "sparse thumbs")),
        ("ratings", {}, "judge sft kto reward ppo"),  # Their responses have the same wording.
        ("pairs", {"method": "ppo"}, "reward ppo"),
        ("pairs", {"method": "dpo"}, "dpo"),
        ("thumbs", {"method": "kto"}, "kto"),
        ("demonstrations", {}, "sft"),
        ("prompts", {"reward": {"rule": "length"}, "model.quantize": "4bit"}, "grpo"),
        ("prompts", {"ppo.reward": "rule:length"}, "ppo"),
        ("pairs", {"method": "dpo", "sft": True}, "sft dpo"),
        ("pairs", {"method": "grpo"}, "reward grpo"),
        ("thumbs", {"method": "ppo"}, "reward ppo"),
        ("all good", {"method": "sft"}, "sft"),
    ],
)
def test_the_data_decide_the_stages(plan, rows, settings, stages):
    assert list_stages(plan(rows, settings)) == stages
    assert not Path("runs").exists()


@pytest.mark.parametrize("model", ["base", "base with a template"])
def test_a_base_model_gets_sft_first(plan, model):
    recipes = resolve_commands(plan("pairs", model=model))
    assert [Path(recipe.model.path).name for recipe in recipes.values()] == [model, "sft", model, "dpo"]
    assert "keep_if_better" not in plan("pairs", model=model)["stages"]["sft"]
    assert list_stages(plan("pairs", {"sft": False}, model)) == "dpo reward ppo"


@pytest.mark.parametrize(
    ("rows", "count", "settings", "steps"),
    [
        ("pairs", 48, {}, (30, 30)),
        ("pairs", 200, {}, (40, 40)),
        ("pairs", 3000, {}, (100, None)),
        ("thumbs", 300, {}, (32, None)),
        ("pairs", 200, {"train.steps": 7}, (7, 7)),
        ("pairs", 200, {"dpo.train.epochs": 2}, (40, None)),
    ],
)
def test_the_offline_stages_share_the_steps_of_one_run_unless_the_user_sets_them(plan, rows, count, settings, steps):
    imitation, preference, *_ = plan(rows, settings, count=count)["stages"].values()
    assert (imitation["train.steps"], preference.get("train.steps")) == steps


@pytest.mark.parametrize(
    ("rows", "method", "other", "rule"),
    [
        ("numbers", "grpo", "sft", "numeric_answer"),
        ("solutions", "grpo", "sft", "numeric_answer"),
        ("letters", "grpo", "sft", "choice_answer"),
        ("text answers", "sft", "grpo", "text_answer"),
    ],
)
def test_the_reading_of_an_answer_column_is_named_and_can_be_changed(plan, rows, method, other, rule):
    plans = {method: plan(rows), other: plan(rows, {"method": other})}
    assert list(map(list_stages, plans.values())) == [method, other]
    assert f"method={other}" in plans[method]["about"]["notes"][0]
    assert plans["grpo"]["stages"]["grpo"]["grpo.reward"] == f"rule:{rule}"


def test_single_ratings_are_divided_in_the_middle(plan):
    assert {recipe.data.min_score for recipe in resolve_commands(plan("ratings")).values()} == {3}


def test_all_stages_hold_out_the_same_prompts(plan):
    """A tie is no pair, but it has a prompt, and a limit counts other rows for each kind of record."""

    def build_row(number):
        return {"prompt": f"{number // 3}?", "chosen": KIND, "rejected": KIND if number % 30 < 3 else f"No {number}."}

    splits = {}
    for name, recipe in resolve_commands(plan(build_row, {"data.limit": 150}, "base", 300)).items():
        _, training, heldout, _ = load_splits(recipe, find(name).record(recipe.settings), PythonInputs())
        splits[name] = (len(training), frozenset(map(prompt_key, heldout)))
    heldout = splits["reward"][1]
    assert splits == {"sft": (40, heldout), "reward": (120, heldout), "ppo": (40, heldout), "dpo": (120, heldout)}


def test_a_setting_applies_to_all_stages_or_to_the_one_that_it_names(plan):
    settings = {"seed": 3, "train.retention": True, "ppo.kl_coef": 0.2, "ppo.train.steps": 7}
    settings |= {"stages.dpo.dpo.beta": 0.3, "reward.model.path": "an/encoder", "model.quantize": "4bit"}
    _, dpo, reward, ppo = resolve_commands(plan("pairs", settings)).values()
    assert (reward.seed, ppo.seed, ppo.settings.kl_coef, ppo.train.steps, dpo.settings.beta) == (3, 3, 0.2, 7, 0.3)
    assert (reward.model.path, reward.model.quantize, reward.train.retention) == ("an/encoder", None, False)
    assert ppo.model.quantize.bits == 4 and "train.steps" in reward.auto


@pytest.mark.parametrize("listed", [["-kl_steering"], ["+retention"], []])
def test_a_stage_has_only_the_interventions_that_the_user_lists(plan, listed):
    kto = resolve_commands(plan("thumbs", {"train.interventions": listed}))["kto"]
    assert list(kto.train.interventions) == listed


@pytest.mark.parametrize(
    ("rows", "count", "settings", "message"),
    [
        ("prompts", 100, {}, "add the columns `chosen` and `rejected`"),
        ("pairs", 30, {}, "at least 8 more prompts"),
        ("pairs", 1, {}, "at least 37 more prompts"),
        ("pairs", 100, {"data.eval_fraction": 0}, "hold out more"),
        ("all good", 100, {}, "too few bad responses"),
        ("demonstrations", 100, {"method": "dpo"}, "cannot learn from the demonstrations"),
        ("pairs", 100, {"method": "pop"}, "ppo"),
        ("pairs", 100, {"method": "dpo", "reward": "rule:length"}, "does not use a reward"),
        ("pairs", 100, {"kto.beta": 0.2}, "the plan has only sft, dpo, reward, ppo"),
        ("pairs", 100, {"ppo.kl_coeff": 0.2}, "kl_coef"),
        ("pairs", 100, {"model.path": "./nowhere"}, "does not exist"),
        ("pairs", 100, {"data.path": None}, "data.path is not given"),
    ],
)
def test_a_mistake_is_reported_with_what_to_do(plan, rows, count, settings, message):
    with pytest.raises(FairleadError, match=message):
        plan(rows, settings, count=count)


def test_a_dry_run_can_save_an_ordinary_pipeline(models, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    paths = [f"model.path={models['chat']}", f"data.path={write_rows(Path('pairs.jsonl'), prefer_kind)}"]
    result = CliRunner().invoke(app, ["align", *paths, "--dry-run", "--save-plan", "plan.yaml"])
    assert "fairlead train ppo" in result.stdout and not Path("runs").exists()
    assert [name for name, *_ in resolve_stages("plan.yaml")] == ["sft", "dpo", "reward", "ppo", "result", "report"]


@pytest.mark.parametrize(
    ("model", "settings", "condition"),
    [("chat", {}, "sft"), ("chat", {"dpo.beta": 0.2}, None), ("chat", {"sft": True}, None), ("base", {}, None)],
)
def test_dpo_depends_on_the_flaws_of_an_sft_stage_that_the_plan_has_chosen(plan, model, settings, condition):
    assert plan("pairs", settings, model)["stages"]["dpo"].get("if_flawed") == condition
