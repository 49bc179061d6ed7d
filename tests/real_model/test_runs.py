"""Tests that chain SFT, reward modelling, DPO, PPO, GRPO, RAFT and merging on a real chat model, and compare each
result with transformers and peft.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import numpy as np
import pytest
import torch
from peft import AutoPeftModelForCausalLM, AutoPeftModelForSequenceClassification
from safetensors.torch import load_file
from scipy.stats import chisquare
from torch import Tensor
from transformers import AutoModelForCausalLM, AutoTokenizer

import fairlead
from fairlead.inference.samples.score import score_file
from fairlead.models.merge import merge

pytestmark = [pytest.mark.slow, pytest.mark.whole_runs, pytest.mark.timeout(1800)]

ROWS = [
    {"prompt": "What is the capital of France?", "chosen": "Paris.", "rejected": "It is a city in Europe."},
    {"prompt": "How many legs has a spider?", "chosen": "Eight.", "rejected": "Spiders have some legs, as insects do."},
    {"prompt": "Name a colour.", "chosen": "Blue.", "rejected": "There are many of them!"},
    {"prompt": "Is the sun a star?", "chosen": "Yes.", "rejected": "No, it is a very large planet."},
]
DEMONSTRATIONS = [{"prompt": row["prompt"], "response": row["chosen"]} for row in ROWS]
PROMPTS = [{"prompt": row["prompt"]} for row in ROWS]
SETTINGS: dict[str, Any] = {
    "threads": 1,
    "model.matmul_precision": "highest",  # Some processors would round to bfloat16, and transformers does not.
    "model.adapter": {"rank": 4, "alpha": 8},
    "data.max_length": 128,
    "optim.learning_rate": 1e-3,
    "optim.schedule": "constant",
    "train.batch_size": len(ROWS),
    "train.steps": 1,
    "train.num_samples": 0,
    "tracking.console": False,
}
TOLERANCE = 1e-4
"""This tolerance applies to scores and to token log-probabilities in nats."""


def _train(algorithm: str, folder: Path, start: Path, rows: Any, *, reward: Any = None, **options: Any) -> Path:
    overrides = SETTINGS | {"run.directory": str(folder), "run.name": algorithm}
    overrides |= {key.replace("__", "."): value for key, value in options.items()}
    return fairlead.train({"algorithm": algorithm}, overrides, model=start, data=rows, reward=reward).path


def _read_metrics(run: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]


def _read_rollouts(run: Path) -> dict[str, Any]:
    """Return the tensors of the first round and the token IDs of each prompt and response."""
    file = min((run / "rounds").rglob("round.safetensors"))
    tensors: dict[str, Any] = load_file(file)
    for part in ("prompt", "response"):
        tensors[part] = [ids.tolist() for ids in tensors[f"{part}_ids"].split(tensors[f"{part}_lengths"].tolist())]
    samples_per_prompt = len(tensors["response"]) // len(tensors["prompt"])
    return tensors | {"prompt": [prompt for prompt in tensors["prompt"] for _ in range(samples_per_prompt)]}


@torch.no_grad()
def _compute_logprobs(model: Any, prompt: Sequence[int], response: Sequence[int]) -> Tensor:
    logits = model(torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1]
    return logits.log_softmax(-1).gather(1, torch.tensor(response)[:, None])[:, 0]


def _encode_turn(tokenizer: Any, prompt: str, response: str) -> tuple[list[int], list[int]]:
    """Return the token IDs of the prompt and those of the response with its end token."""
    turns = [{"role": "user", "content": prompt}]
    ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
    return ids, [*tokenizer(response).input_ids, tokenizer.eos_token_id]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def sft(chat_model: Path, folder: Path) -> Path:
    return _train("sft", folder, chat_model, DEMONSTRATIONS, train__steps=2)


@pytest.fixture(scope="module")
def reward(sft: Path, folder: Path) -> Path:
    return _train("reward", folder, sft, ROWS)


@pytest.fixture(scope="module")
def dpo(sft: Path, folder: Path) -> Path:
    return _train("dpo", folder, sft, ROWS)


@pytest.fixture(scope="module")
def sft_model(sft: Path) -> Any:
    """Return the SFT model loaded with peft only."""
    return AutoPeftModelForCausalLM.from_pretrained(sft / "model", dtype=torch.float32).eval()


@pytest.fixture(scope="module")
def reward_tokenizer(reward: Path) -> Any:
    """Return the reward model's tokenizer, whose pad token is not an end token."""
    return AutoTokenizer.from_pretrained(reward / "model")


