"""Prompts whose responses all have the same score are replaced, and a short run of PPO compares within a prompt."""

import json

import pytest
import torch
from safetensors.torch import load_file
from tests.ranks import launch_ranks

import fairlead
from fairlead.apps.conformance.tasks import Task
from fairlead.run.settings.defaults import choose_settings
from fairlead.run.settings.resolve import resolve

TASK = Task("abcd", 3, tuple(f"{a} {b}" for a in "abcd" for b in "abcd"), init_std=0.05)


def score_a_quarter(prompts, outputs):
    """Only the prompts that begin with a have responses of different quality."""
    return [float(len(text)) if prompt.startswith("a") else 0.0 for prompt, text in zip(prompts, outputs, strict=True)]


def train(start, folder, refills, callbacks=()):
    settings = {"run.directory": str(folder), "tracking.console": False, "data.eval_fraction": 0, "data.max_length": 5}
    settings |= {"grpo.max_new_tokens": 3, "grpo.rollout_size": 4, "grpo.max_refills": refills, "train.steps": 3}
    rows = [{"prompt": prompt} for prompt in TASK.prompts]
    settings |= {"train.save_every": 1, "threads": 1}
    return fairlead.train("grpo", settings, model=start, data=rows, reward=score_a_quarter, callbacks=callbacks).path


def test_a_round_is_refilled_and_resumes_exactly(tmp_path):
    def interrupt(event):
        if event.step == 2:
            raise KeyboardInterrupt

    start = TASK.save(tmp_path / "start")
    run = train(start, tmp_path / "whole", 20)
    for folder in (run / "rounds").iterdir():
        scored, selected = (
            [*map(json.loads, (folder / f"{name}.jsonl").read_text().splitlines())] for name in ("scored", "selected")
        )
        assert len(scored) > len(selected) == 4 * 8 and all(row["prompt"].startswith("a") for row in selected)
    with pytest.raises(KeyboardInterrupt):
        train(start, tmp_path / "parts", 20, interrupt)
    weights = [load_file(path / "model" / "model.safetensors") for path in (run, train(start, tmp_path / "parts", 20))]
    torch.testing.assert_close(*weights, rtol=0, atol=0)


@pytest.mark.slow
def test_two_processes_refill_with_the_same_responses(tmp_path):
    start = TASK.save(tmp_path / "start")
    runs = (
        train(start, tmp_path / "one", 5),
        launch_ranks(2, tmp_path / "ranks", lambda: train(start, tmp_path / "two", 5))[0],
    )
    one, two = ((run / "rounds" / "000" / "scored.jsonl").read_text() for run in runs)
    assert one == two


@pytest.mark.parametrize(
    ("settings", "is_learned", "expected"), [([], True, 4), ([], False, 1), (["ppo.rollout_size=64"], True, 4)]
)
def test_ppo_samples_groups_only_for_a_learned_reward(settings, is_learned, expected):
    sizes = {"width": 768, "num_rows": 400, "num_heldout": 80}
    recipe = choose_settings(resolve("ppo", settings).recipe, "ppo", **sizes, is_reward_learned=is_learned)
    assert recipe.settings.num_samples == expected
