"""The offline algorithms and PPO, which has all four roles, are tested with each role layout and kind of weights.

Roles share one base, are separate models, or include a reward model of another family and tokenizer. Weights are fully
trained, LoRA adapters, or adapters on a 4-bit base. A supported combination trains one step and saves a model that
transformers and peft can load. An unsupported one is rejected with the reason.
"""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import PAIRS, ROWS, build_run_settings
from tests.tiny import CPU, build_tiny_base, build_tiny_tokenizer, randomize_weights

import fairlead
from fairlead.config import AdapterSection, ModelSection, ScratchSection
from fairlead.errors import ConfigError
from fairlead.models.loading.load import prepare
from fairlead.models.loading.scratch import build, train_tokenizer
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.rewards import open_model

pytestmark = pytest.mark.whole_runs

WEIGHTS: dict[str, dict[str, Any]] = {
    "full": {},
    "lora": {"model.adapter": {"rank": 4}},
    "nf4": {"model.adapter": {"rank": 4}, "model.quantize": "4bit"},
}
NO_NOTE = ""  # With a single role, the manifest has no note about other roles.
NO_BASE = "refused: there is no frozen base model to share"
DISABLED = "reference: {base} with adapters disabled"
PRECOMPUTED = "reference: log-probabilities of the initial model, computed before the first step"
COPY = "reference: a copy of {base}"
FULL_COPY = "reference: a frozen copy of all weights"
ON_BASE = "reward: on the policy's base, the frozen adapter {reward}/model, sha256 "
SEPARATE = "reward: loaded as a separate model, because model.roles=separate"
OTHER_FAMILY = "reward: loaded as a separate model, because it is a full model, not an adapter"
MATRIX = {
    # algorithm, roles:       full     lora     nf4
    ("pretrain", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("pretrain", "separate"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("sft", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("sft", "separate"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("reward", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("reward", "separate"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("dpo", "shared"): (PRECOMPUTED, DISABLED, DISABLED),
    ("dpo", "separate"): (FULL_COPY, COPY, COPY),
    ("kto", "shared"): (PRECOMPUTED, DISABLED, DISABLED),
    ("kto", "separate"): (FULL_COPY, COPY, COPY),
    ("bco", "shared"): (PRECOMPUTED, DISABLED, DISABLED),
    ("simpo", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("cpo", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("orpo", "shared"): (NO_NOTE, NO_NOTE, NO_NOTE),
    ("ppo", "shared"): (NO_BASE, ON_BASE, ON_BASE),
    ("ppo", "separate"): (SEPARATE, SEPARATE, SEPARATE),
    ("ppo", "other family"): (OTHER_FAMILY, OTHER_FAMILY, OTHER_FAMILY),
}


@pytest.fixture(scope="module")
def model_paths(tmp_path_factory: pytest.TempPathFactory) -> dict[str, str]:
    """Save a base model, a reward adapter on it, and a full reward model of another family and tokenizer."""
    folder = tmp_path_factory.mktemp("matrix")
    start = build_tiny_base()
    start.model.config._attn_implementation = "sdpa"
    start.model.save_pretrained(folder / "base")
    start.tokenizer.save_pretrained(folder / "base")
    section = ModelSection(path=str(folder / "base"))
    loaded_base = load_base(section, build_tiny_tokenizer(), None, seed=0, device=CPU)
    other_tokenizer = train_tokenizer([f"{row['prompt']} {row['chosen']}" for row in PAIRS], 400, 128)
    sizes: dict[str, Any] = {
        "hidden_size": 16,
        "num_layers": 1,
        "num_heads": 2,
        "vocab_size": 400,
        "context_length": 128,
    }
    other = prepare(
        build(ScratchSection(architecture="opt", **sizes), other_tokenizer, 1, torch.float32),
        other_tokenizer,
        None,
        CPU,
    )
    for name, backbone, adapter in (("reward", loaded_base, AdapterSection(rank=2)), ("other", other, None)):
        reward_model = Models(backbone, ("reward",), adapter=adapter)
        randomize_weights(reward_model)
        save_model(reward_model, folder / name / "model", template="question-answer")
    return {name: str(folder / name) for name in ("base", "reward", "other")}


@pytest.mark.sample("ppo-other family-full")
@pytest.mark.parametrize("weights", WEIGHTS)
@pytest.mark.parametrize(("algorithm", "roles"), MATRIX)
def test_each_combination_trains_and_loads_or_is_rejected(
    algorithm: str, roles: str, weights: str, model_paths: dict[str, str], tmp_path: Path
) -> None:
    if weights == "nf4":
        pytest.importorskip("bitsandbytes")
    expected = MATRIX[algorithm, roles][list(WEIGHTS).index(weights)].format(**model_paths)
    more: dict[str, Any] = {
        "model.path": model_paths["base"],
        "train.steps": 1,
        "train.num_samples": 0,
        **WEIGHTS[weights],
    }
    more["model.roles"] = "auto" if roles == "other family" else roles
    if algorithm == "ppo":
        more["ppo.reward"] = model_paths["other" if roles == "other family" else "reward"]

    def train() -> fairlead.RunResult:
        return fairlead.train(
            {"algorithm": algorithm}, build_run_settings(algorithm, tmp_path, **more), data=ROWS[algorithm]
        )

    if expected.startswith("refused: "):
        with pytest.raises(ConfigError, match=expected.removeprefix("refused: ")):
            train()
        assert not (tmp_path / algorithm).exists()
        return
    run = train()
    assert (run.summary["status"], run.summary["steps"]) == ("finished", 1)
    rows = [json.loads(line) for line in (run.path / "metrics.jsonl").read_text().splitlines()]
    assert math.isfinite(rows[1]["loss"]) and rows[1]["grad_norm"] > 0
    notes = json.loads((run.path / "manifest.json").read_text())["notes"]
    role_notes = [note for note in notes if note.startswith(("reference: ", "reward: "))]
    assert any(note.startswith(expected) for note in role_notes) if expected else not role_notes
    _assert_model_loads(run.path, algorithm)


def _assert_model_loads(run: Path, algorithm: str) -> None:
    """Load a policy with plain transformers, or a reward model in the same way as later stages and `evaluate`."""
    if algorithm == "reward":
        scores = open_model(str(run), device=CPU).score([(row["prompt"], row["chosen"]) for row in PAIRS[:2]])
        assert all(math.isfinite(score) for score in scores)
        return
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(run / "model")
    assert bool(torch.isfinite(model(torch.tensor([[3, 4, 5]])).logits).all())
