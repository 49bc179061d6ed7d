"""Tests of the reward settings in a recipe and of their error messages."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path
from typing import Any, get_args

import pytest
from pydantic import Field

from fairlead.config import Section
from fairlead.config.resolve import load_recipe
from fairlead.errors import ConfigError
from fairlead.models.heads import Combination
from fairlead.rollout.rewards.settings import (
    FunctionSource,
    ModelSource,
    RewardSource,
    RuleSource,
    UrlSource,
    model_paths,
    parse_source,
    sources,
)


class Settings(Section):
    reward: RewardSource | None = None
    eval_rewards: dict[str, RewardSource] = Field(default_factory=dict)


def _resolve(*overrides: str, **settings: Any) -> Any:
    recipe = {"algorithm": "mine", "mine": settings}
    return load_recipe(recipe, overrides, settings_of=lambda name: (name, Settings))


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("runs/reward", ModelSource(path="runs/reward")),
        ("owner/name", ModelSource(path="owner/name")),
        ("my.module:function", FunctionSource(function="my.module:function")),
        ("rule:length", RuleSource(rule="length")),
        ("http://localhost:8000/score", UrlSource(url="http://localhost:8000/score")),
        ("https://scores.example", UrlSource(url="https://scores.example")),
    ],
)
def test_the_short_form_of_each_source_is_parsed(text: str, expected: object) -> None:
    assert parse_source(text) == expected
    assert _resolve(reward=text).recipe.settings.reward == text


def test_an_existing_path_with_a_colon_is_parsed_as_a_path(tmp_path: Path) -> None:
    (tmp_path / "a:b").mkdir()
    assert parse_source(f"{tmp_path}/a:b") == ModelSource(path=f"{tmp_path}/a:b")


def test_run_is_an_alias_of_path_and_the_key_determines_the_source_type() -> None:
    reward = [
        "runs/a",
        {"run": "runs/b", "weight": 0.5},
        {"path": ["a", "b"], "combine": "minimum"},
        {"function": "m:f", "workers": 2},
        {"rule": "length", "arguments": {"max": 3}, "name": "short"},
        {"url": "http://h", "retries": 0},
    ]
    parsed = sources(_resolve(reward=reward).recipe.settings.reward)
    assert parsed == [
        ModelSource(path="runs/a"),
        ModelSource(path="runs/b", weight=0.5),
        ModelSource(path=("a", "b"), combine="minimum"),
        FunctionSource(function="m:f", workers=2),
        RuleSource(rule="length", arguments={"max": 3}, name="short"),
        UrlSource(url="http://h", retries=0),
    ]
    assert [source.called for source in parsed if not callable(source)] == ["a", "b", "ensemble", "m:f", "short", "h"]
    assert model_paths(reward) == ["runs/a", "runs/b", "a", "b"]


def test_a_resolved_recipe_survives_a_round_trip() -> None:
    reward = [{"run": "runs/b", "label": "good"}, "rule:length", {"url": "http://h"}, {"function": "m:f"}]
    first = _resolve(reward=reward, eval_rewards={"x": {"rule": "length"}, "y": ["rule:length", "m:f"]})
    reloaded = load_recipe(first.as_dict(), settings_of=lambda name: (name, Settings))
    assert reloaded.recipe.settings == first.recipe.settings
    assert reloaded.as_dict() == first.as_dict()


def test_overrides_can_set_keys_inside_a_source() -> None:
    settings = _resolve("mine.reward.arguments.max=9", reward={"rule": "length"}).recipe.settings
    assert settings.reward == RuleSource(rule="length", arguments={"max": 9})
    assert _resolve("mine.reward={rule: length, weight: 2}").recipe.settings.reward.weight == 2


@pytest.mark.parametrize(
    ("reward", "message"),
    [
        ("rule:lenght", r"^mine\.reward.*: unknown rule 'lenght'; did you mean 'length'\?"),
        ({"rule": "lenght"}, r"^mine\.reward.*: unknown rule 'lenght'; did you mean 'length'\?"),
        ({"rul": "length"}, r"^mine\.reward.*: a reward needs one of the keys path \(or run\), function"),
        ({"weight": 2}, r"one of the keys path \(or run\), function, rule, url and judge"),
        ({"path": "a", "lable": "x"}, r"^mine\.reward.*: unknown key 'lable'; did you mean 'label'\?"),
        ({"path": "a", "run": "b"}, r"run is an alias of path"),
        ({"path": "a", "rule": "length"}, r"path and rule are mutually exclusive"),
        ({"rule": "length", "timeout": 3}, r"timeout is a setting of function and url, not of rule"),
        ({"rule": "length", "batch_size": 3}, r"batch_size is a setting of path and function and url, not of rule"),
        ({"path": "a", "use": "logits"}, r"^mine\.reward\.use.*: input should be 'probability' or 'logit'"),
        ({"path": ["a"]}, r"an ensemble needs at least two members, got \['a'\]"),
        ({"path": ["a", "b"], "label": "x"}, r"label, use and inputs apply to a single model"),
        ({"path": "a", "combine": "mean", "disagreement_weight": 1}, r"no effect with combine=mean"),
        ({"function": "m"}, r"^mine\.reward\.function.*should match pattern"),
        ({"url": "ftp://h"}, r"^mine\.reward\.url.*should match pattern"),
        (["rule:length", {"rule": "lenght"}], r"^mine\.reward\.1.*: unknown rule 'lenght'"),
        ([], r"^mine\.reward.*: list should have at least 1 item"),
        (3, r"one of the keys path \(or run\), function, rule, url and judge"),
    ],
)
def test_an_invalid_source_is_reported_with_its_key(reward: object, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        _resolve(reward=reward)


def test_the_python_api_accepts_functions_paths_and_mappings() -> None:
    assert sources([len, Path("runs/a"), {"rule": "length"}, None]) == [
        len,
        ModelSource(path="runs/a"),
        RuleSource(rule="length"),
    ]
    with pytest.raises(ConfigError, match="invalid reward 3: a reward needs one of the keys path"):
        sources([3])


def test_the_combine_options_match_those_of_multi_head_models() -> None:
    literal, _ = get_args(ModelSource.model_fields["combine"].annotation)
    assert get_args(literal) == get_args(Combination)


@pytest.mark.sample("settings")
@pytest.mark.parametrize("module", ["settings", "calls"])
def test_reward_settings_and_calls_do_not_import_torch(module: str) -> None:
    code = f"import fairlead.rollout.rewards.{module}, sys; print({{'torch', 'transformers'}} & set(sys.modules))"
    process = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert process.stdout.strip() == "set()"
