"""The starting model's responses are reused only if nothing that they depend on has changed."""

from dataclasses import replace
from unittest.mock import Mock

import pytest
import torch
from tests.census.check import train
from tests.census.models import save_checkpoint
from tests.tiny import build_tiny_base, build_tiny_tokenizer, randomize_weights

from fairlead.algorithms.shared.measurement.response_cache import sample_with_cache
from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.sampling.requests import Job
from fairlead.types import Prompt, Sampling

pytestmark = pytest.mark.whole_runs

JOB = Job([Prompt("why?"), Prompt("the lamp")], Sampling(3, top_k=1), (0,))


def sample(folder, change=lambda models: None, job=JOB, template="plain", rank=2, **options):
    """Return the responses, and whether they came from the cache."""
    models = Models(build_tiny_base(), ("policy",), adapter=AdapterSection(rank=rank), **options)
    change(models)
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template=template, max_length=99))
    sampler.generate_together = Mock(wraps=sampler.generate_together)
    return sample_with_cache(models, sampler, [job], folder), not sampler.generate_together.called


def test_a_new_adapter_of_any_seed_and_rank_finds_the_responses(tmp_path):
    expected, _ = sample(tmp_path)
    assert sample(tmp_path, rank=4, seed=7) == (expected, True)


CHANGES = {
    "one weight": {"change": lambda models: models.causal.get_input_embeddings().weight.data[-1, 0].mul_(1 + 1e-6)},
    "adapter": {"change": lambda models: randomize_weights(models, 0.1)},
    "hook": {"change": lambda models: models.causal.model.norm.register_forward_hook(lambda _, __, states: -states)},
    "end tokens": {"change": lambda models: setattr(models.causal.generation_config, "eos_token_id", [0, 1])},
    "template": {"template": "question-answer"},
    "precision": {"autocast": torch.bfloat16},
    "length": {"job": replace(JOB, sampling=Sampling(4, top_k=1))},
}


@pytest.mark.sample("one weight", "hook")
@pytest.mark.parametrize("name", CHANGES)
def test_a_change_makes_the_model_sample_again(name, tmp_path):
    sample(tmp_path)
    assert not sample(tmp_path, **CHANGES[name])[1]


def test_a_damaged_file_and_an_unusable_folder_cost_only_time(tmp_path):
    expected = sample(tmp_path)
    (file,) = tmp_path.iterdir()
    file.write_bytes(file.read_bytes()[:-1])
    assert sample(tmp_path) == sample(file) == expected


@pytest.mark.slow
def test_a_later_run_samples_less_and_gets_the_same_verdict(tmp_path, monkeypatch):
    base, generate, calls = save_checkpoint("qwen3", tmp_path / "base"), NativeSampler.generate_together, []
    monkeypatch.setattr(
        NativeSampler, "generate_together", lambda self, jobs: calls.append(len(jobs)) or generate(self, jobs)
    )
    rows = [{"prompt": f"Why {number}?", "chosen": "Yes.", "rejected": "No."} for number in range(60)]
    settings = {"data.eval_fraction": 0.4, "data.cache": str(tmp_path / "cache")}

    first = train("dpo", base, tmp_path / "first", settings, rows).summary["verdict"]
    # These are the start's sampled, greedy and built-in sets, and then all sets of the trained model.
    assert calls[:4] == [1, 1, 2, 4]
    calls.clear()
    later = train("dpo", base, tmp_path / "later", settings, rows).summary["verdict"]
    assert calls[:3] == [1, 1, 4]
    assert str(later).replace("later", "first") == str(first).replace("later", "first")
