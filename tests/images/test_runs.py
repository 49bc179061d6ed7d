"""Trains on images, and uses the result in the other commands."""

import io
import json
import os
import shutil
import signal
from pathlib import Path

import numpy as np
import pandas
import pytest
import torch
from peft import LoraConfig
from safetensors.torch import load_file
from transformers import AutoModelForImageTextToText, AutoProcessor

import fairlead
from fairlead import trl
from fairlead.apps.cli.verbs import app
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import ConfigError, DataError, RunError
from fairlead.images.markers import to_marker
from fairlead.images.store import store_image
from fairlead.models import image_inputs
from fairlead.rollout.endpoint import _build_content
from fairlead.rollout.policy import load_policy
from fairlead.rollout.sampling.decoding import decoding
from tests.census.models import save_checkpoint
from tests.images.plain import ROWS, compute_plain_logprobs, process
from tests.images.tiny import FAMILIES, draw
from tests.ranks import launch_ranks, run_in_forks

pytestmark = pytest.mark.whole_runs
ONLINE = ("grpo", "ppo", "rloo", "reinforce", "raft", "online_dpo")
SHORT = {"train.steps": 2, "train.check_prompts": 0, "train.num_samples": 0, "train.retention": False}


@pytest.fixture(autouse=True)
def _write_pairs(_isolate):
    Path("data").mkdir()
    for seed in range(16):
        draw(seed, 32 + 4 * seed).save(f"data/{seed}.png")
    images = [[], ["0.png", "1.png"], *([f"{seed}.png"] for seed in range(2, 16))]
    write_jsonl(
        "data/pairs.jsonl", [{"prompt": "?", "images": each, "chosen": "a", "rejected": "b"} for each in images]
    )


def score_width(completions, images, **_):
    return [
        sum(text.encode()) % 7 + sum(each.width for each in row) for text, row in zip(completions, images, strict=True)
    ]


def train(algorithm, model, settings=(), **options):
    settings = SHORT | {"model.adapter.rank": 8} | dict(settings)
    if algorithm in ONLINE:
        settings |= {f"{algorithm}.max_new_tokens": 4, f"{algorithm}.rollout_size": 4}
        options.setdefault("reward", score_width)
    return fairlead.train(algorithm, settings, model=model, data="data/pairs.jsonl", **options)


def run_command(arguments):
    app(arguments, standalone_mode=False)


def read_adapter(name):
    return load_file(f"runs/{name}/model/adapter_model.safetensors")


@pytest.mark.sample("kto-gemma3")
@pytest.mark.parametrize("family", ["idefics3", "gemma3"])
@pytest.mark.parametrize("algorithm", ["sft", "reward", "dpo", "kto", "bco", "orpo", "simpo", "cpo", *ONLINE])
def test_each_algorithm_trains_only_the_text_model(get_model, algorithm, family):
    train(algorithm, get_model(family), {"run.name": "run"})
    weights = read_adapter("run")
    assert any(weight.any() for name, weight in weights.items() if "lora_B" in name)
    assert not [name for name in weights if "vision" in name]


