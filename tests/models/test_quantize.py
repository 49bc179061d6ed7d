"""Tests quantised base models on the CPU build of bitsandbytes, compared with bitsandbytes, peft or torch."""

from __future__ import annotations

import copy
import gc
import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

from fairlead.apps.inspection import inspect
from fairlead.config import AdapterSection, ModelSection, QuantizeSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.load import Base
from fairlead.models.loading.quantize import build_bnb_config, prepare_quantised
from fairlead.models.precision import choose_dtype
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.sampling import cpu
from fairlead.types import Prompt, Sampling
from tests.tiny import (
    CPU,
    TREES,
    build_tiny_base,
    build_tiny_tokenizer,
    collect_gradients,
    randomize_weights,
    relative_error,
)

QUANTIZATIONS: list[dict[str, Any]] = [
    {"bits": 8},
    {"bits": 4},
    {"bits": 4, "type": "fp4", "double_quant": False},
    {"bits": 4, "double_quant": False, "compute_dtype": "bfloat16"},
]
LOGPROBS = frozenset({"logprobs"})


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    path = tmp_path_factory.mktemp("base")
    loaded = build_tiny_base("llama", hidden_size=64, num_layers=2)
    loaded.model.save_pretrained(path)
    build_tiny_tokenizer().save_pretrained(path)
    return path


def load(path: Path, quantize: Any = None, **settings: Any) -> Base:
    fields = {"path": str(path), "adapter": {"rank": 4}, "quantize": quantize} | settings
    section = ModelSection.model_validate(fields)
    return load_base(section, build_tiny_tokenizer(), None, seed=0, device=CPU)


def find_linears(model: Any) -> dict[str, Any]:
    return {name: m for name, m in model.named_modules() if isinstance(m, nn.Linear)}


def load_dequantised(path: Path, section: QuantizeSection) -> Any:
    """Return the plain model after quantising and dequantising every linear layer except the head."""
    from bitsandbytes import functional as bnb
    from transformers import AutoModelForCausalLM

    model = AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)
    for name, module in find_linears(model).items():
        if name == "lm_head":
            continue
        weight = module.get_parameter("weight").data
        if section.bits == 8:
            codes, scales, _ = bnb.int8_vectorwise_quant(weight.half())
            weight.copy_(codes.float() * scales[:, None] / 127)
        else:
            codes, state = bnb.quantize_4bit(weight, quant_type=section.type, compress_statistics=section.double_quant)
            weight.copy_(bnb.dequantize_4bit(codes, state))
    return model


@pytest.mark.slow
def test_bitsandbytes_is_imported_only_for_a_quantised_base(folder: Path) -> None:
    code = """
import sys
from pathlib import Path
from tests.models.test_quantize import Models, load
from fairlead.config import AdapterSection
for quantize in (None, "4bit"):
    network = Models(load(Path(sys.argv[1]), quantize), ("policy",), adapter=AdapterSection()).network
    kinds = {type(module).__module__ for module in network.modules()}
    assert ("bitsandbytes" in sys.modules) == ("peft.tuners.lora.bnb" in kinds) == (quantize is not None), kinds
"""
    subprocess.run([sys.executable, "-c", code, str(folder)], check=True, cwd=Path(__file__).parents[2])


@pytest.mark.parametrize("quantization", QUANTIZATIONS, ids=str)
def test_logits_match_the_dequantised_weights(folder: Path, quantization: dict[str, Any]) -> None:
    section = QuantizeSection.model_validate(quantization)
    model, plain = load(folder, quantization).model, load_dequantised(folder, section)
    model.set_attn_implementation("sdpa")
    ids = torch.arange(3, 40)[None]
    with torch.no_grad():
        actual, expected = model(ids).logits, plain(ids).logits
    bound = 1e-5 if section.compute_dtype == "auto" else 2e-2  # bfloat16 rounds the matmul inputs.
    assert float((actual - expected).norm() / expected.norm()) < bound


