"""In 16 bits, LoRA layers keep an update that is smaller than the rounding step of their output."""

import pytest
import torch
from torch.utils._python_dispatch import TorchDispatchMode

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.models import patches
from fairlead.models.fast import dora, lora_layers
from fairlead.models.loading.quantised_linear import QuantisedLinear
from fairlead.models.patches import Patch
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.ops.half_precision import add_factors_to_product
from fairlead.ops.rounding import add_small_update
from fairlead.rollout.buffer import group_by_prompt, support_of
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.measure import measure_tokens
from fairlead.rollout.sampling.linears import join_factors
from fairlead.rollout.sampling.products import build_matmul
from fairlead.rollout.sampling.static_memory import StaticMemory
from fairlead.types import Prompt, Sampling
from tests.census.models import build_tokenizer, save_checkpoint
from tests.families import build_prepared_base
from tests.tiny import CPU, randomize_weights

BASES = {
    "plain": ("llama", None),
    "bias": ("qwen2", None),
    "transposed": ("gpt2", None),
    "4bit": ("llama", {"bits": 4, "compute_dtype": "bfloat16"}),
    "8bit": ("qwen2", {"bits": 8}),
}


def build_models(folder, family, quantize, dtype="bfloat16", method="lora"):
    adapter = {"rank": 4, "method": method}
    section = ModelSection(path=save_checkpoint(family, folder), adapter=adapter, quantize=quantize, dtype=dtype)
    base = load_base(section, build_tokenizer(), None, seed=0, device=CPU)
    return Models(base, ("policy", "reference"), adapter=section.adapter, autocast=getattr(torch, dtype))


def find_layer(models):
    layer = next(module for module in models.modules() if hasattr(module, "lora_A"))
    if layer.base_layer.bias is not None:
        layer.base_layer.bias.data.normal_(std=0.3, generator=torch.Generator().manual_seed(2))
    return layer


@torch.no_grad()
def measure_kept_share(models, layer, call, shape):
    """Return how much of an update of a twentieth of a rounding step reaches the output of ``call``."""
    generator = torch.Generator().manual_seed(0)
    dtype = models.multiplies_in
    states = torch.randn(*shape, layer.in_features, generator=generator).to(dtype)
    down, up = layer.lora_A["policy"].weight, layer.lora_B["policy"].weight
    up.zero_()
    with models.use("policy"), models.autocast():
        before = call(states).float()
    up.normal_(generator=generator)
    update = states.float() @ down.T @ up.T * layer.scaling["policy"]
    factor = 0.05 * torch.finfo(dtype).eps * before.std() / update.std()
    up.mul_(factor)
    with models.use("policy"), models.autocast():
        change = call(states).float() - before
    return float((change * update).sum() / update.square().sum() / factor)


@pytest.mark.parametrize("name", BASES)
def test_a_small_update_reaches_the_output_in_training_and_in_decoding(name, tmp_path):
    models = build_models(tmp_path, *BASES[name])
    layer = find_layer(models)
    assert models.fast_paths.as_dict()["single_rounding"]["used"]
    assert measure_kept_share(models, layer, layer, (2, 512)) == pytest.approx(1, abs=0.1)
    assert measure_kept_share(models, layer, layer, (512, 1)) == pytest.approx(1, abs=0.15)

    patches.remove(models, Patch.LORA)
    assert measure_kept_share(models, layer, layer, (2, 512)) < 0.4


@pytest.mark.sample("plain-bfloat16-True", "4bit-bfloat16-False", "bias-float16-False")
@pytest.mark.parametrize("may_merge", [True, False])
@pytest.mark.parametrize(("name", "dtype"), [*((name, "bfloat16") for name in BASES), ("bias", "float16")])
def test_the_matmuls_of_decoding_keep_it_too(name, dtype, may_merge, tmp_path):
    models = build_models(tmp_path, *BASES[name], dtype)
    layer = find_layer(models)

    def decode(states):
        memory = StaticMemory(models.fast_paths, CPU)
        return build_matmul([layer], models.multiplies_in, memory, may_merge=may_merge)(states)

    assert measure_kept_share(models, layer, decode, (512,)) == pytest.approx(1, abs=0.15)


