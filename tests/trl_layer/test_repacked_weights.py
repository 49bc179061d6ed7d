"""On some CPUs, bitsandbytes repacks a 4-bit model when it generates. It must train as if that had not happened."""

import peft
import pytest
import torch
from tests.tiny import build_tiny_base
from tests.trl_layer.cases import COMMON, STRINGS
from transformers import AutoModelForCausalLM, BitsAndBytesConfig

import fairlead
from fairlead import trl


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    pytest.importorskip("bitsandbytes")
    path = tmp_path_factory.mktemp("wide")
    base = build_tiny_base(hidden_size=192, num_layers=1)  # Repacking needs rows of whole blocks.
    base.model.save_pretrained(path)
    base.tokenizer.save_pretrained(path)
    return path


def load(folder, double_quant=False):
    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_use_double_quant=double_quant)
    return AutoModelForCausalLM.from_pretrained(folder, quantization_config=config)


def list_weights(model):
    from bitsandbytes.nn import Linear4bit

    return [module.weight for module in model.modules() if isinstance(module, Linear4bit)]


def dequantise(model):
    from bitsandbytes import functional

    return [functional.dequantize_4bit(weight.data, weight.quant_state) for weight in list_weights(model)]


def repack(model):
    """Do on any CPU what a forward pass without gradients does on one with AVX-512 BF16."""
    from bitsandbytes import functional

    for weight in list_weights(model):
        weight.data, _ = functional._convert_weight_packed_for_cpu(weight.data, weight.quant_state)
    return model


@pytest.mark.sample("False-False")
@pytest.mark.parametrize("was_saved", [False, True])
@pytest.mark.parametrize("double_quant", [False, True])
def test_a_run_trains_on_the_weights_that_were_loaded(folder, double_quant, was_saved):
    model = repack(load(folder, double_quant))
    if was_saved:
        model.state_dict()
    settings = {"train.steps": 1, "train.num_samples": 0, "data.eval_fraction": 0, "tracking.console": False}
    fairlead.train("dpo", settings, model=model, data=STRINGS)

    # Repacking has rounded the scales to bfloat16, and double quantisation then rounds them to 8 bits again.
    torch.testing.assert_close(dequantise(model), dequantise(load(folder, double_quant)), rtol=0.02, atol=0)


def test_a_repacked_reference_counts_as_a_copy_of_the_model(folder):
    args, adapter = trl.DPOConfig("out", **COMMON), peft.LoraConfig(task_type="CAUSAL_LM")
    trainer = trl.DPOTrainer(load(folder), repack(load(folder)), args, train_dataset=STRINGS, peft_config=adapter)
    torch.testing.assert_close(dequantise(trainer.ref_model), dequantise(load(folder)), rtol=0.02, atol=0)