@pytest.mark.sample("qwen3_vl")
@pytest.mark.parametrize("family", FAMILIES)
def test_a_reward_model_reads_images_and_trains_a_policy(get_model, family, monkeypatch, capsys):
    train("reward", get_model(family))
    rows = [{"prompt": "?", "image": image, "response": "a"} for image in (draw(0, 32), "data/0.png", "data/5.png")]
    scores = [row["score"] for row in fairlead.score("runs/reward", rows)]
    assert scores[0] == pytest.approx(scores[1], abs=1e-6) != scores[2]
    fairlead.merge("runs/reward", out="whole")
    assert [row["score"] for row in fairlead.score("whole", rows)] == pytest.approx(scores, abs=1e-5)

    train("grpo", get_model(family), {"train.num_samples": 2}, reward="runs/reward")
    samples = fairlead.generate("runs/grpo", rows, temperature=0, max_new_tokens=4)
    scored = fairlead.score(score_width, samples, {"discard": []})  # A random model may write only special tokens.
    assert [row["score"] // 10 for row in scored] == [3, 3, 5]
    run_command(["evaluate", "runs/grpo", "--prompts", "data/pairs.jsonl", "--max-new-tokens", "4"])
    run_command(["report", "runs/grpo", "--out", "report.html"])
    assert 'class="prompt-image" src="data:image/jpeg' in Path("report.html").read_text("utf-8")
    capsys.readouterr()
    monkeypatch.setattr("sys.stdin", io.StringIO("Hi\n/image data/0.png\n?\n"))
    run_command(["chat", "runs/grpo", "--reward", "runs/reward", "max_new_tokens=4"])
    assert "".join(capsys.readouterr()).count("tokens/s") == 2


@pytest.mark.sample("lora")
@pytest.mark.parametrize("adapter", ["lora", None])
def test_the_merged_model_has_its_processor_and_resolution(get_model, adapter):
    train("sft", get_model("idefics3"), {"model.adapter": adapter, "data.image_size": 96})
    folder = fairlead.merge("runs/sft", out="merged") and "merged" if adapter else "runs/sft/model"
    processor = AutoProcessor.from_pretrained(folder)
    assert processor.image_processor.size["longest_edge"] == 96
    text = processor.apply_chat_template(ROWS[0]["prompt"], add_generation_prompt=True)
    inputs = processor(text=text, images=ROWS[0]["images"], return_tensors="pt")
    ids = AutoModelForImageTextToText.from_pretrained(folder).generate(**inputs, do_sample=False, max_new_tokens=6)
    (row,) = fairlead.generate("runs/sft", ROWS[:1], temperature=0, max_new_tokens=6)
    assert row["response"] == processor.decode(ids[0, inputs.input_ids.shape[1] :]).removesuffix("<|end|>").strip()


@pytest.mark.sample("None-qwen3_vl")
@pytest.mark.parametrize("family", ["idefics3", "qwen3_vl", "gemma3", "gemma4"])
@pytest.mark.parametrize("quantize", [None, "4bit"])
def test_half_precision_keeps_the_cached_features(get_model, family, quantize):
    result = train("grpo", get_model(family), {"model.dtype": "bfloat16", "model.quantize": quantize})
    paths = json.loads((result.path / "manifest.json").read_text("utf-8"))["fast_paths"]
    assert paths["image_embeddings" if family == "idefics3" else "image_features"]["used"]


@pytest.mark.slow
def test_loaded_objects_train_like_their_paths(get_model):
    path = get_model("idefics3")
    rows = [json.loads(line) for line in Path("data/pairs.jsonl").read_text("utf-8").splitlines()]
    frame = pandas.DataFrame(
        [row | {"images": np.array([f"data/{name}" for name in row["images"]], object)} for row in rows]
    )
    objects = {
        "model": AutoModelForImageTextToText.from_pretrained(path),
        "tokenizer": AutoProcessor.from_pretrained(path),
    }
    fairlead.train("dpo", SHORT | {"run.name": "objects"}, data=frame, **objects)
    train("dpo", path)
    torch.testing.assert_close(read_adapter("objects"), read_adapter("dpo"))


def test_a_separate_reward_model_shares_the_features_of_its_tower(get_model, monkeypatch):
    computed = []
    compute = image_inputs.ImageInputs._compute_features

    def record(inputs, key):
        computed.append(key)
        return compute(inputs, key)

    monkeypatch.setattr(image_inputs.ImageInputs, "_compute_features", record)
    train("reward", get_model("idefics3"))
    train("grpo", get_model("idefics3"), {"model.roles": "separate"}, reward="runs/reward")
    assert len(computed) == len(set(computed)) == 16


@pytest.mark.sample("qwen3_vl")
@pytest.mark.parametrize("family", FAMILIES)
def test_decoding_changes_the_text_model_but_not_the_tower(get_model, family):
    """The tower's features are cached, so they must round alike whether sampling or training asks for them first."""
    models = load_policy(str(get_model(family)), device=torch.device("cpu")).models
    model = models.causal
    forwards = {module: module.forward for module in model.modules()}
    with decoding(models, "policy"):
        replaced = {module for module, forward in forwards.items() if module.forward != forward}
    assert replaced == {*model.get_decoder().layers, model.lm_head}


def kill_at_step_three(event):
    if event.step == 3:
        os.kill(os.getpid(), signal.SIGKILL)


@pytest.mark.sample("dpo-idefics3")
@pytest.mark.parametrize("family", ["idefics3", "qwen3_vl"])
@pytest.mark.parametrize("algorithm", ["dpo", "grpo"])
def test_a_killed_run_resumes_exactly_unless_an_image_has_changed(get_model, tmp_path, monkeypatch, algorithm, family):
    model = get_model(family)
    settings = {"train.steps": 4, "train.save_every": 1}
    train(algorithm, model, settings | {"run.name": "whole"})
    (pid,) = run_in_forks([lambda: train(algorithm, model, settings, callbacks=kill_at_step_three)], tmp_path, False)
    assert os.waitpid(pid, 0)[1] == signal.SIGKILL
    shutil.rmtree("cache")
    monkeypatch.setattr(image_inputs, "_FEATURES", image_inputs.FeatureCache())
    os.rename("data/3.png", "kept.png")
    draw(99).save("data/3.png")
    with pytest.raises(RunError, match="different content of images"):
        train(algorithm, model, settings)
    os.replace("kept.png", "data/3.png")
    train(algorithm, model, settings)
    torch.testing.assert_close(read_adapter(algorithm), read_adapter("whole"), rtol=0, atol=0)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["idefics3", "qwen3_vl"])
