"""Whole runs on the passes of a GPU: their results, their choice to compile, and what one step launches."""

import json

import pytest
import torch

import fairlead
from fairlead.config import ModelSection
from fairlead.models.backend import Backend
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.ops import compilation
from fairlead.rollout.sampling.slot_decoder import SlotDecoder
from fairlead.run.loading import compilation as choice
from fairlead.types import Sampling
from tests.census.check import PAIRS, read_fallbacks, train
from tests.census.models import build_tokenizer, save_checkpoint
from tests.devices import cuda_stand_ins
from tests.devices.cuda_stand_ins import RecordedGraph
from tests.operations import VIEWS, Operations
from tests.rollout.sampling.responses import sample
from tests.tiny import build_tiny_models, check_sampler

HALF = {"model.dtype": "bfloat16", "model.adapter": "lora"}
SGD = {"optim.name": "sgd", "optim.learning_rate": 0.02, "train.steps": 4}
PROMPTS = [{"prompt": row["prompt"]} for row in PAIRS]
ALGORITHMS = {
    "sft": {},
    "dpo": {},
    "kto": {},
    "simpo": {},
    "reward": {},
    "grpo": {"grpo.reward": "benchmarks.common.rewards:variety", "grpo.max_new_tokens": 6},
    "ppo": {"ppo.reward": "benchmarks.common.rewards:variety", "ppo.max_new_tokens": 6},
}


@pytest.fixture(scope="module")
def base(tmp_path_factory):
    return save_checkpoint("llama", tmp_path_factory.mktemp("base"), num_key_value_heads=2, num_hidden_layers=2)


@pytest.fixture
def named_kernels():
    """Let the profiler see the kernels that the compiler generates."""
    from torch._inductor import config

    with config.patch({"cpp.enable_kernel_profile": True}):
        yield


def read_metric(run, name):
    rows = map(json.loads, (run.path / "metrics.jsonl").read_bytes().splitlines())
    return [row[name] for row in rows if name in row]


def read_used_paths(run):
    paths = json.loads((run / "manifest.json").read_bytes())["fast_paths"]
    return {name for name, path in paths.items() if path["used"]}


def train_algorithm(algorithm, base, folder, settings=None):
    data = PROMPTS if algorithm in ("grpo", "ppo") else PAIRS
    return train(algorithm, base, folder, HALF | SGD | ALGORITHMS[algorithm] | (settings or {}), data)


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", ALGORITHMS)
def test_a_run_with_joined_projections_and_graphs_follows_the_plain_run(algorithm, base, tmp_path, monkeypatch):
    expected = train_algorithm(algorithm, base, tmp_path / "plain")
    cuda_stand_ins.imitate_kernels(monkeypatch)
    cuda_stand_ins.imitate_graphs(monkeypatch)
    monkeypatch.setattr("fairlead.rollout.sampling.cuda_graphs.can_capture", lambda *_: False)
    run = train_algorithm(algorithm, base, tmp_path / "fast")

    assert read_used_paths(run.path) >= {"joined_projections", "pass_graphs", "compiled_attention"}
    assert RecordedGraph.replays >= 6
    steps = slice(1) if algorithm in ("grpo", "ppo") else slice(None)  # Later rounds may sample other responses.
    for name in ("loss", "grad_norm"):
        assert read_metric(run, name)[steps] == pytest.approx(read_metric(expected, name)[steps], rel=0.05, abs=0.02)


@pytest.mark.sample("dpo")
@pytest.mark.parametrize("algorithm", ["sft", "dpo", "simpo", "reward", "grpo", "ppo"])
def test_no_operation_of_a_step_waits_for_the_device_before_its_metrics(algorithm, base, tmp_path, monkeypatch):
    from fairlead.training import gradient

    accumulate, waiting = gradient._accumulate, []

    def watch(*args):
        with Operations() as operations:
            result = accumulate(*args)
        for each in operations.seen:
            indices = {"index": each.given[1:], "index_put": each.given[1:-1]}.get(each.name.rstrip("_"), ())
            has_mask = any(tensor.dtype == torch.bool for tensor in indices)
            if has_mask or each.name in ("_local_scalar_dense", "bincount", "masked_select"):
                waiting.append(each.name)
        return result

    cuda_stand_ins.imitate_kernels(monkeypatch)
    monkeypatch.setattr(gradient, "_accumulate", watch)
    train_algorithm(algorithm, base, tmp_path / "run")
    assert waiting == []


@pytest.mark.slow
def test_only_a_long_run_compiles_and_a_resumed_run_keeps_its_choice(base, tmp_path, monkeypatch, traced_graphs):
    cuda_stand_ins.imitate_kernels(monkeypatch)
    short = train_algorithm("sft", base, tmp_path / "short")
    assert read_fallbacks(short.path) == {"compiled_layers": "the run is too short to repay it"}

    def interrupt(event):
        if event.step == 2:
            raise KeyboardInterrupt

    monkeypatch.setattr(choice, "COMPILE_SECONDS", 0.0)
    whole = train_algorithm("sft", base, tmp_path / "whole")
    assert read_used_paths(whole.path) >= {"compiled_layers"}
    settings = {"run.name": "resumed", "train.save_every": 1}
    with pytest.raises(KeyboardInterrupt):
        fairlead.train(whole.path / "recipe.yaml", settings, callbacks=interrupt)

    monkeypatch.setattr(choice, "COMPILE_SECONDS", 1e9)
    resumed = fairlead.train(whole.path / "recipe.yaml", settings)
    assert read_fallbacks(resumed.path) == {}
    assert read_metric(resumed, "loss") == read_metric(whole, "loss")