@pytest.mark.sample("{'bits': 8}")
@pytest.mark.parametrize("quantization", QUANTIZATIONS[:2], ids=str)
def test_adapter_gradients_match_the_dequantised_weights(folder: Path, quantization: dict[str, Any]) -> None:
    results = []
    for quantised in (True, False):
        loaded = load(folder, quantization if quantised else None)
        if not quantised:
            loaded.model.load_state_dict(
                load_dequantised(folder, QuantizeSection.model_validate(quantization)).state_dict()
            )
        models = Models(loaded, ("policy",), adapter=ModelSection.model_validate({"adapter": {"rank": 4}}).adapter)
        randomize_weights(models)
        with models.use("policy"):
            models(token_batch(TREES, packed=True, pad_id=0), LOGPROBS).logprobs.sum().backward()
        results.append(collect_gradients(models))
    assert relative_error(*results) < 1e-4


@pytest.mark.parametrize("quantization", QUANTIZATIONS[:2], ids=str)
def test_logits_do_not_depend_on_other_rows_in_training_or_evaluation_mode(
    folder: Path, quantization: dict[str, Any], monkeypatch: pytest.MonkeyPatch
) -> None:
    """LLM.int8 is avoided for two reasons.

    It leaves a column unquantised if any row of the batch has an outlier in it, and its integer matmul is not
    vectorised on many CPUs.
    """
    monkeypatch.delattr(torch, "_int_mm")
    model = load(folder, quantization).model
    model.set_attn_implementation("sdpa")
    with torch.no_grad():
        model.get_input_embeddings().weight[300:].mul_(100)  # These tokens produce outliers.
        ids = torch.stack([torch.arange(3, 40), torch.arange(270, 307)])
        logits = [model.train(mode)(rows).logits[0] for mode in (True, False) for rows in (ids[:1], ids)]
    for other in logits[1:]:
        torch.testing.assert_close(other, logits[0], atol=1e-5, rtol=0)


@pytest.mark.sample("{'bits': 8}")
@pytest.mark.parametrize("quantization", QUANTIZATIONS[:2], ids=str)
def test_checkpointing_changes_no_gradient(folder: Path, quantization: dict[str, Any]) -> None:
    """No input requires gradients here, which reentrant checkpointing would need."""
    results = []
    for checkpointing in (False, True):
        models = Models(load(folder, quantization), ("policy",), adapter=ModelSection.model_validate(
            {"adapter": {"rank": 4}}).adapter, gradient_checkpointing=checkpointing)  # fmt: skip
        randomize_weights(models)
        with models.use("policy"):
            models(token_batch(TREES, packed=True, pad_id=0), LOGPROBS).logprobs.sum().backward()
        results.append(collect_gradients(models))
    assert relative_error(*results) < 1e-6


def sample_with_notices(folder, quantize):
    models, notices = Models(load(folder, quantize), ("policy",), adapter=AdapterSection(rank=4)), []
    models.fast_paths.notify = notices.append
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=64))
    rollouts = sampler.generate([Prompt("why?"), Prompt("the lamp")], sampling=Sampling(6), key=(0,))
    return [rollout.response_ids for rollout in rollouts], notices


@pytest.mark.parametrize("quantization", QUANTIZATIONS[:3], ids=str)
@pytest.mark.parametrize("family", ["llama", "gpt_neox"], ids=["fused layers", "own layers"])
@pytest.mark.parametrize("rows", [1, 2])
def test_the_sampler_of_a_quantised_float32_model_gives_the_trainers_log_probabilities(
    tmp_path, quantization, family, rows
):
    build_tiny_base(family, hidden_size=64, num_layers=2).model.save_pretrained(tmp_path)
    base = load(tmp_path, quantization | {"compute_dtype": "float32"} if quantization["bits"] == 4 else quantization)
    models = Models(base, ("policy",), adapter=AdapterSection(rank=4))
    randomize_weights(models)
    sampler = NativeSampler(models, Renderer(build_tiny_tokenizer(), template="plain", max_length=64), rows=rows)
    rollouts = sampler.generate([Prompt("why?"), Prompt("the lamp")], sampling=Sampling(6), key=(0,))
    trees = [Tree(rollout.prompt_ids, [rollout.response_ids]) for rollout in rollouts]
    measured = measure_tokens(models, trees, temperature=1.0, budget=64).behaviour_logprobs
    assert models.full_precision
    for rollout, logprobs in zip(rollouts, measured, strict=True):
        torch.testing.assert_close(torch.tensor(rollout.behaviour_logprobs), logprobs, atol=2e-5, rtol=0)


