"""DPO reaches the analytical optimum on a small task.

The task has a known reward over a few responses, and each pair appears in the proportion that the Bradley-Terry model
predicts.
"""

from __future__ import annotations

import copy
import itertools
import math
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import CPU, build_tiny_base, build_tiny_tokenizer

import fairlead
from fairlead.data.rendering.render import Renderer
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.rollout.measure import measure_tokens
from fairlead.types import Preference

PROMPTS = ("one two three", "four five six")
RESPONSES = ("red", "green", "blue")
REWARDS = {PROMPTS[0]: (0.0, math.log(3), math.log(9)), PROMPTS[1]: (math.log(9), 0.0, math.log(3))}
COPIES = 20


def make_pairs() -> list[dict[str, str]]:
    """Return 20 rows per pair, split 15 to 5 if the rewards differ by log 3, and 18 to 2 if they differ by log 9."""
    pairs: list[dict[str, str]] = []
    for prompt in PROMPTS:
        for i, j in itertools.combinations(range(3), 2):
            win_prob = 1 / (1 + math.exp(REWARDS[prompt][j] - REWARDS[prompt][i]))
            first = round(COPIES * win_prob)
            assert first == pytest.approx(COPIES * win_prob)
            for number in range(COPIES):
                won, lost = (i, j) if number < first else (j, i)
                pairs.append({"prompt": prompt, "chosen": RESPONSES[won], "rejected": RESPONSES[lost]})
    return pairs


def compute_log_ratios(start: Any, trained: Any, text_tokenizer: Any) -> list[list[float]]:
    """Return log(policy / initial model) for each response to each prompt."""
    renderer = Renderer(text_tokenizer, template="question-answer", max_length=64)
    pairs = [Preference(prompt, RESPONSES[i], RESPONSES[(i + 1) % 3]) for prompt in PROMPTS for i in range(3)]
    trees, _, _ = renderer.trees(pairs)
    sums: list[list[float]] = []
    for model in (trained, start):
        policy = Models(prepare(model, text_tokenizer, None, CPU), ("policy",))
        rows = measure_tokens(policy, trees, temperature=1.0, budget=4096)["behaviour_logprobs"]
        sums.append([float(row.sum()) for row in rows[::2]])
    ratios = [after - before for after, before in zip(*sums, strict=True)]
    return [ratios[:3], ratios[3:]]


# The optimal difference between the chosen and rejected log-ratios, for a pair with win probability p.
OPTIMA: dict[str, tuple[dict[str, Any], Any]] = {
    "sigmoid": ({}, lambda p, beta: math.log(p / (1 - p)) / beta),
    "ipo": ({"dpo.loss": "ipo"}, lambda p, beta: (2 * p - 1) / (2 * beta)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ["sigmoid", "ipo"])
def test_dpo_reaches_the_optimum_of_its_loss(name: str, tmp_path: Path) -> None:
    settings, optimum = OPTIMA[name]
    text_tokenizer, beta = build_tiny_tokenizer(), 0.5
    model = build_tiny_base("llama", hidden_size=16, num_layers=1, num_heads=2, context_length=64).model
    start = copy.deepcopy(model)
    overrides = {
        "run.directory": str(tmp_path),
        "threads": 1,
        "data.template": "question-answer",
        "data.max_length": 64,
        "optim.learning_rate": 1e-2,
        "optim.schedule": "cosine",
        "train.batch_size": 120,
        "train.steps": 150,
        "train.num_samples": 0,
        "train.save_every": "never",
        "tracking.console": False,
        "dpo.beta": beta,
        **settings,
    }
    fairlead.train({"algorithm": "dpo"}, overrides, model=model, tokenizer=text_tokenizer, data=make_pairs())
    all_ratios = compute_log_ratios(start, model, text_tokenizer)
    for prompt, ratios in zip(PROMPTS, all_ratios, strict=True):
        expected = dict[tuple[int, int], float]()
        for i, j in itertools.combinations(range(3), 2):
            p = 1 / (1 + math.exp(REWARDS[prompt][j] - REWARDS[prompt][i]))
            expected[i, j] = optimum(p, beta)
        if name == "ipo":  # Three differences constrain two unknowns, so use least squares.
            matrix = torch.zeros(3, 3, dtype=torch.float64)
            for row, (i, j) in enumerate(expected):
                matrix[row, i], matrix[row, j] = 1, -1
            best = torch.linalg.pinv(matrix) @ torch.tensor(list(expected.values()), dtype=torch.float64)
            expected = {(i, j): float(best[i] - best[j]) for i, j in expected}
        actual = {(i, j): ratios[i] - ratios[j] for i, j in expected}
        assert actual == pytest.approx(expected, abs=0.02)