class HopperMatmuls(TorchDispatchMode):
    """With beta=1, cuBLAS on an H200 rounds the product before it adds it to the output."""

    def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
        name = operator.overloadpacket.__name__
        if name in ("addmm", "addmm_") and args[0].ndim == 2 and (kwargs or {}).get("beta", 1) == 1:
            product = (kwargs or {}).get("alpha", 1) * (args[1] @ args[2])
            return args[0] + product if name == "addmm" else args[0].add_(product)
        return operator(*args, **(kwargs or {}))


def test_a_small_update_survives_the_matmuls_of_hopper(tmp_path):
    models = build_models(tmp_path, "llama", None)
    layer = find_layer(models)
    weight = layer.base_layer.weight

    def join(states):
        down, up = join_factors([layer], torch.bfloat16)
        return add_factors_to_product(states @ down.T, up, states, weight)

    def accumulate_plainly(states):
        down, up = join_factors([layer], torch.bfloat16)
        return (states @ down.T @ up.T).addmm_(states, weight.T)

    with HopperMatmuls():
        *shares, plain = (
            measure_kept_share(models, layer, call, (1024,)) for call in (layer, join, accumulate_plainly)
        )
    assert shares == pytest.approx([1, 1], abs=0.1) and plain < 0.4


@pytest.mark.parametrize("family", ["llama", "mistral"])
def test_dora_passes_its_check_in_bfloat16(family):
    adapter = AdapterSection(rank=3, method="dora")
    models = Models(build_prepared_base(family, torch.bfloat16), ("policy",), adapter=adapter, autocast=torch.bfloat16)
    assert models.fast_paths.uses("single_rounding")


@pytest.mark.parametrize("name", ["4bit", "8bit"])
def test_the_layers_of_a_sharded_run_give_the_same_outputs_and_gradients(name, tmp_path):
    models = build_models(tmp_path, *BASES[name])
    layer = find_layer(models)
    layer.lora_B["policy"].weight.data.normal_(std=0.01)
    states = torch.randn(2, 5, layer.in_features, dtype=torch.bfloat16, requires_grad=True)

    def compute():
        with models.use("policy"), models.autocast():
            output = layer(states)
        return output, *torch.autograd.grad(output.sum(), [states, layer.lora_A["policy"].weight])

    expected = compute()
    layer.base_layer = QuantisedLinear(layer.base_layer, models.quantize, CPU, torch.bfloat16)
    torch.testing.assert_close(compute(), expected, atol=0, rtol=0)


@pytest.mark.parametrize("name", BASES)
def test_dora_keeps_a_small_update_of_its_direction_and_of_its_magnitude(name, tmp_path):
    models = build_models(tmp_path, *BASES[name], method="dora")
    layer = find_layer(models)
    assert measure_kept_share(models, layer, layer, (2, 512)) == pytest.approx(1, abs=0.15)

    layer.lora_B["policy"].weight.data.zero_()
    states = torch.randn(2, 512, layer.in_features, generator=torch.Generator().manual_seed(0)).bfloat16()
    growth = 0.05 * torch.finfo(torch.bfloat16).eps
    with torch.no_grad(), models.use("policy"), models.autocast():
        before = layer(states).float()
        layer.lora_magnitude_vector["policy"].weight.mul_(1 + growth)
        change = layer(states).float() - before
    update = growth * (before if layer.bias is None else before - layer.bias)
    assert float((change * update).sum() / update.square().sum()) == pytest.approx(1, abs=0.15)


@pytest.mark.parametrize("dropout", [0.0, 0.3])
@pytest.mark.parametrize("family", ["qwen2", "gpt2"])
def test_dora_has_the_outputs_and_gradients_of_peft(family, dropout, tmp_path):
    section = ModelSection(path=save_checkpoint(family, tmp_path), adapter={"rank": 4, "method": "dora"})
    models = Models(
        load_base(section, build_tokenizer(), None, seed=0, device=CPU), ("policy",), adapter=section.adapter
    )
    randomize_weights(models, 0.3)
    layer = find_layer(models).train()
    layer.lora_dropout["policy"] = torch.nn.Dropout(dropout) if dropout else torch.nn.Identity()
    states = torch.randn(2, 5, layer.in_features, requires_grad=True)

    def compute():
        torch.manual_seed(0)
        output = layer(states)
        weights = [weight for weight in layer.parameters() if weight.requires_grad]
        return output, *torch.autograd.grad(output.square().sum(), [states, *weights])

    assert lora_layers.is_installed(layer)
    actual = compute()
    patches.remove(models, Patch.LORA)
    torch.testing.assert_close(actual, compute(), rtol=1e-4, atol=1e-4)


