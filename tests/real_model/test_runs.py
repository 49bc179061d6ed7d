"""SFT, reward, DPO, PPO, GRPO, RAFT and merge on a real chat model, one after the other as a user chains them: each
computes what plain transformers and peft compute."""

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
from fairlead.models.merge import merge
from fairlead.samples.score import score_file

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
"""Of log-probabilities of tokens, in nats, and of scores."""


def _run(algorithm: str, folder: Path, start: Path, rows: Any, *, reward: Any = None, **own: Any) -> Path:
    given = SETTINGS | {"run.directory": str(folder), "run.name": algorithm}
    given |= {key.replace("__", "."): value for key, value in own.items()}
    return fairlead.train({"algorithm": algorithm}, given, model=start, data=rows, reward=reward).path


def _metrics(run: Path) -> list[dict[str, float]]:
    return [json.loads(line) for line in (run / "metrics.jsonl").read_text().splitlines()]


def _rollouts(run: Path) -> dict[str, Any]:
    """The first round: its tensors, and the ids of each prompt and response."""
    file = min((run / "rounds").rglob("round.safetensors"))
    found: dict[str, Any] = load_file(file)
    for part in ("prompt", "response"):
        found[part] = [ids.tolist() for ids in found[f"{part}_ids"].split(found[f"{part}_lengths"].tolist())]
    each = len(found["response"]) // len(found["prompt"])
    return found | {"prompt": [prompt for prompt in found["prompt"] for _ in range(each)]}


@torch.no_grad()
def _logprobs(model: Any, prompt: Sequence[int], response: Sequence[int]) -> Tensor:
    logits = model(torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1]
    return logits.log_softmax(-1).gather(1, torch.tensor(response)[:, None])[:, 0]


def _answer(tokenizer: Any, prompt: str, answer: str) -> tuple[list[int], list[int]]:
    """Ids of the prompt, and of the answer with its end token."""
    turns = [{"role": "user", "content": prompt}]
    ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
    return ids, [*tokenizer(answer).input_ids, tokenizer.eos_token_id]


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("runs")


@pytest.fixture(scope="module")
def sft(chat_model: Path, folder: Path) -> Path:
    return _run("sft", folder, chat_model, DEMONSTRATIONS, train__steps=2)


@pytest.fixture(scope="module")
def reward(sft: Path, folder: Path) -> Path:
    return _run("reward", folder, sft, ROWS)


@pytest.fixture(scope="module")
def dpo(sft: Path, folder: Path) -> Path:
    return _run("dpo", folder, sft, ROWS)


@pytest.fixture(scope="module")
def tuned(sft: Path) -> Any:
    """The SFT model in plain peft."""
    return AutoPeftModelForCausalLM.from_pretrained(sft / "model", dtype=torch.float32).eval()


@pytest.fixture(scope="module")
def judges_tokenizer(reward: Path) -> Any:
    """The reward's own: it pads with a token that ends no response."""
    return AutoTokenizer.from_pretrained(reward / "model")


@pytest.fixture(scope="module")
def judge(reward: Path, judges_tokenizer: Any) -> Any:
    """The reward in plain peft."""
    own = {"num_labels": 1, "problem_type": "regression", "pad_token_id": judges_tokenizer.pad_token_id}
    return AutoPeftModelForSequenceClassification.from_pretrained(reward / "model", **own, dtype=torch.float32).eval()


def test_sft_learns_the_likelihood_of_answers_and_their_end(sft: Path, plain: Any, tokenizer: Any) -> None:
    wanted = torch.cat([_logprobs(plain, *_answer(tokenizer, row["prompt"], row["chosen"])) for row in ROWS])
    first, second = _metrics(sft)
    assert first["loss"] == pytest.approx(-float(wanted.mean()), abs=TOLERANCE)
    assert second["loss"] < first["loss"]


def test_dpo_starts_at_the_log_probabilities_of_the_sft_model(dpo: Path, tuned: Any, tokenizer: Any) -> None:
    first = _metrics(dpo)[0]
    for side in ("chosen", "rejected"):
        answers = [_answer(tokenizer, row["prompt"], row[side]) for row in ROWS]
        wanted = torch.stack([_logprobs(tuned, *answer).sum() for answer in answers]).mean()
        tokens = sum(len(response) for _, response in answers) / len(answers)
        assert first[f"logps/{side}"] == pytest.approx(float(wanted), abs=TOLERANCE * tokens)
    assert first["loss"] == pytest.approx(np.log(2), abs=1e-6)


def test_a_reward_scores_a_padded_batch_as_plain_transformers_does(
    reward: Path, judge: Any, judges_tokenizer: Any, tokenizer: Any, folder: Path
) -> None:
    (folder / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in ROWS))
    rows = score_file(reward, folder / "pairs.jsonl")["rows"]
    for side in ("chosen", "rejected"):
        answers = [_answer(tokenizer, row["prompt"], row[side]) for row in ROWS]
        batch = judges_tokenizer.pad(
            {"input_ids": [[*prompt, *answer] for prompt, answer in answers]}, return_tensors="pt"
        )
        with torch.no_grad():
            wanted = judge(**batch).logits[:, 0]
        assert [row[f"{side}_score"] for row in rows] == pytest.approx(wanted.tolist(), abs=TOLERANCE)