@pytest.mark.slow
def test_a_pass_that_fails_when_it_is_compiled_is_repeated_without(base, tmp_path, monkeypatch, traced_graphs, capsys):
    from fairlead.models.fast.layer_stack import LayerTwin

    expected = train("sft", base, tmp_path / "plain", SGD)
    run_compiled = LayerTwin._run_compiled

    def fail_on_real_batches(twin, factors, args, kwargs):
        if args[0].shape[1] < 500:
            raise RuntimeError("Triton Error [CUDA]: too many resources requested for launch")
        return run_compiled(twin, factors, args, kwargs)

    monkeypatch.setattr(LayerTwin, "_run_compiled", fail_on_real_batches)
    run = train("sft", base, tmp_path / "compiled", SGD | {"model.compile": True})
    assert "too many resources" in read_fallbacks(run.path)["compiled_layers"]
    assert capsys.readouterr().err.count("which is slower") == 1
    assert read_metric(run, "loss") == pytest.approx(read_metric(expected, "loss"), rel=1e-5)


@pytest.mark.slow
def test_a_lora_step_of_30_layers_launches_at_most_2000_kernels(tmp_path, monkeypatch, named_kernels):
    """This counts library calls and generated kernels. A GPU divides the latter more finely."""
    from torch.profiler import profile

    cuda_stand_ins.imitate_kernels(monkeypatch)
    base = save_checkpoint("llama", tmp_path / "base", num_hidden_layers=30, num_key_value_heads=2)
    profiler, num_graphs = profile(), []

    def watch(event):
        num_graphs.append(compilation.count_graphs())
        if event.step in (2, 3):
            profiler.start() if event.step == 2 else profiler.stop()

    settings = HALF | {"model.compile": True, "train.steps": 6, "train.batch_size": 1, "data.eval_fraction": 0}
    settings |= {"run.directory": str(tmp_path), "train.num_samples": 0}
    run = fairlead.train("sft", settings, model=base, data=PAIRS, callbacks=watch)
    assert read_fallbacks(run.path) == {} and len(set(num_graphs)) == 1

    launches = sum(count_launches(event) for event in profiler.events() if event.cpu_parent is None)
    assert 30 * 30 < launches <= 2000


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_a_token_of_30_layers_launches_at_most_600_kernels_and_never_waits(tmp_path, monkeypatch, named_kernels):
    from torch.profiler import profile

    monkeypatch.setattr(Backend, "key_multiple", 128)
    cuda_stand_ins.imitate_kernels(monkeypatch)
    base = save_checkpoint("llama", tmp_path / "base", num_hidden_layers=30, num_key_value_heads=2)
    section = ModelSection(path=base, dtype="bfloat16", adapter="lora")
    loaded = load_base(section, build_tokenizer(), None, seed=0, device=torch.device("cpu"))
    models = Models(loaded, ("policy",), adapter=section.adapter, autocast=torch.bfloat16)
    choice.compile_for_sampling(models, True, 0)
    compute, profilers = SlotDecoder._compute_step, []

    def watch(*arguments):
        with profile() as profiler:
            profilers.append(profiler)
            return compute(*arguments)

    check_sampler(models)
    monkeypatch.setattr(SlotDecoder, "_compute_step", watch)
    sample(models, Sampling(3, temperature=0.7, min_new_tokens=3), rows=14)
    assert models.fast_paths.uses("compiled_decoding") and models.fast_paths.uses("flash_decoding")

    launches = sum(count_launches(event) for event in profilers[-1].events() if event.cpu_parent is None)
    assert 30 * 10 < launches <= 600
    waits = [event for event in profilers[-1].events() if event.name in ("aten::item", "aten::nonzero")]
    assert all(is_inside(event, "aten::_flash_attention_forward") for event in waits)  # That is the stand-in.


def is_inside(event, name):
    return event is not None and (event.name == name or is_inside(event.cpu_parent, name))


@pytest.mark.parametrize(
    ("setting", "num_steps", "compiles"), [("auto", 100, False), ("auto", 10**7, True), (False, 10**7, False)]
)
def test_a_model_that_only_samples_is_compiled_if_that_is_repaid(setting, num_steps, compiles, monkeypatch):
    models = build_tiny_models(("policy",))
    choice.compile_for_sampling(models, "auto", 10**7)
    assert not models.backend.compiles

    cuda_stand_ins.imitate_kernels(monkeypatch)
    choice.compile_for_sampling(models, setting, num_steps)
    assert models.backend.compiles == compiles


def count_launches(event):
    name = event.name.rpartition("::")[2]
    if name == "_flash_attention_forward":
        return 2
    if name.startswith("_varlen_attn"):
        return 4 if name.endswith("backward") else 2  # The kernels that these launch on a GPU.
    if event.name.startswith("aten::"):
        is_free = name in VIEWS or name.startswith(("empty", "new_empty", "resolve_", "lift_", "_has_compatible"))
        is_fused = name.startswith(("_foreach", "_fused")) or name in ("cat", "stack")
        has_inner = any(child.name.startswith("aten::") for child in event.cpu_children)
        if is_free or is_fused or not has_inner or name in ("mm", "addmm", "addmm_", "copy_", "sum"):
            return int(not is_free and (has_inner or name not in ("to", "contiguous", "flatten", "reshape")))
    return int("cpp_fused" in event.name) + sum(map(count_launches, event.cpu_children))
