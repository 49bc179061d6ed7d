"""Which interventions a run gets from its settings, and how a dry run states its objective."""

import json

import pytest
from typer.testing import CliRunner

from fairlead.apps.cli.verbs import app
from fairlead.config.interventions import NAMES
from fairlead.errors import ConfigError
from fairlead.run.interventions.catalog import CATALOG, choose_interventions, warn_of_obstacles
from fairlead.run.interventions.objective import preview_job, preview_objective
from fairlead.run.interventions.opening import UNITS
from fairlead.run.settings.resolve import resolve

JUDGE = {"judge": "http://127.0.0.1:1/v1", "rubric": "Decline."}
CORRECTIONS = [
    "reward_bound",
    "repetition_penalty",
    "off_topic_penalty",
    "unfinished_penalty",
    "formatting_penalty",
]
STEERED = ["kl_steering", "growing_length_limit"]
GENERIC = "sft dpo simpo cpo orpo kto bco ppo rloo reinforce grpo online-dpo raft rejection-sampling rft distill"


def choose(recipe, settings=()):
    return choose_interventions(preview_job(resolve(recipe, settings)))


def test_each_name_has_one_entry_and_one_module():
    assert list(CATALOG) == list(UNITS) == list(NAMES)
    assert [unit.__module__ for unit in UNITS.values()] == [f"fairlead.run.interventions.{name}" for name in NAMES]


@pytest.mark.parametrize("reward", ["module:function", "rule:length", "http://127.0.0.1:1/score", [JUDGE]])
@pytest.mark.parametrize(
    "recipe", ["ppo", "rloo", "reinforce", "grpo", "online-dpo", "raft", "rejection-sampling", "rft"]
)
def test_a_function_a_rule_a_server_or_a_judge_is_optimised_as_written(recipe, reward):
    section = resolve(recipe).section
    resolved = resolve(recipe, {f"{section}.reward": reward})
    assert {CATALOG[name].changes for name in choose_interventions(preview_job(resolved))} == {"rate", "length"}
    changes = ("clean", "discard", "missing_eos_penalty", "reward_clip", "drop_responses")
    assert not any(getattr(resolved.recipe.settings, name, None) for name in changes)


@pytest.mark.parametrize(
    ("recipe", "settings", "names"),
    [
        ("sft", {}, []),
        ("reward", {}, []),
        ("dpo", {}, ["preferred_likelihood"]),
        ("dpo", {"optim.kl_budget": 8}, ["preferred_likelihood", "kl_steering"]),
        ("dpo", {"dpo.loss": {"sigmoid": 1, "sft": 1}}, []),
        ("kto", {"optim.learning_rate": 1e-4}, ["preferred_likelihood"]),
        ("ppo", {"ppo.reward": "runs/reward"}, [*CORRECTIONS, *STEERED, "stop_when_overoptimised"]),
        ("ppo", {"ppo.reward": ["runs/reward", JUDGE]}, ["reward_bound", *STEERED]),
        ("ppo", {"ppo.reward": ["runs/reward", "rule:length"]}, ["reward_bound", *STEERED]),
        ("grpo", {}, STEERED),
        ("grpo", {"grpo.reward": "runs/reward", "train.safeguards": False}, STEERED),
        ("grpo", {"grpo.max_new_tokens": 64, "train.steps": 9}, ["kl_steering"]),
        ({"algorithm": "ppo"}, {"ppo.reward": "runs/reward"}, []),
    ],
)
def test_the_defaults_correct_only_reward_models_and_losses(recipe, settings, names):
    assert choose(recipe, settings) == names


@pytest.mark.parametrize(
    ("key", "value"),
    [
        ("train.safeguards", True),
        ("train.retention", "auto"),
        ("train.select_model", True),
        ("grpo.pace", "heldout"),
        ("train.interventions", "+stop_at_plateau"),
    ],
)
def test_an_unknown_value_is_refused_with_the_name_of_its_setting(key, value):
    with pytest.raises(ConfigError, match=key):
        resolve("grpo", {key: value})


@pytest.mark.parametrize("recipe", GENERIC.split())
def test_an_empty_list_removes_every_default(recipe):
    resolved = resolve(recipe, {"train.safeguards": "auto", "train.interventions": []})
    assert choose_interventions(preview_job(resolved)) == []
    assert [warning.split()[0] for warning in resolved.warnings] == ["train.safeguards"]


@pytest.mark.parametrize("name", NAMES)
def test_each_intervention_can_be_added_and_removed_alone(name):
    recipe = "dpo" if name == "preferred_likelihood" else "ppo"
    settings = {"train.early_stopping_patience": 2} if name == "early_stopping" else {}
    settings |= {"ppo.reward": "runs/reward"} if recipe == "ppo" else {}
    defaults = set(choose(recipe, settings))
    assert set(choose(recipe, settings | {"train.interventions": [f"+{name}"]})) == defaults | {name}
    assert set(choose(recipe, settings | {"train.interventions": [f"-{name}"]})) == defaults - {name}
    assert choose(recipe, settings | {"train.interventions": [name]}) == [name]


def test_a_setting_that_asks_for_one_intervention_adds_it_to_any_list():
    settings = ["train.interventions=[]", "train.retention=true", "train.save_best=true"]
    assert choose("dpo", settings) == ["retention", "save_best"] and not resolve("dpo", settings).warnings


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ("[-repetiton_penalty]", "did you mean 'repetition_penalty'"),
        ("[retention,-repetition_penalty]", "but not both"),
        ("[+retention,-retention]", "retention is both added and removed"),
        ("false", "valid tuple"),
    ],
)
def test_a_wrong_list_is_refused(value, message):
    with pytest.raises(ConfigError, match=f"train.interventions.*{message}"):
        resolve("ppo", [f"train.interventions={value}"])


def test_an_intervention_or_a_budget_that_cannot_apply_gets_a_warning():
    (warning,) = warn_of_obstacles(preview_job(resolve("dpo", ["train.interventions=+repetition_penalty"])))
    assert "repetition_penalty does not apply" in warning
    (warning,) = resolve("dpo", ["train.interventions=-kl_steering", "optim.kl_budget=3"]).warnings
    assert warning.startswith("optim.kl_budget") and "kl_steering" in warning


def test_the_objective_names_the_algorithms_own_terms_and_filters():
    assert preview_objective(preview_job(resolve("sft"))) == ["Objective: the unchanged loss of sft (loss=nll)."]
    first, _ = preview_objective(preview_job(resolve("raft", ["raft.reward=rule:length", "raft.discard=[hashes]"])))
    assert first == "Objective: the reward, optimised by raft (discard=[hashes])."
    first, _ = preview_objective(preview_job(resolve("ppo", ["ppo.reward=rule:length"])))
    assert first == "Objective: the reward as written, optimised by ppo (kl_coef=0.05)."


def test_a_dry_run_states_the_objective():
    text = CliRunner().invoke(app, ["train", "dpo", "--dry-run"]).stdout
    assert (
        "# default. Objective: the loss of dpo (loss=sigmoid, beta=0.1), with a likelihood term for the preferred"
        in text
    )
    assert text.endswith("train.interventions=[] removes all interventions.\n")

    entries = json.loads(CliRunner().invoke(app, ["train", "dpo", "--dry-run", "--json"]).stdout)
    assert entries["train.interventions"]["chosen"] == ["preferred_likelihood"]
