"""Every family and every loaded model gets a plan that includes its activations."""

import pytest
import torch
from tests.census.models import TEN_FAMILIES, build_model, save_checkpoint
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

from fairlead.algorithms import find
from fairlead.run.loading.roles import build_models
from fairlead.run.memory import sizes, trace
from fairlead.run.memory.plan import plan_run
from fairlead.run.settings.resolve import resolve

SMALL = ["data.max_length=64", "train.micro_batch_tokens=128"]


def plan(path, *settings, **options):
    return plan_run(resolve("sft", [f"model.path={path}", *settings]).recipe, find("sft"), build_models, **options)


def break_traces(monkeypatch):
    for name in ("training_peaks", "decoding_peak"):
        monkeypatch.setattr(trace, name, lambda *_, **__: torch.empty(1, device="meta").item())


@pytest.mark.sample("gemma4")
@pytest.mark.parametrize("family", [*TEN_FAMILIES, "qwen3_vl", "deepseek_v3"])
def test_the_activations_of_a_family_are_traced(tmp_path, family):
    build_model(family).config.save_pretrained(tmp_path)
    short, long = (plan(tmp_path, *SMALL, f"train.micro_batch_tokens={tokens}") for tokens in (128, 512))
    assert short.untraced is None
    assert long.step.peaks.kept > 3 * short.step.peaks.kept > 0


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen3_5", "gemma4"])
def test_skipping_repeated_layers_of_a_hybrid_model_gives_the_activations_of_all(tmp_path, monkeypatch, family):
    kinds = TEN_FAMILIES[family]["layer_types"] * 5
    build_model(family, num_hidden_layers=10, layer_types=kinds).config.save_pretrained(tmp_path)
    skipped = plan(tmp_path, *SMALL)
    monkeypatch.setattr(
        trace, "_group_identical_layers", lambda network: [[each] for each in trace._get_layers(network)]
    )
    whole = plan(tmp_path, *SMALL)
    assert skipped.untraced is whole.untraced is None
    assert skipped.step.bytes == pytest.approx(whole.step.bytes, rel=0.03)


@pytest.mark.sample("qwen3-1.7b-false")
@pytest.mark.parametrize("checkpointing", ["false", "true"])
@pytest.mark.parametrize("path", ["qwen3-1.7b", "llama-2-7b", "gpt-neo-2.7b"])
def test_the_estimate_for_a_model_that_cannot_be_traced_is_cautious(monkeypatch, path, checkpointing):
    settings = ["train.micro_batch_tokens=1024", f"model.gradient_checkpointing={checkpointing}"]
    traced = plan(path, *settings, gpu=10**12)
    break_traces(monkeypatch)
    estimated = plan(path, *settings, gpu=10**12)
    assert estimated.untraced and traced.step.bytes < estimated.step.bytes < 6 * traced.step.bytes
    assert plan(path, gpu=traced.peak_bytes + 10**9).checkpointing


def test_the_cache_follows_each_layers_kind_and_width():
    def count_values(family):
        return sizes.cache_bytes(build_model(family).config.get_text_config(), rows=1, length=1, dtype=torch.uint8)

    assert count_values("qwen3_5") == 2 * 2 * 16  # Only one of its two layers has keys and values, in two heads.
    assert count_values("gemma4") == 2 * 2 * (16 + 32)


@pytest.mark.parametrize("bits", [4, 8])
def test_a_loaded_model_is_planned_with_its_quantisation_and_its_weights_count_as_free(tmp_path, monkeypatch, bits):
    path = save_checkpoint("qwen3", tmp_path)
    config = BitsAndBytesConfig(**{f"load_in_{bits}bit": True}, bnb_4bit_use_double_quant=True)
    model = AutoModelForCausalLM.from_pretrained(path, quantization_config=config)
    monkeypatch.setattr(sizes, "read_available_memory", lambda _: (0, 10**9))
    by_path = plan(path, f"model.quantize={bits}bit", stops_early=True)
    loaded = plan("null", given=model, stops_early=True)
    assert loaded.parts == by_path.parts
    assert loaded.free == loaded.parts[0].weights
