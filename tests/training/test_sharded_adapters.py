"""Adapters on a sharded base, which may be quantised, give the results of one process."""

import json
import os
import time

import pytest
import torch
from safetensors.torch import load_file
from tests.end_to_end.rows import ROWS
from tests.end_to_end.runs import make_train_fn
from tests.ranks import launch_ranks, run_on_ranks
from tests.released.resume import stop_after_step
from tests.tiny import TREES, build_tiny_base, build_tiny_models, relative_error
from tests.training.gradients import measure_gradient_errors
from tests.training.parity import compute_step_gradients

from fairlead.data.batching.pack import token_batch
from fairlead.errors import ConfigError
from fairlead.training.fsdp import shard
from fairlead.training.gathering import list_layers
from fairlead.training.launch import SHARDS_INTEGERS_SINCE
from fairlead.types import Ranks

LORA = {"train.shard": "full", "model.adapter": {"rank": 2}}
BATCH = token_batch(TREES, packed=True, pad_id=0)
LOGPROBS = frozenset({"logprobs"})


@pytest.fixture(scope="module")
def stored(tmp_path_factory):
    """The settings that load a model which is stored in bfloat16, as published ones are."""
    folder = tmp_path_factory.mktemp("model")
    base = build_tiny_base(dtype=torch.bfloat16, hidden_size=64, intermediate_size=128)
    base.model.save_pretrained(folder)
    base.tokenizer.save_pretrained(folder)
    return {"model.scratch": None, "model.path": str(folder), "model.dtype": "float32"}


@pytest.fixture
def lora(stored):
    return LORA | stored | {"model.dtype": "float64"}


def test_two_ranks_give_the_gradients_and_samples_of_one(lora, tmp_path):
    cases = [
        ("reward", {**lora, "train.batch_size": 1}),
        ("dpo", {**lora, "dpo.ref_model_sync_steps": 2, "dpo.ref_model_mixup_alpha": 1}),
        ("dpo", {"train.shard": "full", "dpo.ref_model_sync_steps": 2}),
        ("ppo", {**lora, "ppo.value.backbone": "adapter", "model.gradient_checkpointing": True}),
    ]
    errors = measure_gradient_errors(2, cases, tmp_path)
    assert max(errors.values()) <= 1e-12, errors


@pytest.mark.slow
@pytest.mark.timeout(900)
def test_compiled_layers_give_the_gradients_of_one_rank_when_they_are_sharded(stored, tmp_path):
    compiled = stored | {"train.shard": "full", "model.compile": True}
    cases = [
        ("dpo", LORA | compiled | {"model.gradient_checkpointing": True}),
        ("sft", compiled),
        ("sft", LORA | compiled | {"model.quantize": {"bits": 4, "compute_dtype": "float32"}}),
    ]
    errors = measure_gradient_errors(2, cases, tmp_path)
    assert max(errors.values()) <= 1e-4, errors


@pytest.mark.slow
@pytest.mark.parametrize("size", [2, 3])
def test_every_algorithm_gives_the_gradients_and_samples_of_one_rank(size, lora, tmp_path):
    teacher = {"distill.teacher": lora["model.path"], "distill.max_new_tokens": 12}
    cases = [(algorithm, lora | (teacher if algorithm == "distill" else {})) for algorithm in ROWS]
    errors = measure_gradient_errors(size, cases, tmp_path)
    assert max(errors.values()) <= 1e-12, errors


@pytest.mark.sample("nf4")
@pytest.mark.parametrize(
    "settings",
    [
        pytest.param({"model.adapter": {"rank": 2, "modules_to_save": ["embed_tokens"]}}, id="embeddings"),
        pytest.param({"model.quantize": {"bits": 4, "compute_dtype": "float32"}}, id="nf4"),
        pytest.param({"model.quantize": "8bit"}, id="int8"),
    ],
)
def test_a_whole_run_saves_the_adapter_of_one_process(stored, settings, tmp_path):
    if "model.quantize" in settings and torch.__version__ < SHARDS_INTEGERS_SINCE:
        pytest.skip("this version of torch cannot shard a quantised model, so such a run is refused")
    adapters = []
    for size in (1, 2):
        train = make_train_fn("dpo", tmp_path / str(size), **LORA | stored | settings)
        results = launch_ranks(size, tmp_path / f"forks-{size}", train)
        assert not any(isinstance(each, str) for each in results), results
        adapters.append(load_file(tmp_path / str(size) / "dpo/model/adapter_model.safetensors"))
    assert relative_error(*adapters) < 1e-3
    manifests = [json.loads((tmp_path / size / "dpo/manifest.json").read_text()) for size in "12"]
    assert manifests[0]["parameters"] == manifests[1]["parameters"]


