"""SFT, reward, PPO and DPO stages chain their adapters on one base model without merging.

The reference of each stage is the model that it starts from.
"""

from __future__ import annotations

import hashlib
import json
import math
import shutil
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import PAIRS, PROMPTS, ROWS, SCRATCH, brevity, build_run_settings
from tests.tiny import CPU

import fairlead
from fairlead.config import ModelSection
from fairlead.data.rendering.render import Tree
from fairlead.errors import ConfigError
from fairlead.evaluation import evaluate
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.measure import measure_tokens

ADAPTER = {"rank": 2}
VALUE = {"backbone": "adapter", "init_from": "reward"}


def _train(algorithm: str, folder: Path, **more: Any) -> Path:
    overrides = build_run_settings(algorithm, folder, **{"data.template": "auto", **more})
    return fairlead.train({"algorithm": algorithm}, overrides, data=ROWS[algorithm]).path


def _read_notes(run: Path) -> list[str]:
    return json.loads((run / "manifest.json").read_text())["notes"]


def _compute_logprobs(run: Path, section: dict[str, Any]) -> torch.Tensor:
    config = ModelSection(path=str(run), **section)
    base = load_base(config, load_tokenizer(str(run)), None, seed=0, device=CPU)
    models = Models(base, ("policy",), adapter=config.adapter)
    return measure_tokens(models, [Tree((3, 4, 5), ((6, 7, 8),))], temperature=1.0, budget=64)["behaviour_logprobs"][0]


@pytest.mark.sample("None")
@pytest.mark.parametrize("quantize", [None, "4bit"])
def test_sft_reward_ppo_and_dpo_chain_on_one_base(quantize: str | None, tmp_path: Path) -> None:
    if quantize:
        pytest.importorskip("bitsandbytes")
    common: dict[str, Any] = {"model.adapter": ADAPTER, "model.quantize": quantize, "model.roles": "shared"}
    first = {"model.scratch": SCRATCH | {"hidden_size": 64}, "data.template": "question-answer"}
    base = _train("pretrain", tmp_path, **first)
    weights = (base / "model" / "model.safetensors").read_bytes()
    sft = _train("sft", tmp_path, **{"model.path": str(base), "data.template": "question-answer"}, **common)
    reward = _train("reward", tmp_path, **{"model.path": str(sft)}, **common)
    ppo = _train("ppo", tmp_path, **{"model.path": str(sft), "ppo.reward": str(reward), "ppo.value": VALUE}, **common)
    dpo = _train("dpo", tmp_path, **{"model.path": str(ppo)}, **common)

    base_path = base / "model"
    for run in (sft, reward, ppo, dpo):
        saved = json.loads((run / "model" / "adapter_config.json").read_text())
        meta = json.loads((run / "model" / "fairlead.json").read_text())
        assert saved["base_model_name_or_path"] == meta["base"]["path"] == str(base_path)
        assert meta["base"]["sha256"] == hashlib.sha256(weights).hexdigest()
        assert not (run / "model" / "model.safetensors").exists()
    assert (base_path / "model.safetensors").read_bytes() == weights
    for run, start in ((ppo, sft), (dpo, ppo)):
        digest = hashlib.sha256((start / "model" / "adapter_model.safetensors").read_bytes()).hexdigest()
        assert f"reference: the frozen adapter {start / 'model'}, sha256 {digest}" in _read_notes(run)
    digest = hashlib.sha256((reward / "model" / "adapter_model.safetensors").read_bytes()).hexdigest()
    assert f"reward: on the policy's base, the frozen adapter {reward / 'model'}, sha256 {digest}" in _read_notes(ppo)

    first_row = json.loads((ppo / "metrics.jsonl").read_text().splitlines()[0])
    assert first_row["eval/kl"] == pytest.approx(0, abs=1e-4)  # The reference is the initial policy.
    measured = evaluate(
        [sft, reward, ppo, dpo], prompts=PROMPTS, pairs=PAIRS[:4], num_prompts=2, max_new_tokens=12, reference=sft
    )
    assert measured["ppo"]["kl"]["mean"] != 0
    assert "accuracy" in measured["reward"]


def test_full_fine_tuning_merges_the_adapter_it_starts_from(tmp_path: Path) -> None:
    base = _train("pretrain", tmp_path, **{"model.scratch": SCRATCH, "data.template": "question-answer"})
    sft = _train("sft", tmp_path, **{"model.path": str(base), "model.adapter": ADAPTER})
    merged = _compute_logprobs(sft, {})
    torch.testing.assert_close(_compute_logprobs(sft, {"adapter": ADAPTER}), merged, atol=1e-5, rtol=0)
    dpo = _train("dpo", tmp_path, **{"model.path": str(sft), "optim.learning_rate": 1e-12})
    note = "reference: log-probabilities of the initial model, computed before the first step"
    assert note in _read_notes(dpo)
    first, *_ = [json.loads(line) for line in (dpo / "metrics.jsonl").read_text().splitlines()]
    assert first["eval/loss"] == pytest.approx(math.log(2), abs=1e-6)  # The policy equals the reference.
    torch.testing.assert_close(_compute_logprobs(dpo, {}), merged, atol=1e-5, rtol=0)


