"""What a stage takes over from the model it starts from: its template, and the form of its adapter."""

from __future__ import annotations

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.end_to_end.rows import PAIRS, ROWS, SCRATCH, settings
from tests.tiny import tokenizer

import fairlead
from fairlead.algorithms.sft import ALGORITHM, Settings
from fairlead.config.resolve import ResolvedRecipe
from fairlead.errors import ConfigError
from fairlead.run.build import PythonInputs, choose_template, describe_template
from fairlead.run.manifest import fingerprint_inputs
from fairlead.run.resolve import resolve
from fairlead.types import Inputs, Preference, Text


class Judged(Settings):
    judge: str = ""


JUDGED = replace(
    ALGORITHM, name="judged", settings=Judged, inputs=lambda settings: Inputs(rewards={"judge": settings.judge})
)


@pytest.fixture(scope="module")
def sft(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of SFT with an adapter of rank 3 on the attention of the last layer."""
    folder = tmp_path_factory.mktemp("runs")
    base = fairlead.train(
        {"algorithm": "pretrain"}, settings("pretrain", folder, **{"model.scratch": SCRATCH}), data=ROWS["pretrain"]
    )
    form = {
        "model.adapter": {"rank": 3, "alpha": 6, "target_modules": "attention", "last_n_layers": 1},
        "model.path": str(base.path),
    }
    return fairlead.train({"algorithm": "sft"}, settings("sft", folder, **form), data=ROWS["sft"]).path


def adapter(resolved: ResolvedRecipe) -> dict[str, Any]:
    found = resolved.recipe.model.adapter
    assert found is not None
    return found.model_dump()


def test_an_adapter_continues_in_its_own_form_though_the_shipped_recipe_has_another(sft: Path) -> None:
    resolved = resolve("dpo", {"model.path": str(sft)})
    assert adapter(resolve("dpo"))["rank"] == 8
    assert {"rank": 3, "alpha": 6, "target_modules": "attention", "last_n_layers": 1}.items() <= adapter(
        resolved
    ).items()
    assert resolved.origins["model.adapter.rank"] == str(sft)
    assert adapter(resolve("dpo", {"model.path": str(sft), "model.adapter": "lora"}))["rank"] == 3


def test_another_rank_is_refused_before_anything_is_loaded(sft: Path) -> None:
    with pytest.raises(
        ConfigError, match=r"cannot continue with model.adapter.rank=4 \(it has 3\)\nhint: leave rank out"
    ):
        resolve("dpo", {"model.path": str(sft), "model.adapter.rank": 4})


def test_stages_follow_each_other_with_nothing_but_paths(sft: Path, tmp_path: Path) -> None:
    for algorithm in ("reward", "dpo"):
        given = {"model.path": str(sft), "run.directory": str(tmp_path), "train.steps": 1, "data.max_length": 64}
        run = fairlead.train(algorithm, given | {"data.eval_fraction": 0}, data=PAIRS)
        assert run.summary["status"] == "finished"


@pytest.mark.parametrize(
    ("trained", "chat", "prompt", "expected", "told"),
    [
        ("question-answer", True, "a", "question-answer", "runs/sft was trained with it"),
        (None, True, "a", "chat", "the tokenizer's own"),
        (None, False, "a", "plain", "the model has no template of its own"),
        (None, False, "turns", "hh", "the model has no template of its own"),
        ("plain", False, "turns", "hh", "the model has no template of its own"),
        ("plain", True, "a", "plain", "runs/sft was trained with it"),
    ],
)
def test_the_template_is_the_models_then_the_tokenizers_then_a_stated_one(
    trained: str | None, chat: bool, prompt: Any, expected: str, told: str
) -> None:
    recipe, made = resolve("dpo", {"model.path": "runs/sft"}).recipe, tokenizer()
    made.chat_template = "{{ messages }}" if chat else None
    turns = tuple({"role": role, "content": "a"} for role in ("user", "assistant", "user"))
    records = [Preference(turns if prompt == "turns" else prompt, "b", "c")]  # pyright: ignore[reportArgumentType]
    found = choose_template(recipe, made, trained, records)
    assert found == expected
    assert list(describe_template(recipe, made, trained, found)) == [
        f"template: {expected} ({told}"
        + ("; set data.template to choose another)" if told.startswith("the model") else ")")
    ]


def test_a_template_that_the_model_does_not_know_is_warned_of() -> None:
    recipe, made = resolve("dpo", {"model.path": "smol", "data.template": "hh"}).recipe, tokenizer()
    made.chat_template = "{{ messages }}"
    assert choose_template(recipe, made, None, [Text("a")]) == "hh"
    first, warning = describe_template(recipe, made, None, "hh")
    assert first == "template: hh (data.template)"
    assert warning.startswith("warning: data.template=hh, but smol expects chat (the tokenizer's own); ")


def test_what_an_algorithm_of_ones_own_reads_is_hashed_though_it_bears_another_name(sft: Path) -> None:
    given = {"algorithm": "tests.run.test_build:JUDGED", "judged": {"judge": str(sft)}}
    found = fingerprint_inputs(resolve(given).recipe, PythonInputs())
    assert found["judge"]["path"] == str(sft) and len(found["judge"]["sha256"]) == 64