def test_4bit_layers_that_multiply_in_bfloat16_are_not_in_full_precision(folder):
    models = Models(load(folder, QUANTIZATIONS[3]), ("policy",), adapter=AdapterSection(rank=4))
    assert not models.full_precision


@pytest.fixture
def copy_tiny_weights(monkeypatch):
    if not cpu.has_half_kernel():
        pytest.skip("this build of torch has no FBGEMM")
    monkeypatch.setattr(cpu, "MIN_HALF_ELEMENTS", 1)


@pytest.mark.parametrize("family", ["llama", "qwen2"], ids=["no bias", "bias"])
@pytest.mark.parametrize("role", ["policy", "reference"])
@torch.no_grad()
def test_copies_of_8bit_layers_give_the_outputs_of_the_layers(tmp_path, copy_tiny_weights, family, role):
    model = build_tiny_base(family, hidden_size=64, num_layers=1).model
    for parameter in model.parameters():
        parameter.normal_(std=0.1)
    model.save_pretrained(tmp_path)
    models = Models(load(tmp_path, "8bit"), ("policy", "reference"), adapter=AdapterSection(rank=4)).eval()
    randomize_weights(models)
    attention = next(module for module in models.modules() if hasattr(module, "q_proj"))
    layers, states = [attention.q_proj, attention.k_proj, attention.v_proj], torch.randn(3, 64)
    with models.use(role):
        matmul = cpu.CpuMatmuls().build(layers, 3, may_copy=True)
        torch.testing.assert_close(matmul(states), torch.cat([layer(states) for layer in layers], -1))


def test_only_a_small_8bit_model_decodes_from_copies(folder, monkeypatch, copy_tiny_weights):
    packed, pack = set(), cpu._pack_int8
    monkeypatch.setattr(cpu, "_pack_int8", lambda layers, bias: packed.update(layers) or pack(layers, bias))
    responses, notices = sample_with_notices(folder, "8bit")
    assert len(packed) == 2 * 7 and notices == []
    packed.clear()
    monkeypatch.setattr(cpu, "MAX_BYTES", 1)
    assert sample_with_notices(folder, "8bit") == (responses, []) and not packed


def test_sampling_falls_back_with_one_notice_if_the_8bit_copies_are_wrong(folder, monkeypatch, copy_tiny_weights):
    expected, _ = sample_with_notices(folder, "8bit")
    pack = cpu._pack_int8
    monkeypatch.setattr(cpu, "_pack_int8", lambda *args: lambda states: pack(*args)(states).flip(-1))
    actual, notices = sample_with_notices(folder, "8bit")
    assert actual == expected and len(notices) == 1


@pytest.mark.parametrize(("quantize", "bytes_per_weight"), [("8bit", 2), ("4bit", 0)])
def test_the_memory_plan_includes_the_copies_of_8bit_weights(
    folder, tmp_path, copy_tiny_weights, quantize, bytes_per_weight
):
    rows = tmp_path / "rows.jsonl"
    rows.write_text("".join(json.dumps({"prompt": f"why {i}?", "response": "the lamp"}) + "\n" for i in range(20)))
    num_weights = sum(layer.weight.numel() for layer in find_linears(load(folder).model).values())
    settings = [f"model.path={folder}", f"model.quantize={quantize}", "data.max_length=64", f"data.path={rows}"]
    plan = inspect("sft", settings).plan
    assert plan.decoding.kept_copies == bytes_per_weight * num_weights


@pytest.mark.parametrize("fault", ["error", "wrong values"])
def test_sampling_falls_back_with_one_notice_if_the_4bit_tiles_fail(folder, monkeypatch, fault):
    def build_faulty_matmul(layer):
        if fault == "error":
            raise RuntimeError("the layout has changed")
        return lambda states: layer(states).flip(-1)

    expected, notices = sample_with_notices(folder, "4bit")
    assert notices == []
    monkeypatch.setattr(cpu, "build_tiled_matmul", build_faulty_matmul)
    actual, notices = sample_with_notices(folder, "4bit")
    assert actual == expected and len(notices) == 1


