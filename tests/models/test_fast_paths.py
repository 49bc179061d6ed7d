"""A fast path that is wrong or raises is replaced by the generic path, with one notice and the same result."""

import shutil
from dataclasses import replace

import pytest
import torch
from safetensors.torch import load_file

from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.errors import ModelError
from fairlead.models.fast import kernels
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.loading.load import prepare
from fairlead.models.roles import Models
from fairlead.rollout.engines.native import NativeSampler
from fairlead.types import Prompt, Sampling, Support
from tests.census.check import CPU, DEMONSTRATIONS, compare_policy, load_plain, read_fallbacks, train
from tests.census.models import build_model, build_tokenizer, save_checkpoint

pytestmark = pytest.mark.whole_runs

SGD = {"optim.learning_rate": 0.1, "optim.name": "sgd", "model.adapter.dropout": 0, "train.num_samples": 1}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_checkpoint("qwen3", tmp_path_factory.mktemp("base"))


@pytest.fixture(scope="module")
def expected_run(base, tmp_path_factory):
    run = train("sft", base, tmp_path_factory.mktemp("runs") / "sft", SGD).path
    assert read_fallbacks(run) == {}
    return run


def fail(*args, **kwargs):
    raise RuntimeError("injected")


FAULTS = {
    "kernels": ("models.fast.kernels.CPU_KERNELS", kernels.Kernels(fail, fail, fail, False)),
    "packing": ("models.fast.attention._attend_by_segments", lambda query, *_: query),
    "chunked_head": ("models.lm_head.LogitTransform.of", fail),
    "joined_decoding": ("rollout.sampling.cpu._build_packed", lambda weight, *_: lambda rows: -rows @ weight.T),
}


@pytest.mark.sample("kernels")
@pytest.mark.parametrize("name", FAULTS)
def test_a_broken_path_changes_neither_weights_nor_samples(name, base, expected_run, tmp_path, monkeypatch, capsys):
    monkeypatch.setattr(f"fairlead.{FAULTS[name][0]}", FAULTS[name][1])
    run = train("sft", base, tmp_path / "sft", SGD).path
    assert name in read_fallbacks(run) and capsys.readouterr().err.count(f"({name}: ") == 1
    actual_weights, expected_weights = (
        load_file(path / "model" / "adapter_model.safetensors") for path in (run, expected_run)
    )
    torch.testing.assert_close(actual_weights, expected_weights, atol=1e-5, rtol=0)
    assert (run / "samples.jsonl").read_text() == (expected_run / "samples.jsonl").read_text()


def test_failing_previews_and_forecasts_do_not_end_a_run(base, tmp_path, monkeypatch, caplog):
    monkeypatch.setattr(NativeSampler, "generate_together", fail)
    monkeypatch.setattr("fairlead.run.memory.show.plan_run", fail)
    monkeypatch.setattr("fairlead.run.loading.disk.estimate_peak_bytes", fail)
    result = train("sft", base, tmp_path / "sft", SGD)
    assert result.summary["status"] == "finished" and read_fallbacks(result.path) == {"memory_trace": "injected"}
    assert caplog.text.count("sample previews are skipped") == 1
    assert caplog.text.count("disk space could not be estimated") == 1


@pytest.mark.parametrize("quantize", ["8bit", "4bit"])
def test_the_forecasts_work_for_an_adapter_on_a_quantised_model(base, tmp_path, caplog, quantize):
    result = train("sft", base, tmp_path / "sft", SGD | {"model.quantize": quantize})
    assert result.summary["status"] == "finished"
    assert "could not be estimated" not in caplog.text


def test_a_full_disk_is_detected_before_the_first_step(base, tmp_path, monkeypatch):
    usage = shutil.disk_usage(tmp_path)._replace(free=10)
    monkeypatch.setattr(shutil, "disk_usage", lambda _: usage)
    with pytest.raises(ModelError, match=r"needs [\d.]+ kB, but the disk of .* has only \d+ bytes free"):
        train("sft", base, tmp_path / "sft")
    assert not (tmp_path / "sft").exists()


