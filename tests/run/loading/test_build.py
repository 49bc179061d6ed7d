"""A stage inherits the template and the adapter configuration of the model that it starts from."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.end_to_end.rows import PAIRS, ROWS, SCRATCH, build_run_settings
from tests.tiny import build_tiny_tokenizer

import fairlead
from fairlead.algorithms.sft import ALGORITHM, Settings
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError
from fairlead.run.inputs.rendering import choose_template, describe_template
from fairlead.run.loading.build import PythonInputs
from fairlead.run.loading.manifest import fingerprint_inputs
from fairlead.run.settings.resolve import resolve
from fairlead.types import Inputs, Preference, Text


class JudgedSettings(Settings):
    judge: str = ""


JUDGED = replace(
    ALGORITHM, name="judged", settings=JudgedSettings, inputs=lambda settings: Inputs(rewards={"judge": settings.judge})
)


@pytest.fixture(scope="module")
def sft(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return an SFT run with a rank-3 adapter on the attention of the last layer."""
    folder = tmp_path_factory.mktemp("runs")
    base = fairlead.train(
        {"algorithm": "pretrain"},
        build_run_settings("pretrain", folder, **{"model.scratch": SCRATCH}),
        data=ROWS["pretrain"],
    )
    overrides = {
        "model.adapter": {"rank": 3, "alpha": 6, "target_modules": "attention", "last_n_layers": 1},
        "model.path": str(base.path),
    }
    return fairlead.train({"algorithm": "sft"}, build_run_settings("sft", folder, **overrides), data=ROWS["sft"]).path


def get_adapter_config(resolved: ResolvedRecipe) -> dict[str, Any]:
    config = resolved.recipe.model.adapter
    assert config is not None
    return config.model_dump()


def test_a_continued_adapter_keeps_its_configuration_instead_of_the_recipe_default(sft: Path) -> None:
    resolved = resolve("dpo", {"model.path": str(sft)})
    assert get_adapter_config(resolve("dpo"))["rank"] == 8
    assert {"rank": 3, "alpha": 6, "target_modules": "attention", "last_n_layers": 1}.items() <= get_adapter_config(
        resolved
    ).items()
    assert resolved.origins["model.adapter.rank"] == str(sft)
    assert get_adapter_config(resolve("dpo", {"model.path": str(sft), "model.adapter": "lora"}))["rank"] == 3


def test_another_rank_is_refused_before_anything_is_loaded(sft: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"cannot continue with model.adapter.rank=4 \(it has 3\)\nhint: leave rank out"
    ):
        resolve("dpo", {"model.path": str(sft), "model.adapter.rank": 4})


def test_stages_can_be_chained_by_passing_only_paths(sft: Path, tmp_path: Path) -> None:
    for algorithm in ("reward", "dpo"):
        overrides = {"model.path": str(sft), "run.directory": str(tmp_path), "train.steps": 1, "data.max_length": 64}
        run = fairlead.train(algorithm, overrides | {"data.eval_fraction": 0}, data=PAIRS)
        assert run.summary["status"] == "finished"


@pytest.mark.parametrize(
    ("trained", "chat", "prompt", "expected", "reason"),
    [
        ("question-answer", True, "a", "question-answer", "runs/sft was trained with it"),
        (None, True, "a", "chat", "the tokenizer's own"),
        (None, False, "a", "plain", "the model has no template of its own"),
        (None, False, "turns", "hh", "the model has no template of its own"),
        ("plain", False, "turns", "hh", "the model has no template of its own"),
        ("plain", True, "a", "plain", "runs/sft was trained with it"),
    ],
)
def test_the_template_comes_from_the_model_then_the_tokenizer_then_a_default(
    trained: str | None, chat: bool, prompt: Any, expected: str, reason: str
) -> None:
    recipe, tok = resolve("dpo", {"model.path": "runs/sft"}).recipe, build_tiny_tokenizer()
    tok.chat_template = "{{ messages }}" if chat else None
    turns = tuple({"role": role, "content": "a"} for role in ("user", "assistant", "user"))
    records = [Preference(turns if prompt == "turns" else prompt, "b", "c")]  # pyright: ignore[reportArgumentType]
    template = choose_template(recipe, tok, trained, records)
    assert template == expected
    assert list(describe_template(recipe, tok, trained, template)) == [
        f"template: {expected} ({reason}"
        + ("; set data.template to choose another)" if reason.startswith("the model") else ")")
    ]


def test_a_template_that_differs_from_that_of_the_model_gives_a_warning() -> None:
    recipe, tok = resolve("dpo", {"model.path": "smol", "data.template": "hh"}).recipe, build_tiny_tokenizer()
    tok.chat_template = "{{ messages }}"
    assert choose_template(recipe, tok, None, [Text("a")]) == "hh"
    first, warning = describe_template(recipe, tok, None, "hh")
    assert first == "template: hh (data.template)"
    assert warning.startswith("warning: data.template=hh, but smol expects chat (the tokenizer's own); ")


def test_the_inputs_of_a_custom_algorithm_are_fingerprinted(sft: Path) -> None:
    recipe = {"algorithm": "tests.run.loading.test_build:JUDGED", "judged": {"judge": str(sft)}}
    fingerprints = fingerprint_inputs(resolve(recipe).recipe, PythonInputs())
    assert fingerprints["judge"]["path"] == str(sft) and len(fingerprints["judge"]["sha256"]) == 64