def test_gradients_still_flow_after_a_no_grad_call(folder: Path) -> None:
    """On CPUs with bfloat16 instructions, bitsandbytes would permanently repack the weights during such a call."""
    models = Models(load(folder, "4bit"), ("policy",), adapter=ModelSection.model_validate({"adapter": "lora"}).adapter)
    randomize_weights(models)
    batch = token_batch(TREES, packed=True, pad_id=0)
    before = {name: module.weight.clone() for name, module in find_linears(models.causal).items()}
    models.eval()
    with torch.no_grad(), models.use("policy"):
        models(batch, LOGPROBS)
    models.train()
    assert all(torch.equal(module.weight, before[name]) for name, module in find_linears(models.causal).items())
    with models.use("policy"):
        models(batch, LOGPROBS).logprobs.sum().backward()
    assert all(float(gradient.norm()) > 0 for gradient in collect_gradients(models).values())


@pytest.mark.parametrize("quantization", QUANTIZATIONS[:2], ids=str)
def test_the_base_is_frozen_and_unchanged_while_adapters_train(folder: Path, quantization: dict[str, Any]) -> None:
    loaded = load(folder, quantization)
    before = {name: p.detach().clone() for name, p in loaded.model.named_parameters()}
    models = Models(loaded, ("policy",), adapter=ModelSection.model_validate({"adapter": {"rank": 4}}).adapter)
    assert all(".lora_" in name for name in models.trainable)
    assert {p.dtype for p in models.trainable.values()} == {torch.float32}
    randomize_weights(models)
    optimizer = torch.optim.SGD(list(models.trainable.values()), lr=0.1)
    with models.use("policy"):
        models(token_batch(TREES, packed=True, pad_id=0), LOGPROBS).logprobs.sum().backward()
    optimizer.step()
    after = {name.replace("base_layer.", ""): p for name, p in models.causal.named_parameters()}
    assert all(torch.equal(after[name], tensor) for name, tensor in before.items())


@pytest.mark.sample("8-llama")
@pytest.mark.parametrize("architecture", ["llama", "gpt2", "opt", "gemma", "gpt_neox", "phi"])
@pytest.mark.parametrize("bits", [4, 8])
def test_every_layer_but_head_and_embeddings_is_quantised(tmp_path: Path, architecture: str, bits: int) -> None:
    plain = build_tiny_base(architecture, hidden_size=64, num_layers=1).model
    plain.save_pretrained(tmp_path)
    build_tiny_tokenizer().save_pretrained(tmp_path)
    model = load(tmp_path, {"bits": bits}).model
    kinds = {name: type(module).__name__ for name, module in model.named_modules()}
    layers = [name for name, m in plain.named_modules() if type(m).__name__ in ("Linear", "Conv1D")]
    head = next(name for name, m in plain.named_modules() if m is plain.get_output_embeddings())
    assert {kinds[name] for name in layers if name != head} == {{4: "Linear4bit", 8: "Linear8bitLt"}[bits]}
    assert kinds[head] == "Linear"
    assert {
        p.dtype for n, p in model.named_parameters() if n.rpartition(".")[0] not in layers or n.startswith(head)
    } == {torch.float32}


@pytest.mark.skipif(sys.platform != "linux", reason="reads what the process has mapped")
@pytest.mark.parametrize("bits", [8, 4])
def test_the_unquantised_checkpoint_does_not_stay_in_memory(folder: Path, tmp_path: Path, bits: int) -> None:
    path = shutil.copytree(folder, tmp_path / "base")
    quantised = load(path, {"bits": bits})
    gc.collect()  # The loaders of some library versions leave unreachable tensors behind.
    assert str(path) not in Path("/proc/self/maps").read_text()
    unquantised = load(path)
    assert str(path) in Path("/proc/self/maps").read_text()
    embeddings = (each.model.get_input_embeddings().weight for each in (quantised, unquantised))
    assert torch.equal(*embeddings)