@pytest.mark.parametrize("algorithm", ["dpo", "grpo"])
@pytest.mark.parametrize("shard", ["none", "full"])
def test_two_processes_agree_with_one(get_model, tmp_path, algorithm, family, shard):
    model = get_model(family)
    settings = {"optim.name": "sgd", "optim.learning_rate": 0.1}
    train(algorithm, model, settings | {"run.name": "one"})
    paths = launch_ranks(2, tmp_path, lambda: train(algorithm, model, settings | {"train.shard": shard}).path)
    assert all(isinstance(path, Path) for path in paths), paths
    torch.testing.assert_close(read_adapter(algorithm), read_adapter("one"), rtol=0, atol=1e-5)


def test_the_verdict_notices_a_model_that_ignores_its_images(get_model):
    result = train("sft", get_model("llava"), {"train.steps": 30, "train.check_prompts": 16})
    assert "seems to ignore its images" in result.summary["verdict"]["cause"]


def test_unsupported_combinations_are_refused_by_name(get_model, tmp_path):
    with pytest.raises(DataError, match=r"pairs\.jsonl:2: .*reads only text"):
        train("sft", save_checkpoint("qwen3", tmp_path / "text"))
    for algorithm, settings, message in [
        ("grpo", {"grpo.engine": "generate"}, "grpo.engine=generate"),
        ("sft", {"model.adapter.target_modules": "re:.*q_proj"}, "must stay frozen"),
        ("sft", {"data.template": "hh"}, "no place for images"),
    ]:
        with pytest.raises((ConfigError, DataError), match=message):
            train(algorithm, get_model("llava"), settings)


def test_images_get_room_of_their_own_unless_the_length_is_set(get_model):
    for name, settings, expected in (("auto", {}, 1024 + 2 * 16), ("set", {"data.max_length": 100}, 100)):
        result = train("sft", get_model("llava"), settings | {"run.name": name})
        assert f"  max_length: {expected}" in (result.path / "recipe.yaml").read_text("utf-8")


def test_inspect_shows_where_the_images_are(get_model, capsys):
    run_command(["inspect", "dpo", f"model.path={get_model('llava')}", "data.path=data/pairs.jsonl"])
    assert "<image>" in capsys.readouterr().out


def test_a_judge_receives_the_image_in_its_place():
    before, image, after = _build_content(f"Prompt: {to_marker(store_image(draw(0)))}What?")
    assert (before["text"], after["text"]) == ("Prompt: ", "What?")
    assert image["image_url"]["url"].startswith("data:image/jpeg;base64,/9j/")


@pytest.mark.sample("SFT")
@pytest.mark.parametrize("name", ["SFT", "DPO", "Reward", "GRPO"])
def test_the_trl_interface_reads_images(get_model, name):
    model = get_model("idefics3")
    good, bad = ([{"role": "assistant", "content": [{"type": "text", "text": text}]}] for text in "ab")
    columns = {"SFT": {"completion": good}, "GRPO": {}}.get(name, {"chosen": good, "rejected": bad})
    settings = {"max_steps": 1, "logging_steps": 1, "use_cpu": True, "bf16": False}
    options = {"peft_config": LoraConfig(target_modules="all-linear")}
    if name == "GRPO":
        settings["max_completion_length"] = 4
        options["reward_funcs"] = lambda completions, images, **_: [1.0 + len(each) for each in images]
    trainer = getattr(trl, f"{name}Trainer")(
        model=model,
        args=getattr(trl, f"{name}Config")("out", **settings),
        train_dataset=[row | columns for row in ROWS],
        processing_class=AutoProcessor.from_pretrained(model),
        **options,
    )
    trainer.train()
    trainer.save_model("saved")
    assert AutoProcessor.from_pretrained("saved").image_processor.size["longest_edge"] == 64
    if name == "SFT":
        plain = AutoModelForImageTextToText.from_pretrained(model)
        tokenizer = trainer.processing_class
        logprobs = [
            compute_plain_logprobs(plain, process(tokenizer, row), tokenizer.encode("a<|end|>")) for row in ROWS
        ]
        assert trainer.state.log_history[0]["loss"] == pytest.approx(-torch.cat(logprobs).mean().item(), abs=1e-4)
