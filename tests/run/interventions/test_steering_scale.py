"""Steering works alike for short and long responses, in float32 and in bfloat16."""

import json

import pytest
import torch
import yaml

import fairlead
from fairlead.algorithms import find
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_logprobs, measure_noise, sum_kl
from fairlead.algorithms.shared.measurement.sampling import RunSampler, get_probe_key
from fairlead.data.rendering.render import Tree
from fairlead.rollout.sampling.requests import Job
from fairlead.run.interventions.applied import Interventions
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.settings.defaults import scale_for_length
from fairlead.run.settings.resolve import resolve

PROMPTS = [{"prompt": f"Name the number {number}."} for number in range(64)]
MODEL = {"model.path": None, "model.adapter": None, "tracking.console": False, "data.eval_fraction": 0}
MODEL["train.num_samples"] = 0
MODEL["model.scratch"] = {"hidden_size": 32, "num_layers": 2, "num_heads": 2, "vocab_size": 280, "context_length": 2112}


@pytest.fixture(autouse=True)
def fix_probe_length(monkeypatch):
    """A random model would end its probe responses early, whatever the limit is."""

    def sample_long(stage, sampling):
        prompts = open_baseline(stage).prompts[: max(2, 512 // sampling.max_new_tokens)]  # Fewer tokens are too noisy.
        return RunSampler(stage).sample(Job(prompts, sampling, get_probe_key(stage)))

    monkeypatch.setattr("fairlead.run.monitoring.probe._sample_unrestricted", sample_long)
    # The sampler's log-probabilities now leave out the end token, which would look like a KL that grows with length.
    monkeypatch.setattr("fairlead.run.monitoring.probe.has_exact_sampler", lambda stage: False)


def count_vowels(completions, **_):
    return [sum(letter in "aeiou" for letter in text) / max(1, len(text)) for text in completions]


def train(folder, length, steps, **settings):
    sizes = {"max_new_tokens": length, "min_new_tokens": length, "num_samples": 2, "rollout_size": 2}
    settings |= {f"grpo.{name}": value for name, value in sizes.items()}
    settings |= {"run.directory": str(folder), "train.steps": steps, "data.max_length": length + 64}
    path = fairlead.train("grpo", MODEL | settings, data=PROMPTS, reward=count_vowels).path
    metrics = [json.loads(line) for line in (path / "metrics.jsonl").read_text().splitlines()]
    return path, yaml.safe_load((path / "recipe.yaml").read_text()), [row for row in metrics if "steering/kl" in row]


def test_the_first_step_takes_the_same_share_of_the_budget_at_any_length():
    recipe = resolve("grpo", ["optim.learning_rate=4e-4", "optim.kl_budget=8"]).recipe
    values = {length: scale_for_length(recipe, length) for length in (12, 32, 256, 2048)}
    assert values[12] == values[32] and values[12]["optim.learning_rate"] == 4e-4
    assert [each["optim.kl_budget"] for each in values.values()] == [8.0, 8.0, 22.6, 64.0]
    shares = [n * values[n]["optim.learning_rate"] ** 2 / values[n]["optim.kl_budget"] for n in (32, 256, 2048)]
    assert shares == pytest.approx([shares[0]] * 3, rel=0.06)


def test_the_recipe_records_the_scaled_values_and_does_not_scale_them_again(tmp_path):
    _, short, _ = train(tmp_path / "short", 16, 2)
    path, long, metrics = train(tmp_path / "long", 128, 2)
    assert long["optim"]["kl_budget"] == long["auto"]["optim.kl_budget"] == 2 * short["optim"]["kl_budget"]
    assert long["optim"]["learning_rate"] == pytest.approx(short["optim"]["learning_rate"] / 2**0.5, rel=0.04)
    assert metrics[0]["learning_rate"] == long["optim"]["learning_rate"]
    assert "automatic settings for responses of 128 tokens" in (path / "train.log").read_text()
    again = fairlead.train(path / "recipe.yaml", {"run.name": "again"}, data=PROMPTS, reward=count_vowels)
    assert yaml.safe_load((again.path / "recipe.yaml").read_text())["optim"] == long["optim"]


def test_the_initial_state_is_the_same_after_a_restart_before_the_first_checkpoint(tmp_path, monkeypatch):
    states, begin = [], Interventions.begin

    def record_state(self):
        states.append(json.dumps(self.state_dict()))
        begin(self)

    monkeypatch.setattr(Interventions, "begin", record_state)
    path, _, _ = train(tmp_path, 16, 1)
    fairlead.train(path / "recipe.yaml", {"run.name": "again"}, data=PROMPTS, reward=count_vowels)
    first, restarted = states
    assert first == restarted


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("length", [256, pytest.param(2048, marks=pytest.mark.slow)])
def test_the_first_steps_take_a_similar_share_of_the_budget_and_raise_no_alarm(tmp_path, length, dtype):
    def measure_share(length):
        path, recipe, metrics = train(tmp_path / str(length), length, 3, **{"model.dtype": dtype})
        assert not (path / "alarms.jsonl").exists()
        return metrics[-1]["steering/kl"] / recipe["optim"]["kl_budget"]

    assert 1 / 4 < measure_share(length) / measure_share(16) < 4


def test_the_measured_noise_is_that_of_a_negligible_update(tmp_path):
    scratch = MODEL["model.scratch"] | {"num_layers": 6, "context_length": 512}
    settings = MODEL | {"model.scratch": scratch, "model.dtype": "bfloat16", "data.path": None, "data.max_length": 512}
    rows = PythonInputs(data=[{"prompt": "a", "response": "b"}] * 4)
    stage, _ = assemble(resolve("sft", settings).recipe, find("sft"), rows, tmp_path)
    generator, weights = torch.Generator().manual_seed(0), list(stage.models.trainable.values())
    trees = [Tree([5], [torch.randint(5, 250, (256,), generator=generator).tolist()]) for _ in range(4)]
    before = compute_logprobs(stage, trees)
    noise = measure_noise(stage, lambda: compute_logprobs(stage, trees), before)
    assert compute_logprobs(stage, trees) == before
    with torch.no_grad():
        for weight in weights:
            weight.mul_(1 + 1e-3 * torch.randn(weight.shape, generator=generator))
    assert 0 < noise == pytest.approx(sum_kl(before, compute_logprobs(stage, trees)), rel=0.6)