def test_norms_compute_in_fp32_and_hidden_states_keep_their_dtype(folder: Path) -> None:
    """This matches peft's preparation, except that the embeddings and the head are not upcast."""
    from transformers import AutoModelForCausalLM

    plain = AutoModelForCausalLM.from_pretrained(folder, dtype=torch.bfloat16)
    model = copy.deepcopy(plain)
    prepare_quantised(model)
    dtypes = {name: p.dtype for name, p in model.named_parameters()}
    assert {dtype for name, dtype in dtypes.items() if "norm" in name} == {torch.float32}
    assert {dtype for name, dtype in dtypes.items() if "norm" not in name} == {torch.bfloat16}
    states = torch.randn(2, 5, 64, generator=torch.Generator().manual_seed(0)).bfloat16()
    norm, reference = model.model.norm, plain.model.norm.float()
    norm.weight.data.uniform_(0.5, 2.0)
    reference.weight.data.copy_(norm.weight)
    assert torch.equal(norm(states), reference(states.float()).bfloat16())
    assert not any(p.requires_grad for p in model.parameters())
    assert not any(getattr(module, "gradient_checkpointing", False) for module in model.modules())


def test_a_base_prepared_by_peft_gives_the_same_log_probabilities(folder: Path) -> None:
    """With fp32 hidden states, the two preparations are equivalent."""
    from peft import prepare_model_for_kbit_training
    from transformers import AutoModelForCausalLM

    config = build_bnb_config(QuantizeSection(), CPU)
    theirs: Any = AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, dtype=torch.float32)
    theirs = prepare_model_for_kbit_training(theirs, use_gradient_checkpointing=False)
    theirs.train()  # In eval mode, bitsandbytes repacks the weights on some CPUs.
    ids = torch.arange(3, 40)[None]
    ours = load(folder, "4bit").model
    ours.set_attn_implementation("sdpa")
    with torch.no_grad():
        torch.testing.assert_close(ours(ids).logits, theirs(ids).logits, rtol=1e-5, atol=1e-5)


# --- stages on a quantised base -----------------------------------------------------------------------------------


def save_adapter(path: Path, base_path: Path, quantize: Any) -> Path:
    loaded = load(base_path, quantize)
    models = Models(loaded, ("policy",), adapter=ModelSection.model_validate({"adapter": {"rank": 4}}).adapter)
    randomize_weights(models)
    save_model(models, path, template="plain")
    return path


def test_an_adapter_is_continued_on_the_bare_quantised_base(folder: Path, tmp_path: Path) -> None:
    first = save_adapter(tmp_path / "first", folder, "4bit")
    loaded = load(first, "4bit")
    assert loaded.start is not None
    assert loaded.start.path == first
    assert {type(m).__name__ for n, m in find_linears(loaded.model).items() if n != "lm_head"} == {"Linear4bit"}
    bare = load(folder, "4bit")
    for name, parameter in bare.model.named_parameters():
        assert torch.equal(loaded.model.get_parameter(name), parameter), name


def test_nothing_is_merged_into_a_quantised_base(folder: Path, tmp_path: Path) -> None:
    first = save_adapter(tmp_path / "first", folder, "4bit")
    with pytest.raises(ModelError, match="cannot be merged while loading") as caught:
        load(first, adapter=None)
    assert caught.value.hint is not None
    assert "fairlead merge" in caught.value.hint
    second = tmp_path / "second"
    second.mkdir()
    config = json.loads((first / "adapter_config.json").read_text())
    (second / "adapter_config.json").write_text(json.dumps(config | {"base_model_name_or_path": str(first)}))
    (second / "adapter_model.safetensors").write_bytes((first / "adapter_model.safetensors").read_bytes())
    with pytest.raises(ModelError, match="cannot be merged while loading"):
        load(second, "4bit")


# --- errors ----------------------------------------------------------------------------------------------------------


def test_a_quantised_base_needs_an_adapter() -> None:
    with pytest.raises(ValueError, match=r"model\.quantize needs model\.adapter"):
        ModelSection.model_validate({"path": "x", "quantize": "4bit"})


