"""`fairlead select` builds preference pairs from scored samples, and can rank samples with a KL penalty."""

from __future__ import annotations

import json
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.end_to_end.rows import DEMONSTRATIONS, PROMPTS, SCRATCH, build_run_settings, write_jsonl_rows
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead.data.reading.records import load_records
from fairlead.errors import ConfigError, DataError
from fairlead.inference.samples.generate import generate
from fairlead.inference.samples.score_samples import score_samples
from fairlead.inference.samples.select import select_file
from fairlead.run.train import train
from fairlead.types import Preference

SCORES = [[0.1, 0.9, None, 0.5], [3.0, 1.5, 2.0, 1.0], [1.0, 1.0, None, None], [None, 2.0, None, None]]


def read_rows(path: Path) -> list[dict[str, Any]]:
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


def write_scored_samples(folder: Path) -> Path:
    rows = [
        {"prompt": f"p{i}", "columns": {"topic": i}, "response": f"r{i}{k}", "sample": k, "finished": k != 3}
        | {"length": 2, "score": score, **({} if score is not None else {"discarded": "hashes"})}
        for i, row in enumerate(SCORES)
        for k, score in enumerate(row)
    ]
    return write_jsonl_rows(folder / "scored.jsonl", rows)


@pytest.mark.parametrize(
    ("overrides", "pairs"),
    [
        ({}, [("r01", "r00"), ("r10", "r13")]),
        ({"missing_eos_penalty": 1.5}, [("r01", "r03"), ("r10", "r13")]),
        ({"discard": [{"contains": {"part": "13"}}]}, [("r01", "r00"), ("r10", "r11")]),
    ],
)
def test_the_best_and_worst_response_of_a_prompt_form_a_pair_unless_they_tie(
    overrides: dict[str, Any], pairs: list[tuple[str, str]], tmp_path: Path
) -> None:
    out = tmp_path / "pairs.jsonl"
    summary = select_file(write_scored_samples(tmp_path), {"pairs": "max_min", **overrides}, out=out)
    rows = read_rows(out)
    assert [(row["chosen"], row["rejected"]) for row in rows] == pairs
    assert (summary["pairs"], summary["selected"], summary["samples"]) == (2, 4, 16)
    assert [row["columns"]["topic"] for row in rows] == [0, 1] and rows[0]["score_chosen"] == 0.9
    assert [row["finished"] for row in rows] == [[True, "3" not in row["rejected"][2:]] for row in rows]


def test_pairs_load_as_preferences_with_truncated_responses_marked_unfinished(tmp_path: Path) -> None:
    select_file(write_scored_samples(tmp_path), {"pairs": "max_min"}, out=tmp_path / "pairs.jsonl")
    records, _ = load_records(str(tmp_path / "pairs.jsonl"), Preference)
    assert [(record.chosen, record.rejected, record.finished) for record in records] == [
        ("r01", "r00", (True, True)), ("r10", "r13", (True, False)),
    ]  # fmt: skip
    assert records[1].margin == 2.0


def test_random_pairs_depend_on_the_seed_and_round_and_choose_the_better_response(tmp_path: Path) -> None:
    by_key: dict[tuple[int, int], list[tuple[str, str]]] = {}
    path, order = write_scored_samples(tmp_path), {"r01": 3, "r03": 2, "r00": 1, "r10": 4, "r12": 3, "r11": 2, "r13": 1}
    for seed, number in ((0, 0), (0, 1), (1, 0), (0, 0), *((seed, 7) for seed in range(6))):
        out = tmp_path / "pairs.jsonl"
        out.unlink(missing_ok=True)
        select_file(path, {"pairs": "random", "seed": seed, "round": number}, out=out)
        pairs = [(row["chosen"], row["rejected"]) for row in read_rows(out)]
        assert by_key.setdefault((seed, number), pairs) == pairs
        assert all(order[chosen] > order[rejected] for chosen, rejected in pairs)
    assert len({str(each) for each in by_key.values()}) > 3


@pytest.mark.parametrize(
    ("overrides", "error", "message"),
    [
        ({"pairs": "max_min", "keep": 2}, ConfigError, "pairs=max_min selects two samples per prompt"),
        ({"pairs": "best"}, ConfigError, "select.pairs"),
        ({"kl_coef": 0.1, "policy": "x"}, ConfigError, "kl_coef=0.1"),
        ({"reference": "x"}, ConfigError, "kl_coef=0"),
        (
            {"pairs": "max_min", "discard": [{"contains": {"part": p}} for p in ("r0", "r1")]},
            DataError,
            "no prompt has",
        ),
    ],
)
def test_invalid_pair_or_kl_settings_are_rejected(
    overrides: dict[str, Any], error: type[Exception], message: str, tmp_path: Path
) -> None:
    with pytest.raises(error, match=message):
        select_file(write_scored_samples(tmp_path), {"max_empty": 1.0, **overrides}, out=tmp_path / "out.jsonl")
    assert not (tmp_path / "out.jsonl").exists()


