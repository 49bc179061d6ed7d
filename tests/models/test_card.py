"""Tests that the model card reflects the files of the run and contains no local paths."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Any

import pytest
import yaml

from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.models.saving.card import write_card
from fairlead.models.saving.save import save_model
from tests.families import build_prepared_base

RECIPE: dict[str, Any] = {
    "algorithm": "dpo",
    "seed": 3,
    "run": {"name": "dpo", "directory": "/home/someone/runs"},
    "model": {"path": "/home/someone/runs/sft", "adapter": {"method": "lora", "rank": 8}, "quantize": {"bits": 4}},
    "optim": {"name": "adamw", "learning_rate": 5e-5, "schedule": "cosine"},
    "train": {"epochs": 1.0, "steps": None, "batch_size": 32},
    "tracking": {"console": True},
    "dpo": {"beta": 0.1, "reward": None},
}
MANIFEST: dict[str, Any] = {
    "versions": {"fairlead": "0.1.0", "torch": "2.13.0"},
    "parameters": {"total": 1_000_000, "trainable": 6_500},
    "data": {"train": {"read": 1342, "kept": 1170, "cut": 1, "dropped": {"too long": 170, "empty": 2}}},
}


def create_run(folder: Path) -> Path:
    prepared = folder / "prepared"
    prepared.mkdir()
    about = {"kind": "hh-rlhf", "source": "https://example.org/hh", "licence": "MIT", "research_only": False}
    (prepared / "manifest.json").write_text(json.dumps(about))
    run = folder / "dpo"
    (run / "evaluation").mkdir(parents=True)
    recipe = {**RECIPE, "data": {"path": str(prepared), "template": "hh", "max_length": 384}}
    (run / "recipe.yaml").write_text(yaml.safe_dump(recipe, sort_keys=False))
    inputs = {"data.path": {"path": str(prepared), "sha256": "ab12"}}
    (run / "manifest.json").write_text(json.dumps({**MANIFEST, "inputs": inputs}))
    return run


def write_and_read_card(folder: Path, run: Path | None, **options: Any) -> tuple[dict[str, Any], str]:
    write_card(folder, run, **options)
    text = (folder / "README.md").read_text("utf-8")
    _, front_matter, body = text.split("---\n", 2)
    return yaml.safe_load(front_matter), body


def test_a_card_lists_the_base_model_data_licence_method_and_versions(tmp_path: Path) -> None:
    run = create_run(tmp_path)
    model = tmp_path / "model"
    model.mkdir()
    (model / "config.json").write_text('{"architectures": ["LlamaForCausalLM"]}')
    front_matter, body = write_and_read_card(model, run)
    assert front_matter == {
        "library_name": "transformers",
        "pipeline_tag": "text-generation",
        "tags": ["fairlead", "dpo"],
    }
    for line in (
        "# dpo\n",
        "This model was trained from sft with dpo.\n",
        "- prepared: hh-rlhf, https://example.org/hh, licence: MIT, sha256 ab12\n",
        "- train: 1,342 records read, 172 dropped, 1 truncated\n",
        "- dpo, adapters (method lora, rank 8) on a quantised base (bits 4), seed 3\n",
        "- 6,500 of 1,000,000 parameters trained\n",
        "- `optim.learning_rate: 5e-05`\n",
        "- `dpo.beta: 0.1`\n",
        "- the training data is licensed under: MIT\n",
        "- fairlead 0.1.0, torch 2.13.0\n",
    ):
        assert line in body, line
    assert "train.steps" not in body  # It is not set in the recipe.
    assert "/home/someone" not in body
    assert str(tmp_path) not in body


def test_a_mutable_dataset_is_listed_with_its_revision(tmp_path: Path) -> None:
    run = create_run(tmp_path)
    for path, display_name in (("owner/pairs", "owner/pairs"), ("studio:/home/someone/runs/mine", "mine")):
        recipe = yaml.safe_load((run / "recipe.yaml").read_text())
        (run / "recipe.yaml").write_text(yaml.safe_dump(recipe | {"data": {"path": path}}))
        manifest = json.loads((run / "manifest.json").read_text())
        inputs = {"data.path": {"path": path, "revision": "57"}}
        (run / "manifest.json").write_text(json.dumps(manifest | {"inputs": inputs}))
        body = write_and_read_card(tmp_path, run)[1]
        assert f"- {display_name}: licence not stated, revision 57\n" in body and "/home" not in body


def test_results_are_listed_with_confidence_intervals_when_available(tmp_path: Path) -> None:
    run = create_run(tmp_path)
    summary: dict[str, Any] = {"status": "interrupted", "metrics": {"eval/loss": {"mean": 0.61, "low": None, "n": 1}}}
    (run / "summary.json").write_text(json.dumps(summary))
    assert "## Results" not in write_and_read_card(tmp_path, run)[1]
    (run / "summary.json").write_text(json.dumps({**summary, "status": "finished"}))
    assert "| eval/loss | 0.61 |  |  |" in write_and_read_card(tmp_path, run)[1]
    metrics = {"win_rate": {"mean": 0.625, "low": 0.5, "high": 0.75, "n": 64}, "kl": {}}
    (run / "evaluation" / "metrics.json").write_text(json.dumps({"metrics": metrics}))
    body = write_and_read_card(tmp_path, run)[1]
    assert "| win_rate | 0.625 | 0.5 to 0.75 | 64 |" in body
    assert "eval/loss" not in body
    assert "| kl" not in body


def test_the_card_of_a_merge_names_its_base_on_the_hub_and_the_differences(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text('{"architectures": ["LlamaForSequenceClassification"]}')
    check: dict[str, Any] = {"quantity": "scores", "largest": 1.5e-5, "mean": 3e-6, "bound": 2e-2, "number": 10}
    check["against_original"] = {"largest": 0.5, "mean": 0.125, "number": 10}
    merged = {
        "adapters": [{"path": "/x"}],
        "base": {"path": "owner/base"},
        "dtype": "float16",
        "quantised": {"bits": 4, "type": "nf4"},
        "into": "quantised",
        "verification": check,
        "versions": {"peft": "0.21.2"},
    }
    front_matter, body = write_and_read_card(tmp_path, None, merged=merged)
    assert (front_matter["base_model"], front_matter["pipeline_tag"]) == ("owner/base", "text-classification")
    assert "compared with its adapters on 10 scores: largest difference 1.5e-05, mean 3e-06, bound 0.02\n" in (body)
    assert "- compared with the adapters on the original base: largest difference 0.5, mean 0.12\n" in body
    assert "the licence of owner/base also applies" in body


def test_only_the_card_of_an_adapter_says_how_to_merge_it(tmp_path: Path) -> None:
    assert "fairlead merge" not in write_and_read_card(tmp_path, None)[1]
    (tmp_path / "adapter_config.json").write_text(json.dumps({"base_model_name_or_path": "owner/base"}))
    assert "`fairlead merge FOLDER --out MERGED`" in write_and_read_card(tmp_path, None)[1]


def test_the_card_of_an_adapter_names_peft_as_its_library(tmp_path: Path) -> None:
    settings = {"base_model_name_or_path": "owner/base", "task_type": "SEQ_CLS"}
    (tmp_path / "adapter_config.json").write_text(json.dumps(settings))
    front_matter, _ = write_and_read_card(tmp_path, None)
    assert front_matter == {
        "library_name": "peft",
        "pipeline_tag": "text-classification",
        "tags": ["fairlead"],
        "base_model": "owner/base",
    }


@pytest.mark.parametrize("adapter", [None, AdapterSection(rank=2)])
def test_the_example_code_in_the_card_generates_text(
    adapter: AdapterSection | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    base = build_prepared_base("llama")
    base.model.save_pretrained(tmp_path / "base")
    base.model.name_or_path = str(tmp_path / "base")
    models = Models(base, ("policy", "reference") if adapter else ("policy",), adapter=adapter)
    renderer = Renderer(models.tokenizer, template="question-answer", max_length=200)
    save_model(models, tmp_path / "model", template="question-answer", chat_template=renderer.chat_template)
    _, body = write_and_read_card(tmp_path / "model", None)
    program = re.search(r"```python\n(.+?)```", body, re.DOTALL)
    assert program is not None
    monkeypatch.chdir(tmp_path / "model")
    capsys.readouterr()
    exec(program[1].replace("max_new_tokens=64", "max_new_tokens=4"), {})
    assert capsys.readouterr().out
