"""Injected compile errors, wrong kernels, overflows and a lack of memory leave the result of a run unchanged."""

import json

import pytest
import torch
from torch.nn import functional as F
from torch.nn.attention.flex_attention import create_mask

import fairlead
from fairlead.apps.inspection.plans import inspect_recipe
from fairlead.errors import TrainingError
from fairlead.models.fast import gpu_attention, kernels
from fairlead.models.roles import Models
from fairlead.rollout.policy import load_policy
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.utils import devices
from tests.census.check import CPU, PAIRS, read_fallbacks, train
from tests.census.models import build_model, build_tokenizer, save_checkpoint
from tests.devices.weights import assert_same_weights

pytestmark = pytest.mark.whole_runs

SGD = {"optim.learning_rate": 0.1, "optim.name": "sgd", "model.gradient_checkpointing": True}
CHECK_LENGTH = 300


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_checkpoint(
        "mistral", tmp_path_factory.mktemp("base"), sliding_window=8, num_key_value_heads=2, num_hidden_layers=2
    )


@pytest.fixture(scope="module")
def expected_run(base, tmp_path_factory):
    return train("sft", base, tmp_path_factory.mktemp("runs") / "sft", SGD).path


def fail(*_):
    raise RuntimeError("Failed to find C compiler")


def build_kernel(fault):
    """Return a replacement for compiled flex attention, with one fault."""
    calls = []

    def attend(query, key, value, *, block_mask, scale, kernel_options, **_):
        length = query.shape[2]
        mask = create_mask(block_mask.mask_mod, 1, 1, length, length, "cpu")
        output = F.scaled_dot_product_attention(
            query, key, value, None if fault == "output" else mask, scale=scale, enable_gqa=True
        )
        is_training = output.requires_grad and length < CHECK_LENGTH
        calls.append(is_training)
        if fault == "compiler" or (fault == "new shape" and sum(calls) > 1):
            fail()
        if fault == "shared memory" or (fault == "large blocks" and "BLOCK_M" not in kernel_options):
            raise RuntimeError("out of resource: shared memory")
        assert length >= 128 or kernel_options["FORCE_USE_FLEX_ATTENTION"]
        if fault == "gradient":
            output.register_hook(lambda gradient: 1.1 * gradient)
        if fault == "backward" and is_training and sum(calls) == 1:  # The layer above already has gradients by then.
            output.register_hook(fail)
        return output

    return attend


@pytest.mark.sample("compiler")
@pytest.mark.parametrize(
    "fault", [None, "large blocks", "compiler", "output", "gradient", "shared memory", "new shape", "backward"]
)
def test_compiled_attention_is_used_only_while_it_works(fault, base, expected_run, tmp_path, monkeypatch, capsys):
    kernel = build_kernel(fault)
    monkeypatch.setattr(devices, "has_cuda_kernels", lambda device: device == CPU)
    monkeypatch.setattr(devices, "estimate_bandwidth", lambda _: 1e12)
    monkeypatch.setattr(gpu_attention, "_compiled", lambda: kernel)
    run, falls_back = train("sft", base, tmp_path / "sft", SGD).path, fault not in (None, "large blocks")
    assert list(read_fallbacks(run)) == [*["compiled_attention"] * falls_back, "compiled_layers"]
    assert "compiled_attention" in json.loads((run / "manifest.json").read_text())["fast_paths"]
    assert capsys.readouterr().err.count("attention uses SDPA") == falls_back
    assert_same_weights(run, expected_run)


def test_a_kernel_with_a_wrong_gradient_is_not_used(base, expected_run, tmp_path, monkeypatch):
    monkeypatch.setattr(devices, "is_accelerator", lambda device: device == CPU)
    monkeypatch.setattr(kernels._Gated, "backward", staticmethod(lambda _, gradient: (gradient, gradient, None)))
    run = train("sft", base, tmp_path / "sft", SGD).path
    assert "gradient differs" in read_fallbacks(run)["kernels"]
    assert_same_weights(run, expected_run)