def test_a_full_reward_model_cannot_initialise_a_value_adapter(tmp_path: Path) -> None:
    base = _train("pretrain", tmp_path, **{"model.scratch": SCRATCH, "data.template": "question-answer"})
    reward = _train("reward", tmp_path, **{"model.path": str(base)})
    more = {"model.path": str(base), "model.adapter": ADAPTER, "ppo.reward": str(reward), "ppo.value": VALUE}
    with pytest.raises(
        ConfigError,
        match=r"needs a reward model that shares the policy's base model: it is a full model, not an adapter",
    ):
        _train("ppo", tmp_path, **more)
    assert not (tmp_path / "ppo").exists()


@pytest.mark.slow
def test_a_resumed_run_with_four_roles_matches_an_uninterrupted_run(tmp_path: Path) -> None:
    base = _train("pretrain", tmp_path, **{"model.scratch": SCRATCH, "data.template": "question-answer"})
    sft = _train("sft", tmp_path, **{"model.path": str(base), "model.adapter": ADAPTER})
    reward = _train("reward", tmp_path, **{"model.path": str(base), "model.adapter": ADAPTER})
    more = {"model.path": str(sft), "model.adapter": ADAPTER, "ppo.reward": str(reward), "ppo.value": VALUE}
    more |= {"train.save_every": 1, "train.keep_checkpoints": 9}
    run = _train("ppo", tmp_path, **more)
    (run / "model").rename(tmp_path / "whole")
    (run / "summary.json").unlink()
    for step in (3, 4):
        shutil.rmtree(run / "checkpoints" / f"step-{step:06d}")
    assert _train("ppo", tmp_path, **more) == run
    for name in ("adapter_model.safetensors", "value/adapter_model.safetensors", "value_head.safetensors"):
        assert (run / "model" / name).read_bytes() == (tmp_path / "whole" / name).read_bytes()


LAYOUTS: dict[str, tuple[dict[str, Any], str, set[str]]] = {
    "layers": ({"ppo.value": {"backbone": "layers", "num_layers": 1}}, "a frozen copy of all weights", {"layers"}),
    "model": ({"ppo.value": {"backbone": "model"}}, "a frozen copy of all weights", {"layers"}),
    "hydra": ({"model.num_layers_unfrozen": 1}, "a frozen copy of the last layer; the other layers are shared", set()),
    "four copies": (
        {"ppo.value": {"backbone": "model"}, "model.adapter": ADAPTER, "model.roles": "separate"},
        "a copy of ",
        {"adapter_model", "adapter_config"},
    ),
}


@pytest.mark.sample("layers")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_ppo_trains_with_each_value_and_reference_layout_and_saves_the_value_files(layout: str, tmp_path: Path) -> None:
    more, reference, files = LAYOUTS[layout]
    base = _train("pretrain", tmp_path, **{"model.scratch": SCRATCH, "data.template": "question-answer"})
    overrides = build_run_settings("ppo", tmp_path, **{"data.template": "auto", "model.path": str(base), **more})
    run = fairlead.train({"algorithm": "ppo"}, overrides, data=ROWS["ppo"], reward=brevity).path
    assert any(note.startswith(f"reference: {reference}") for note in _read_notes(run))
    rows = [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]
    assert rows[0]["eval/kl"] == pytest.approx(0, abs=1e-5)
    assert rows[-1]["eval/kl"] != 0 and all(math.isfinite(row["loss"]) for row in rows[1:])
    assert {path.stem for path in (run / "model" / "value").glob("*")} == files


@pytest.mark.slow
@pytest.mark.parametrize("adapter", [None, ADAPTER])
def test_a_separate_value_model_is_initialised_from_a_full_reward_model(
    adapter: dict[str, Any] | None, tmp_path: Path
) -> None:
    base = _train("pretrain", tmp_path, **{"model.scratch": SCRATCH, "data.template": "question-answer"})
    reward = _train("reward", tmp_path, **{"model.path": str(base), "model.adapter": None})
    value = {"backbone": "model", "init_from": "reward"}
    ppo = _train(
        "ppo",
        tmp_path,
        **{"model.path": str(base), "model.adapter": adapter, "ppo.reward": str(reward), "ppo.value": value},
    )
    assert f"value: a separate model, initialised from the reward model {reward / 'model'}" in _read_notes(ppo)
    value = {"backbone": "adapter", "init_from": "reward"}
    more = {"model.path": str(base), "model.adapter": ADAPTER, "run.name": "again", "ppo.reward": str(reward)}
    with pytest.raises(
        ConfigError, match="needs a reward model that shares the policy's base model: it is a full model"
    ):
        _train("ppo", tmp_path, **more, **{"ppo.value": value})