@pytest.mark.parametrize("adapter", [None, "lora"])
def test_a_model_from_scratch_is_not_quantised(adapter: str | None) -> None:
    with pytest.raises(ValueError, match=r"model\.adapter needs a saved base model|needs model\.adapter"):
        ModelSection.model_validate({"scratch": {}, "quantize": "8bit", "adapter": adapter})


def test_missing_bitsandbytes_raises_and_names_the_extra(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ConfigError, match="bitsandbytes, which is not installed") as caught:
        load(folder, "4bit")
    assert caught.value.hint == "pip install 'fairlead-align[quant]'"


@pytest.mark.parametrize(
    ("requested", "message"),
    [
        ("8bit", r"is stored in 4 bits, which does not match model\.quantize"),
        ({"type": "fp4"}, r"is stored in 4 bits, which does not match"),
        ({"double_quant": False}, r"is stored in 4 bits, which does not match"),
    ],
)
def test_a_checkpoint_stored_with_different_quantisation_is_refused(
    folder: Path, tmp_path: Path, requested: Any, message: str
) -> None:
    from transformers import AutoModelForCausalLM

    settings = build_bnb_config(QuantizeSection(), CPU)
    AutoModelForCausalLM.from_pretrained(folder, quantization_config=settings).save_pretrained(tmp_path)
    build_tiny_tokenizer().save_pretrained(tmp_path)
    with pytest.raises(ModelError, match=message) as caught:
        load(tmp_path, requested)
    assert caught.value.hint is not None
    assert "model.quantize.bits=4 model.quantize.type=nf4 model.quantize.double_quant=true" in caught.value.hint


def test_a_checkpoint_stored_with_the_requested_quantisation_is_loaded_unchanged(folder: Path, tmp_path: Path) -> None:
    from transformers import AutoModelForCausalLM

    settings = build_bnb_config(QuantizeSection(), CPU)
    stored: Any = AutoModelForCausalLM.from_pretrained(folder, quantization_config=settings)
    stored.save_pretrained(tmp_path)
    model = load(tmp_path, {"bits": 4, "compute_dtype": "bfloat16"}).model
    plain = find_linears(load(folder, "4bit").model)
    for name, module in find_linears(model).items():
        assert torch.equal(module.get_parameter("weight"), plain[name].get_parameter("weight")), name
        if name != "lm_head":
            assert getattr(module, "compute_dtype") == torch.bfloat16  # noqa: B009


def test_a_checkpoint_quantised_with_another_method_is_refused(folder: Path, tmp_path: Path) -> None:
    config = json.loads((folder / "config.json").read_text()) | {
        "quantization_config": {"quant_method": "gptq", "bits": 4}
    }
    (tmp_path / "config.json").write_text(json.dumps(config))
    with pytest.raises(ModelError, match="is quantised with gptq"):
        load(tmp_path, "4bit")


@pytest.mark.skipif(not torch.cuda.is_available(), reason="needs a CUDA device")
@pytest.mark.parametrize("quantization", QUANTIZATIONS[:2], ids=str)
def test_a_quantised_base_trains_adapters_on_a_gpu(folder: Path, quantization: dict[str, Any]) -> None:
    section = ModelSection.model_validate({"path": str(folder), "adapter": {"rank": 4}, "quantize": quantization})
    device = torch.device("cuda")
    loaded = load_base(section, build_tiny_tokenizer(), None, seed=0, device=device)
    models = Models(loaded, ("policy",), adapter=section.adapter, autocast=torch.bfloat16)
    randomize_weights(models)
    batch = token_batch(TREES, packed=True, pad_id=0).to(device)
    with models.use("policy"):
        actual = models(batch, LOGPROBS).logprobs
        actual.sum().backward()
    assert loaded.model.dtype == choose_dtype(section, device)
    assert all(float(gradient.norm()) > 0 for gradient in collect_gradients(models).values())
    plain = Models(load(folder), ("policy",), adapter=section.adapter)
    randomize_weights(plain)
    with torch.no_grad(), plain.use("policy"):
        expected = plain(token_batch(TREES, packed=True, pad_id=0), LOGPROBS).logprobs
    assert float((actual.detach().cpu() - expected).abs().mean()) < 0.2