@pytest.mark.slow
def test_a_model_with_an_unknown_logit_scale_trains_correctly(tmp_path):
    base = save_checkpoint("hyperclovax", tmp_path / "base", logits_scaling=3.0)
    run = train("dpo", base, tmp_path / "dpo").path
    assert "chunked_head" in read_fallbacks(run)
    compare_policy(run, load_plain("hyperclovax", base, run / "model"))


def build_models(family, *disabled):
    paths = FastPaths({name: {"used": False, "reason": "test"} for name in disabled})
    base = prepare(build_model(family), build_tokenizer(), None, CPU, fast_paths=paths)
    return Models(base, ("policy", "reference", "value", "reward"))


def test_the_generic_path_gives_the_same_outputs_and_gradients():
    batch = token_batch([Tree((5, 6), [(7, 8)]), Tree((9,), [(10,)])], packed=False, pad_id=0)
    support = Support(torch.tensor([7, 3, 4]), torch.tensor([3, 0, 0]), torch.tensor([-1, 1, -1]))
    batch, results = replace(batch, support=support), []
    fields = ("logprobs", "entropy", "values", "scores", "collision", "mean_logit")
    for disabled in ((), ("chunked_head", "packing")):
        models = build_models("qwen3", *disabled)
        models.heads["value"].linear.weight.data.fill_(0.1)
        models.reference.lm_head.weight.data.mul_(0.5)
        with models.use("policy"):
            outputs = models(batch, frozenset(fields), 0.7)
            values = [getattr(outputs, name) for name in fields]
            sum(value.sum() for value in values).backward()
        results.append([*values, models.divergence(batch, 0.7), *(p.grad for p in models.trainable.values())])
    torch.testing.assert_close(*results, atol=1e-4, rtol=1e-4)


@pytest.mark.sample("qwen3")
@pytest.mark.parametrize("family", ["qwen3", "lfm2"])
def test_every_decoding_path_samples_the_same_texts(family):
    paths, texts = ("continuous_batching", "joined_decoding", "batched_cache", "cache"), set()
    for count in range(5):
        models = build_models(family, *paths[:count])
        sampler = NativeSampler(models, Renderer(models.tokenizer, max_length=99))
        sampling = Sampling(8, shortest_limit=1)
        rollouts = sampler.generate([Prompt("Hi"), Prompt("Why not?")], sampling=sampling, key=(0,), num_samples=2)
        texts.add(tuple(rollout.response_ids for rollout in rollouts))
        assert all(map(models.fast_paths.allows, paths[count:]))
    assert len(texts) == 1


def test_the_router_loss_and_its_gradient_match_transformers(tmp_path):
    base = save_checkpoint("mixtral", tmp_path / "base", output_router_logits=True, router_aux_loss_coef=5.0)
    settings = {"model.adapter": None, "train.steps": 1, "data.loss_on": "all", "train.num_samples": 1}
    metrics = train("sft", base, tmp_path / "sft", settings, DEMONSTRATIONS).summary["metrics"]
    turns = [
        [{"role": role, "content": text} for role, text in zip(("user", "assistant"), row.values(), strict=True)]
        for row in DEMONSTRATIONS
    ]
    inputs, model = (
        build_tokenizer().apply_chat_template(turns, padding=True, return_tensors="pt"),
        load_plain("mixtral", base),
    )
    output = model(**inputs, labels=inputs["input_ids"].masked_fill(inputs["attention_mask"] == 0, -100))
    output.loss.backward()
    norm = torch.nn.utils.get_total_norm([parameter.grad for parameter in model.parameters()])
    for name, value in (("loss", output.loss), ("loss/router", output.aux_loss), ("grad_norm", norm)):
        assert metrics[name]["mean"] == pytest.approx(value.item(), rel=1e-4)
