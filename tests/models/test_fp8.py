"""FP8 checkpoints train as the weights that they encode."""

import json

import pytest
import torch
from peft import LoraConfig
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

import fairlead
from fairlead.config import ModelSection, QuantizeSection
from fairlead.errors import ModelError
from fairlead.models.loading.pretrained import read_model
from fairlead.models.start import load_base
from fairlead.trl import DPOConfig, DPOTrainer
from tests.census.check import CPU, PAIRS, train
from tests.census.models import build_tokenizer, save_checkpoint

IDS = torch.arange(30, 40)[None]


def describe_compressed(**weights):
    group = {"targets": ["Linear"], "weights": {"type": "float", "num_bits": 8, **weights}}
    return {"quant_method": "compressed-tensors", "config_groups": {"group_0": group}}


FORMATS = {
    "blocks": ({"quant_method": "fp8", "weight_block_size": [16, 32]}, "_scale_inv", (16, 32)),
    "tensor": ({"quant_method": "fp8", "weight_block_size": None}, "_scale_inv", (999, 999)),
    "rows": (describe_compressed(strategy="channel"), "_scale", (1, 999)),
    "partial-blocks": (describe_compressed(strategy="block", block_structure=[48, 24]), "_scale", (48, 24)),
    "fbgemm": ({"quant_method": "fbgemm_fp8"}, "_scale", (1, 999)),
}


@pytest.fixture(autouse=True)
def _isolate(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def save_both(folder, format, family="qwen3"):
    """Write the checkpoint `fp8`, and the weights that it encodes as `plain`."""
    settings, suffix, (height, width) = FORMATS[format]
    for name in ("fp8", "plain"):
        save_checkpoint(family, folder / name)
    # As in published checkpoints, the weights that are not coded are in bfloat16.
    coded = {name: weight.bfloat16() for name, weight in load_file("plain/model.safetensors").items()}
    plain = {name: weight.float() for name, weight in coded.items()}
    for name in [name for name in plain if name.endswith("_proj.weight")]:
        codes, scales = [], []
        for band in plain[name].split(height):
            blocks = band.split(width, 1)
            scales.append([block.abs().max() / 448 for block in blocks])
            parts = [
                (block / scale).to(torch.float8_e4m3fn).float() for block, scale in zip(blocks, scales[-1], strict=True)
            ]
            codes.append(torch.cat(parts, 1))
            band.copy_(torch.cat([part * scale for part, scale in zip(parts, scales[-1], strict=True)], 1))
        coded[name] = torch.cat(codes).to(torch.float8_e4m3fn)
        coded[name + suffix] = torch.tensor(scales).squeeze() if format == "tensor" else torch.tensor(scales)
    save_file(plain, "plain/model.safetensors", {"format": "pt"})
    save_file(coded, "fp8/model.safetensors", {"format": "pt"})
    config = folder / "fp8" / "config.json"
    config.write_text(json.dumps(json.loads(config.read_text()) | {"quantization_config": settings}))


@pytest.mark.parametrize("quantize", [None, QuantizeSection()], ids=["plain", "4bit"])
@pytest.mark.parametrize(("format", "family"), [*((name, "qwen3") for name in FORMATS), ("blocks", "qwen3_moe")])
def test_the_loaded_model_has_the_encoded_weights(tmp_path, format, family, quantize):
    save_both(tmp_path, format, family)
    actual, expected = (read_model(name, torch.float32, CPU, section=quantize) for name in ("fp8", "plain"))
    torch.testing.assert_close(actual(IDS).logits, expected(IDS).logits)
    assert actual.name_or_path == "fp8"


def test_a_sharded_run_maps_the_weights_and_leaves_their_quantisation_to_the_device(tmp_path):
    save_both(tmp_path, "blocks")
    section = ModelSection(path="fp8", adapter={"rank": 2}, quantize={"bits": 4})
    base = load_base(section, build_tokenizer(), None, seed=0, device=CPU, in_shards=True)
    assert base.quantize.bits == 4 and base.model.name_or_path == "fp8"
    weights = {name: weight.float() for name, weight in base.model.state_dict().items()}
    torch.testing.assert_close(weights, read_model("plain", torch.float32, CPU).state_dict())


@pytest.mark.sample("blocks-qwen3-lora")
@pytest.mark.parametrize("method", ["lora", "qlora", "full"])
@pytest.mark.parametrize(("format", "family"), [("blocks", "qwen3"), ("blocks", "qwen3_moe"), ("rows", "qwen3")])
def test_training_gives_an_ordinary_model(tmp_path, format, family, method):
    save_both(tmp_path, format, family)
    settings = {"lora": {}, "qlora": {"model.quantize": "4bit"}, "full": {"model.adapter": None}}[method]
    logits = []
    for name in ("fp8", "plain"):
        folder = train("sft", name, tmp_path / f"run-{name}", settings | {"train.retention": False}).path / "model"
        if method != "full":
            fairlead.merge(folder, out=f"merged-{name}", dtype="float32")
            folder = tmp_path / f"merged-{name}"
        assert "quantization_config" not in json.loads((folder / "config.json").read_text())
        logits.append(AutoModelForCausalLM.from_pretrained(folder)(IDS).logits)
    torch.testing.assert_close(*logits, atol=1e-4, rtol=0)


def test_a_trainer_dequantises_too(tmp_path):
    save_both(tmp_path, "rows")
    trainer = DPOTrainer("fp8", args=DPOConfig("out", use_cpu=True), train_dataset=PAIRS, peft_config=LoraConfig())
    torch.testing.assert_close(trainer.model(IDS).logits, AutoModelForCausalLM.from_pretrained("plain")(IDS).logits)
    assert trainer.model.active_peft_config.base_model_name_or_path == "fp8"


def test_a_weight_without_its_scales_is_refused(tmp_path):
    save_both(tmp_path, "rows")
    tensors = {name: each.clone() for name, each in load_file("fp8/model.safetensors").items()}
    del tensors["model.layers.1.mlp.up_proj.weight_scale"]
    save_file(tensors, "fp8/model.safetensors")
    with pytest.raises(ModelError, match=r"layers.1.mlp.up_proj.weight have an unknown layout"):
        read_model("fp8", torch.float32, CPU)