@pytest.fixture(scope="module")
def reward_model(reward: Path, reward_tokenizer: Any) -> Any:
    """Return the reward model loaded with peft only."""
    options = {"num_labels": 1, "problem_type": "regression", "pad_token_id": reward_tokenizer.pad_token_id}
    return AutoPeftModelForSequenceClassification.from_pretrained(
        reward / "model", **options, dtype=torch.float32
    ).eval()


def test_the_sft_loss_is_the_nll_of_the_responses_and_their_end_token(
    sft: Path, plain_model: Any, tokenizer: Any
) -> None:
    expected = torch.cat(
        [_compute_logprobs(plain_model, *_encode_turn(tokenizer, row["prompt"], row["chosen"])) for row in ROWS]
    )
    first, second = _read_metrics(sft)
    assert first["loss"] == pytest.approx(-float(expected.mean()), abs=TOLERANCE)
    assert second["loss"] < first["loss"]


def test_dpo_starts_at_the_log_probabilities_of_the_sft_model(dpo: Path, sft_model: Any, tokenizer: Any) -> None:
    first = _read_metrics(dpo)[0]
    for side in ("chosen", "rejected"):
        examples = [_encode_turn(tokenizer, row["prompt"], row[side]) for row in ROWS]
        expected = torch.stack([_compute_logprobs(sft_model, *example).sum() for example in examples]).mean()
        tokens = sum(len(response) for _, response in examples) / len(examples)
        assert first[f"logps/{side}"] == pytest.approx(float(expected), abs=TOLERANCE * tokens)
    assert first["loss"] == pytest.approx(np.log(2), abs=1e-6)


