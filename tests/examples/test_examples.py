"""The programs in examples/ run and do what they describe."""

from __future__ import annotations

import math
from pathlib import Path

import pytest
import torch

import fairlead
from examples import grpo, own_algorithm
from tests.end_to_end.rows import PAIRS, PROMPTS, SCRATCH, build_run_settings
from tests.tiny import build_tiny_base, build_tiny_tokenizer


def test_a_custom_algorithm_trains_like_a_built_in_one(tmp_path: Path) -> None:
    overrides = build_run_settings("slic", tmp_path, **{"model.scratch": SCRATCH, "slic.delta": 2, "train.steps": 12})
    run = fairlead.train({"algorithm": "examples.own_algorithm:ALGORITHM"}, overrides, data=PAIRS)
    metrics = run.summary["metrics"]
    assert run.summary["algorithm"] == "slic"
    assert metrics["eval/rewards/accuracies"]["mean"] > 0.5
    assert (run.path / "model" / "config.json").is_file()


def test_the_hinge_loss_matches_the_paper() -> None:
    """The expected losses are max(0, 2 - (-1) + (-2)) = 1 and max(0, 2 - (-1) + (-6)) = 0."""
    batch, outputs = _make_pair_batch([-1.0, -2.0, -1.0, -6.0])
    loss, _ = own_algorithm.hinge(outputs, batch, delta=2.0)
    assert float(loss) == pytest.approx(1.0)


def _make_pair_batch(logprobs: list[float]):
    from fairlead.data.batching.pack import preference_batch
    from fairlead.data.rendering.render import Tree
    from fairlead.types import Outputs

    batch = preference_batch([Tree((5,), ((6,), (7,))), Tree((5,), ((6,), (7,)))], packed=True, pad_id=0)
    values = torch.zeros(batch.loss_mask.shape)
    values[batch.loss_mask] = torch.tensor(logprobs)
    return batch, Outputs(logprobs=values)


def test_the_single_file_grpo_example_trains(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    chat_tokenizer = build_tiny_tokenizer()
    chat_tokenizer.chat_template = "{% for m in messages %}Question: {{ m.content }}\n\nAnswer:{% endfor %}"
    build_tiny_base().model.save_pretrained(tmp_path)
    chat_tokenizer.save_pretrained(tmp_path)
    monkeypatch.setattr(grpo, "NEW_TOKENS", 8)
    torch.manual_seed(0)
    curve = grpo.train(str(tmp_path), 2)
    assert len(curve) == 2 and all(math.isfinite(value) for value in curve)


def test_a_reward_function_reads_the_columns_of_the_prompts(tmp_path: Path) -> None:
    from examples.reward import names_it

    assert names_it(["A lamp. It glows.", "It glows. A lamp."], ["lamp", "lamp"]) == [1.0, 0.0]
    rows = [{"prompt": row["prompt"], "keyword": row["topic"]} for row in PROMPTS]
    overrides = build_run_settings(
        "grpo", tmp_path, **{"model.scratch": SCRATCH, "grpo.reward": "examples.reward:names_it"}
    )
    assert fairlead.train({"algorithm": "grpo"}, overrides, data=rows).summary["status"] == "finished"