@pytest.fixture(scope="module")
def policies(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, Path]:
    """Return a policy and the model that it was trained from."""
    folder = tmp_path_factory.mktemp("policies")
    common = {"train.num_samples": 0, "data.eval_fraction": 0.0, "train.steps": 10, "optim.learning_rate": 1e-2}

    def train_sft(name: str, **model: Any) -> Path:
        return train(
            {"algorithm": "sft"}, build_run_settings("sft", folder / name, **common, **model), data=DEMONSTRATIONS
        ).path

    first = train_sft("a", **{"model.scratch": SCRATCH})
    return train_sft("b", **{"model.path": str(first)}), first


@pytest.mark.slow
def test_samples_are_ranked_by_the_score_minus_the_kl_penalty(policies: tuple[Path, Path], tmp_path: Path) -> None:
    """The expected log-probabilities come from plain transformers, on texts rendered in the models' template."""
    prompts = write_jsonl_rows(tmp_path / "prompts.jsonl", PROMPTS[:4])
    sampling = {"num_samples": 4, "max_new_tokens": 8, "temperature": 1.3}
    generate(policies[0], str(prompts), sampling, out=tmp_path / "samples.jsonl", say=lambda _: None)
    score_samples("rule:length", tmp_path / "samples.jsonl", out=tmp_path / "scored.jsonl")
    penalty = {"kl_coef": 3.0, "policy": str(policies[0]), "reference": str(policies[1]), "temperature": 1.3}
    select_file(tmp_path / "scored.jsonl", penalty, out=tmp_path / "selected.jsonl")
    rows = read_rows(tmp_path / "scored.jsonl")
    scores = [-math.inf if row["score"] is None else row["score"] for row in rows]  # Empty responses have no score.
    ratios = [_compute_logprob(policies[0], row) - _compute_logprob(policies[1], row) for row in rows]
    keys = [score - 3.0 * ratio for score, ratio in zip(scores, ratios, strict=True)]
    best = [max(range(at, at + 4), key=keys.__getitem__) for at in range(0, 16, 4)]
    assert read_rows(tmp_path / "selected.jsonl") == [rows[i] for i in best]
    best_by_score = [max(range(at, at + 4), key=scores.__getitem__) for at in range(0, 16, 4)]
    assert best != best_by_score


def _compute_logprob(run: Path, row: dict[str, Any]) -> float:
    tokenizer, model = (kind.from_pretrained(run / "model") for kind in (AutoTokenizer, AutoModelForCausalLM))
    prompt = tokenizer(f"Question: {row['prompt']}\n\nAnswer:", add_special_tokens=False).input_ids
    response = tokenizer(f" {row['response'].strip()}", add_special_tokens=False).input_ids
    response += [tokenizer.eos_token_id] * row["finished"]
    with torch.no_grad():
        logits = model(torch.tensor([[*prompt, *response]])).logits[0, len(prompt) - 1 : -1] / 1.3
    return float(logits.log_softmax(-1).gather(1, torch.tensor(response)[:, None]).sum())


@pytest.mark.slow
def test_generate_score_and_select_give_the_same_pairs_as_online_dpo(
    policies: tuple[Path, Path], tmp_path: Path
) -> None:
    options = {"num_samples": 4, "rollout_size": 6, "max_new_tokens": 8, "pairs": "max_random"}
    prompts = write_jsonl_rows(tmp_path / "prompts.jsonl", PROMPTS)
    more = {"model.path": str(policies[0]), "data.path": str(prompts), "online_dpo.reward": "rule:length", "seed": 3}
    overrides = build_run_settings(
        "online_dpo", tmp_path, **more, **{f"online_dpo.{name}": value for name, value in options.items()}
    )
    run = train({"algorithm": "online_dpo"}, overrides | {"data.eval_fraction": 0, "train.num_samples": 0}).path
    sampling = {name: value for name, value in options.items() if name != "pairs"} | {"seed": 3}
    generate(policies[0], str(prompts), sampling, out=tmp_path / "samples.jsonl", say=lambda _: None)
    score_samples("rule:length", tmp_path / "samples.jsonl", out=tmp_path / "scored.jsonl")
    select_file(tmp_path / "scored.jsonl", {"pairs": "max_random", "seed": 3}, out=tmp_path / "pairs.jsonl")
    kept = read_rows(run / "rounds" / "000" / "selected.jsonl")
    ours = [sorted((row["response"], row["score"]) for row in kept[at : at + 2]) for at in range(0, len(kept), 2)]
    theirs = [
        sorted((row[side], row[f"score_{side}"]) for side in ("chosen", "rejected"))
        for row in read_rows(tmp_path / "pairs.jsonl")
    ]
    assert theirs == ours and all(
        row["score_chosen"] > row["score_rejected"] for row in read_rows(tmp_path / "pairs.jsonl")
    )