@pytest.mark.parametrize("dtype", ["bfloat16", "float32"])
def test_dora_computes_its_norms_once_per_round_from_the_present_weights(dtype, tmp_path, monkeypatch):
    section = ModelSection(path=save_checkpoint("llama", tmp_path), adapter={"rank": 4, "method": "dora"}, dtype=dtype)
    base = load_base(section, build_tokenizer(), None, seed=0, device=CPU)
    models = Models(
        base, ("policy",), adapter=section.adapter, autocast=torch.bfloat16 if dtype == "bfloat16" else None
    )
    sampler = NativeSampler(models, Renderer(base.tokenizer, template="plain", max_length=64))
    layers = list(filter(lora_layers.is_installed, models.modules()))

    calls, compute_norms = [], dora.compute_norms
    monkeypatch.setattr(dora, "compute_norms", lambda *arguments: calls.append(1) or compute_norms(*arguments))
    addresses = set()
    for seed in (1, 2):
        randomize_weights(models, 0.3, seed)
        calls.clear()
        rollouts = sampler.generate([Prompt("why?")], sampling=Sampling(12, min_new_tokens=12), key=(0,))
        assert len(calls) == len(layers) > 0
        addresses.add(layers[0].held_scales["policy"].data_ptr())

        options = {"temperature": 1.0, "budget": 100, "support_of": lambda _, rollouts=rollouts: support_of(rollouts)}
        (expected,) = measure_tokens(models, group_by_prompt(rollouts, 1), **options).behaviour_logprobs
        assert rollouts[0].behaviour_logprobs == pytest.approx(
            expected.tolist(), abs=0.02 if dtype == "bfloat16" else 1e-4
        )
    assert len(addresses) == 1


@pytest.mark.parametrize("method", ["lora", "dora"])
@pytest.mark.parametrize("name", BASES)
def test_a_new_adapter_gives_exactly_the_outputs_of_the_reference(name, method, tmp_path):
    models = build_models(tmp_path, *BASES[name], method=method)
    layer = find_layer(models)
    for shape in ((2, 9), (9, 1)):
        states = torch.randn(*shape, layer.in_features, dtype=torch.bfloat16)
        outputs = []
        for role in ("policy", "reference"):
            with torch.no_grad(), models.use(role), models.autocast():
                outputs.append(layer(states))
        assert torch.equal(*outputs)


def test_a_wrong_result_falls_back_to_peft(tmp_path, monkeypatch):
    monkeypatch.setattr(lora_layers, "add_to_product", lambda update, rows, weight, bias: rows @ weight.T + 0 * update)
    models = build_models(tmp_path, "llama", None)
    assert not models.fast_paths.allows("single_rounding")
    assert not any(map(lora_layers.is_installed, models.modules()))


@pytest.mark.parametrize("name", ["plain", "bias", "transposed"])
def test_in_float32_the_outputs_and_gradients_are_those_of_peft(name, tmp_path):
    section = ModelSection(path=save_checkpoint(BASES[name][0], tmp_path), adapter={"rank": 4, "alpha": 12})
    models = Models(
        load_base(section, build_tokenizer(), None, seed=0, device=CPU), ["policy"], adapter=section.adapter
    )
    models.eval()
    for parameter in models.trainable.values():
        parameter.data.normal_(std=0.1)

    def compute():
        logits = models.causal(torch.arange(10, 22).view(2, 6)).logits
        return [logits, *torch.autograd.grad(logits.square().mean(), list(models.trainable.values()))]

    assert lora_layers.is_installed(find_layer(models))
    actual = compute()
    patches.remove(models, Patch.LORA)
    torch.testing.assert_close(actual, compute())


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_adding_to_rounded_values_is_unbiased_for_either_sign(dtype):
    values = torch.tensor([[1.5], [-1.5], [0.0]], dtype=dtype).expand(3, 4096)
    for update in (0.0, 1e-4, -1e-4):
        change = add_small_update(values, torch.full_like(values, update)).float() - values
        assert change.mean(1).tolist() == pytest.approx([update] * 3, rel=0.1)