def test_ranks_make_any_number_of_passes_with_one_whole_layer_at_a_time(tmp_path):
    def work(ranks):
        models = build_tiny_models(("policy",))
        expected = models(BATCH, LOGPROBS).logprobs.detach()
        shard(models, ranks)
        layers = list_layers(models)
        counts = []

        def count_whole_layers(*_):
            counts.append(sum(not hasattr(layer.mlp.up_proj.weight, "to_local") for layer in layers))

        layers[-1].mlp.register_forward_hook(count_whole_layers)
        with models.gathered_weights(), torch.no_grad():
            passes = [models(BATCH, LOGPROBS).logprobs for _ in range(2 * ranks.rank)]
            assert ranks.gather(len(passes)) == [0, 2, 4]
            if ranks.rank == 1:
                models.shards.hold_all_layers()
                passes.append(models(BATCH, LOGPROBS).logprobs)
        assert all(torch.equal(each, expected) for each in passes)
        assert all(hasattr(each, "to_local") for each in models.parameters())
        return counts

    assert run_on_ranks(3, tmp_path, work) == [[], [1, 1, 2], [1, 1, 1, 1]]


def test_an_error_in_the_middle_of_a_pass_reaches_the_other_rank(tmp_path):
    def fail(*_):
        raise ValueError("a broken layer")

    def work(ranks):
        models = build_tiny_models(("policy",))
        shard(models, ranks)
        if ranks.rank:
            list_layers(models)[0].mlp.register_forward_hook(fail)
        with pytest.raises(Exception, match="a broken layer"), models.gathered_weights(), torch.no_grad():
            models(BATCH, LOGPROBS)
        return ranks.gather(ranks.rank)

    assert run_on_ranks(2, tmp_path, work) == [[0, 1], [0, 1]]


@pytest.mark.slow
def test_two_machines_with_two_shards_each_train_and_resume_like_one_process(tmp_path):
    settings = {"train.shard": "node", "model.dtype": "float64"}
    launch_ranks(1, tmp_path / "fork", make_train_fn("sft", tmp_path / "one", **settings))
    train = make_train_fn("sft", tmp_path / "four", **settings)

    def train_on_two_machines(*args):
        os.environ["LOCAL_WORLD_SIZE"] = "2"
        return train(*args)

    with stop_after_step(2):
        launch_ranks(4, tmp_path / "stopped", train_on_two_machines)
    files = (tmp_path / "four/sft/checkpoints/step-000002").glob("model-*")
    assert sorted(file.name for file in files) == ["model-1-of-4.safetensors", "model-2-of-4.safetensors"]
    launch_ranks(4, tmp_path / "resumed", train_on_two_machines)
    weights = [load_file(tmp_path / name / "sft/model/model.safetensors") for name in ("one", "four")]
    assert relative_error(*weights) < 1e-8


@pytest.mark.slow
def test_offloaded_shards_and_a_value_model_on_shared_layers_give_the_gradients_of_one_rank(lora, tmp_path):
    values = ({"backbone": "layers", "num_layers": 1}, {"backbone": "model"})
    cases = [("ppo", lora | {"model.adapter": None, "ppo.value": value}) for value in values]
    cases.append(("ppo", cases[0][1] | {"model.num_layers_unfrozen": 1}))
    assert max(measure_gradient_errors(2, cases, tmp_path / "value").values()) <= 1e-12

    for name, settings in {"lora": lora, "full": lora | {"model.adapter": None}}.items():
        weights = []
        for is_offloaded in (False, True):
            folder = tmp_path / f"{name}-{is_offloaded}"
            launch_ranks(2, folder, make_train_fn("dpo", folder, **settings, **{"train.offload_shards": is_offloaded}))
            weights.append(load_file(next(folder.glob("dpo/model/*.safetensors"))))
        assert relative_error(*weights) < 1e-10


@pytest.mark.slow
def test_a_save_may_take_longer_than_the_timeout(tmp_path):
    def work(ranks):
        models = build_tiny_models(("policy",))
        shard(models, ranks)
        with models.gathered_weights():
            if ranks.is_main_process:
                with models.shards.map_layers_from_disk(tmp_path):
                    time.sleep(12)
        return ranks.gather(ranks.rank)

    assert run_on_ranks(2, tmp_path, work, timeout=8) == [[0, 1], [0, 1]]


def test_offloading_without_shards_is_refused(lora, tmp_path):
    with pytest.raises(ConfigError, match="at least two processes"):
        compute_step_gradients("sft", Ranks(), tmp_path, {**lora, "train.offload_shards": True})


def test_dora_is_refused_by_name(lora, tmp_path):
    with pytest.raises(ConfigError, match=r"model\.adapter\.method=dora"):
        compute_step_gradients("sft", Ranks(), tmp_path, {**lora, "model.adapter": {"method": "dora"}})