def test_ppo_samples_and_scores_with_the_probabilities_of_plain_transformers(
    sft: Path, reward: Path, tuned: Any, judge: Any, folder: Path
) -> None:
    own = {"ppo__max_new_tokens": 8, "ppo__rollout_size": 4, "ppo__epochs": 1}
    run = _run("ppo", folder, sft, PROMPTS, reward=reward, **own)
    rounds, first = _rollouts(run), _metrics(run)[0]
    pairs = list(zip(rounds["prompt"], rounds["response"], strict=True))
    wanted = torch.cat([_logprobs(tuned, *pair) for pair in pairs])
    for name in ("behaviour_logprobs", "reference_logprobs"):  # the policy starts as its reference
        torch.testing.assert_close(rounds[f"token/{name}"], wanted, atol=TOLERANCE, rtol=0)
    assert first["policy/ratio"] == pytest.approx(1, abs=TOLERANCE) and first["policy/clip_fraction"] == 0


@pytest.mark.slow
def test_the_first_tokens_that_grpo_samples_have_the_models_distribution(
    chat_model: Path, plain: Any, folder: Path
) -> None:
    own = {"grpo__max_new_tokens": 1, "grpo__num_samples": 128, "grpo__rollout_size": 1, "train__batch_size": 1}
    run = _run("grpo", folder, chat_model, PROMPTS[:1], reward=_length, **own)
    rounds = _rollouts(run)
    with torch.no_grad():
        wanted = plain(torch.tensor(rounds["prompt"][:1])).logits[0, -1].double().softmax(-1)
    counts = torch.bincount(rounds["response_ids"], minlength=len(wanted)).double()
    often = wanted * counts.sum() >= 5  # the others together are one more class
    seen, expected = (
        [*values[often].tolist(), values[~often].sum().item()] for values in (counts, wanted * counts.sum())
    )
    assert len(seen) > 2 and chisquare(seen, expected).pvalue > 0.001


def test_raft_learns_the_best_response_and_rewards_read_it_without_its_end(
    sft: Path, tokenizer: Any, folder: Path
) -> None:
    read: list[str] = []

    def brevity(outputs: list[str], **_: Any) -> list[float]:
        read.extend(outputs)
        return [-float(len(output)) for output in outputs]

    own = {"raft__max_new_tokens": 16, "raft__num_samples": 4, "raft__rollout_size": 4, "raft__epochs": 1}
    run = _run("raft", folder, sft, PROMPTS, reward=brevity, **own)
    rounds, end = _rollouts(run), tokenizer.eos_token_id
    finished = [response[-1] == end for response in rounds["response"]]
    assert rounds["finished"].tolist() == finished and any(finished)
    assert all(end not in response[:-1] for response in rounds["response"])
    texts = [tokenizer.decode(response, skip_special_tokens=True).strip() for response in rounds["response"]]
    assert sorted(texts) == sorted(read[: len(texts)])


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_an_interrupted_run_ends_with_the_bytes_of_a_whole_one(chat_model, tmp_path):
    """Tiny models have no weight that is large enough for oneDNN."""
    own = {"grpo__max_new_tokens": 12, "grpo__num_samples": 5, "grpo__rollout_size": 4}
    own |= {"train__steps": 3, "train__save_every": 1, "threads": 2}
    watched = [tmp_path / "stopped/grpo/checkpoints"]

    def length(outputs, **_):
        if watched and any(watched[0].glob("step-*[1-9]")):
            watched.clear()
            raise KeyboardInterrupt
        return _length(outputs)

    with pytest.raises(KeyboardInterrupt):
        _run("grpo", tmp_path / "stopped", chat_model, PROMPTS, reward=length, **own)
    resumed, whole = (
        _run("grpo", tmp_path / name, chat_model, PROMPTS, reward=length, **own) / "model/adapter_model.safetensors"
        for name in ("stopped", "whole")
    )
    assert resumed.read_bytes() == whole.read_bytes()
    assert all(weight.any() for weight in load_file(whole).values())


def _length(outputs: list[str], **_: Any) -> list[float]:
    return [float(len(output)) for output in outputs]


@pytest.mark.slow
def test_a_merged_model_answers_in_plain_transformers_as_its_adapters_do(
    dpo: Path, tokenizer: Any, folder: Path
) -> None:
    merge(dpo, folder / "merged", dtype="float32")
    models = [
        AutoModelForCausalLM.from_pretrained(folder / "merged", dtype=torch.float32).eval(),
        AutoPeftModelForCausalLM.from_pretrained(dpo / "model", dtype=torch.float32).eval(),
    ]
    for row in ROWS:
        merged, adapted = (_logprobs(model, *_answer(tokenizer, row["prompt"], row["chosen"])) for model in models)
        torch.testing.assert_close(merged, adapted, atol=TOLERANCE, rtol=TOLERANCE)


@pytest.mark.slow
def test_a_merge_in_the_types_of_the_base_passes_its_own_check(dpo: Path, folder: Path) -> None:
    merge(dpo, folder / "bf16")
    assert {tensor.dtype for tensor in load_file(folder / "bf16" / "model.safetensors").values()} == {torch.bfloat16}