@pytest.mark.sample("1-dtype0")
@pytest.mark.parametrize(("scale", "dtype"), [(1, torch.float16), (1e8, torch.float32)])
def test_a_t4_uses_float16_only_if_the_model_does_not_overflow(scale, dtype, tmp_path, monkeypatch):
    monkeypatch.setattr(devices, "has_only_fast_fp16", lambda _: True)
    model = build_model("llama")
    for layer in (model.model.layers[1].mlp.up_proj, model.model.layers[1].mlp.down_proj):
        layer.weight.data *= scale**0.5
    for part in (model, build_tokenizer()):
        part.save_pretrained(tmp_path / "base")
    result = train("sft", tmp_path / "base", tmp_path / "sft", {"model.quantize": "4bit"})
    assert ("loss_scale" in result.summary["metrics"]) == (dtype == torch.float16)
    for loaded in (result.model, load_policy(str(result.path), device=CPU).models.causal):
        assert {module.compute_dtype for module in loaded.modules() if hasattr(module, "compute_dtype")} == {dtype}
        assert loaded.dtype == dtype


def limit_memory(monkeypatch, rows):
    forward, start = Models.forward, SlotDecoder.start

    def require_room(count):
        if count > rows:
            raise torch.OutOfMemoryError("CUDA out of memory")

    def limited_forward(self, batch, *args, **kwargs):
        require_room(batch.num_sequences)
        return forward(self, batch, *args, **kwargs)

    monkeypatch.setattr(Models, "forward", limited_forward)
    monkeypatch.setattr(
        SlotDecoder, "start", lambda self, waiting: require_room(self.cache.num_slots) or start(self, waiting)
    )


@pytest.mark.slow
def test_sampling_scoring_and_evaluation_shrink_their_batches_when_out_of_memory(base, tmp_path, monkeypatch):
    def run_all(folder):
        folder.mkdir()
        rows = [json.dumps(row | {"prompt": row["prompt"] + "?"}) for row in PAIRS]
        (folder / "heldout.jsonl").write_text("\n".join(rows))
        heldout = {"data.eval_path": str(folder / "heldout.jsonl"), **SGD, "optim.learning_rate": 0.01}
        reward = str(train("reward", base, folder / "reward", heldout).path)
        train("dpo", base, folder / "dpo", heldout)
        online = {"ppo.reward": reward, "ppo.max_new_tokens": 3, "ppo.eval_samples": 1}  # A prompt is never split.
        train("ppo", base, folder / "ppo", heldout | online)
        fairlead.evaluate([folder / "ppo"], prompts=heldout["data.eval_path"], scores={"r": reward}, max_new_tokens=3)
        return [
            json.loads(line)["response"]
            for line in (folder / "ppo/evaluation/responses.jsonl").read_bytes().splitlines()
        ]

    responses = run_all(tmp_path / "large")
    limit_memory(monkeypatch, 3)
    assert run_all(tmp_path / "small") == responses
    for name in ("reward", "dpo", "ppo"):
        assert_same_weights(tmp_path / "large" / name, tmp_path / "small" / name)
    limit_memory(monkeypatch, 0)
    with pytest.raises(TrainingError, match="out of memory while evaluating a single record"):
        run_all(tmp_path / "none")


@pytest.mark.slow
def test_adapters_that_are_evaluated_together_share_their_quantised_base(base, tmp_path):
    runs = [train(name, base, tmp_path / name, {"model.quantize": "4bit"}).path for name in ("sft", "dpo")]
    first, second = (load_policy(str(run), device=CPU).models for run in runs)
    for (name, one), other in zip(first.named_parameters(), second.parameters(), strict=True):
        assert (one.data_ptr() == other.data_ptr()) == ("lora" not in name)


@pytest.mark.slow
@pytest.mark.parametrize("algorithm", ["sft", "reward", "dpo", "ppo"])
def test_the_plan_for_a_7b_model_in_4_bits_fits_in_15_gb(algorithm):
    settings = ["model.path=llama-2-7b", "model.quantize=4bit", *["ppo.reward=rule:length"] * (algorithm == "ppo")]
    plan, *_ = inspect_recipe(algorithm, settings, None, 0, True, False, gpu=15 * 10**9)
    assert plan.step is not None and 3.8e9 < plan.inference < plan.peak_bytes <= plan.free


@pytest.mark.parametrize(("works", "expected"), [(True, "mps"), (False, "cpu")])
def test_auto_picks_apples_gpu_if_it_passes_the_check(works, expected, monkeypatch, caplog):
    compute = devices._compute_gradient
    monkeypatch.setattr(torch.cuda, "is_available", lambda: False)
    monkeypatch.setattr(torch.backends.mps, "is_available", lambda: True)
    monkeypatch.setattr(devices, "passes_check", devices.passes_check.__wrapped__)
    monkeypatch.setattr(devices, "_compute_gradient", lambda device: compute(CPU) * (works or device == CPU))
    assert devices.pick_device("auto").type == expected
    assert ("mps failed a check" in caplog.text) != works