def test_reward_scores_match_transformers_on_a_padded_batch(
    reward: Path, reward_model: Any, reward_tokenizer: Any, tokenizer: Any, folder: Path
) -> None:
    (folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    rows = score_file(reward, folder / "pairs.jsonl")["rows"]
    for side in ("chosen", "rejected"):
        examples = [_encode_turn(tokenizer, row["prompt"], row[side]) for row in ROWS]
        batch = reward_tokenizer.pad(
            {"input_ids": [[*prompt, *response] for prompt, response in examples]}, return_tensors="pt"
        )
        with torch.no_grad():
            expected = reward_model(**batch).logits[:, 0]
        assert [row[f"{side}_score"] for row in rows] == pytest.approx(expected.tolist(), abs=TOLERANCE)


def test_ppo_logprobs_match_transformers(
    sft: Path, reward: Path, sft_model: Any, reward_model: Any, folder: Path
) -> None:
    options = {"ppo__max_new_tokens": 8, "ppo__rollout_size": 4, "ppo__epochs": 1}
    run = _train("ppo", folder, sft, PROMPTS, reward=reward, **options)
    rollouts, first = _read_rollouts(run), _read_metrics(run)[0]
    pairs = list(zip(rollouts["prompt"], rollouts["response"], strict=True))
    expected = torch.cat([_compute_logprobs(sft_model, *pair) for pair in pairs])
    for name in ("behaviour_logprobs", "reference_logprobs"):  # the policy starts as its reference
        torch.testing.assert_close(rollouts[f"token/{name}"], expected, atol=TOLERANCE, rtol=0)
    assert first["policy/ratio"] == pytest.approx(1, abs=TOLERANCE) and first["policy/clip_fraction"] == 0


def test_the_first_tokens_that_grpo_samples_follow_the_model_distribution(
    chat_model: Path, plain_model: Any, folder: Path
) -> None:
    options = {"grpo__max_new_tokens": 1, "grpo__num_samples": 128, "grpo__rollout_size": 1, "train__batch_size": 1}
    run = _train("grpo", folder, chat_model, PROMPTS[:1], reward=_length, **options)
    rollouts = _read_rollouts(run)
    with torch.no_grad():
        probs = plain_model(torch.tensor(rollouts["prompt"][:1])).logits[0, -1].double().softmax(-1)
    counts = torch.bincount(rollouts["response_ids"], minlength=len(probs)).double()
    frequent = probs * counts.sum() >= 5  # The remaining tokens are pooled into one class.
    observed, expected = (
        [*values[frequent].tolist(), values[~frequent].sum().item()] for values in (counts, probs * counts.sum())
    )
    assert len(observed) > 2 and chisquare(observed, expected).pvalue > 0.001


def test_raft_marks_finished_responses_and_rewards_see_them_without_the_end_token(
    sft: Path, tokenizer: Any, folder: Path
) -> None:
    scored_texts: list[str] = []

    def brevity(outputs: list[str], **_: Any) -> list[float]:
        scored_texts.extend(outputs)
        return [-float(len(output)) for output in outputs]

    options = {"raft__max_new_tokens": 16, "raft__num_samples": 4, "raft__rollout_size": 4, "raft__epochs": 1}
    run = _train("raft", folder, sft, PROMPTS, reward=brevity, **options)
    rollouts, end = _read_rollouts(run), tokenizer.eos_token_id
    finished = [response[-1] == end for response in rollouts["response"]]
    assert rollouts["finished"].tolist() == finished and any(finished)
    assert all(end not in response[:-1] for response in rollouts["response"])
    texts = [tokenizer.decode(response, skip_special_tokens=True).strip() for response in rollouts["response"]]
    assert sorted(texts) == sorted(scored_texts[: len(texts)])


def test_a_resumed_run_ends_with_the_same_bytes_as_an_uninterrupted_one(chat_model, tmp_path):
    """Tiny models have no weight that is large enough for oneDNN."""
    options = {"grpo__max_new_tokens": 12, "grpo__num_samples": 5, "grpo__rollout_size": 4}
    options |= {"train__steps": 3, "train__save_every": 1, "threads": 2, "model__matmul_precision": "medium"}
    watched = [tmp_path / "stopped/grpo/checkpoints"]

    def length(outputs, **_):
        if watched and any(watched[0].glob("step-*[1-9]")):
            watched.clear()
            raise KeyboardInterrupt
        return _length(outputs)

    with pytest.raises(KeyboardInterrupt):
        _train("grpo", tmp_path / "stopped", chat_model, PROMPTS, reward=length, **options)
    resumed, uninterrupted = (
        _train("grpo", tmp_path / name, chat_model, PROMPTS, reward=length, **options)
        / "model/adapter_model.safetensors"
        for name in ("stopped", "whole")
    )
    assert resumed.read_bytes() == uninterrupted.read_bytes()
    assert all(weight.any() for weight in load_file(uninterrupted).values())


def _length(outputs: list[str], **_: Any) -> list[float]:
    return [float(len(output)) for output in outputs]


def test_a_merged_model_in_transformers_matches_its_adapters(dpo: Path, tokenizer: Any, folder: Path) -> None:
    merge(dpo, folder / "merged", dtype="float32")
    models = [
        AutoModelForCausalLM.from_pretrained(folder / "merged", dtype=torch.float32).eval(),
        AutoPeftModelForCausalLM.from_pretrained(dpo / "model", dtype=torch.float32).eval(),
    ]
    for row in ROWS:
        merged, adapted = (
            _compute_logprobs(model, *_encode_turn(tokenizer, row["prompt"], row["chosen"])) for model in models
        )
        torch.testing.assert_close(merged, adapted, atol=TOLERANCE, rtol=TOLERANCE)


def test_a_merge_in_the_dtype_of_the_base_model_passes_its_own_check(dpo: Path, folder: Path) -> None:
    merge(dpo, folder / "bf16")
    assert {tensor.dtype for tensor in load_file(folder / "bf16" / "model.safetensors").values()} == {torch.bfloat16}
