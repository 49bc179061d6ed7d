"""What goes wrong only in long or large runs, reproduced with tiny models and small limits."""

from pathlib import Path

import pytest
import torch
from tests.ranks import run_on_ranks
from tests.released.resume import stop_after_step
from tests.tiny import build_tiny_models
from tests.trl_layer.cases import CHATS, save_base

import fairlead
from fairlead.algorithms import find
from fairlead.algorithms.shared.offline import reference
from fairlead.errors import Terminated, TrainingError
from fairlead.run.loading import disk
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.plan import plan_run
from fairlead.run.settings.resolve import resolve
from fairlead.training import gradient

SETTINGS = {"train.steps": 2, "optim.learning_rate": 0.01, "data.eval_fraction": 0, "train.num_samples": 0}
SETTINGS |= {"tracking.console": False, "train.retention": False, "model.adapter": None}


@pytest.fixture
def base(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return save_base("base")


def add_tokens(completion_ids, **_):
    return [sum(ids) / 100 for ids in completion_ids]


def plan(algorithm, *settings):
    recipe = resolve(algorithm, settings).recipe
    return plan_run(recipe, find(algorithm), build_models, gpu=24 * 10**9, stops_early=True)


@pytest.mark.parametrize(("algorithm", "packing"), [("grpo", "best-fit"), ("ppo", "none")])
def test_a_group_is_split_across_passes_without_changing_the_update(base, monkeypatch, algorithm, packing):
    sizes = []
    compute = gradient._compute_loss
    monkeypatch.setattr(
        gradient, "_compute_loss", lambda *given: sizes.append(given[2].input_ids.numel()) or compute(*given)
    )
    settings = SETTINGS | {f"{algorithm}.max_new_tokens": 16, f"{algorithm}.num_samples": 6, "data.packing": packing}
    settings |= {"optim.name": "sgd", "train.steps": 1}
    weights = []
    for budget in (4096, 64):
        sizes.clear()
        settings |= {"train.micro_batch_tokens": budget, "run.name": f"run-{budget}"}
        weights.append(
            fairlead.train(algorithm, settings, model=base, data=CHATS[:2], reward=add_tokens).model.lm_head.weight
        )
    assert max(sizes) <= 64 and torch.allclose(*weights, atol=1e-7)


def test_full_fine_tuning_is_planned_with_a_16_bit_cache_and_copies_of_the_weights(base):
    full, lora = (plan("grpo", "model.path=base", f"model.adapter={name}").decoding for name in ("null", "lora"))
    assert full.cache == lora.cache and full.casts > lora.casts


@pytest.mark.parametrize(("quantize", "gigabytes"), [("null", 13.5), ("4bit", 3.9)])
def test_a_teacher_is_planned_as_it_is_loaded(base, quantize, gigabytes):
    planned = plan("distill", "model.path=base", "distill.teacher=llama-2-7b", f"distill.teacher_quantize={quantize}")
    assert planned.others["teacher"] / 1e9 == pytest.approx(gigabytes, abs=0.2)


@pytest.mark.whole_runs
def test_the_forecast_covers_the_disk_space_that_a_run_takes(base, monkeypatch):
    used = []
    forecasts = []

    def measure_and_move(*paths, move=Path.replace):
        files = [path for path in Path("runs").rglob("*.safetensors") if "rounds" not in path.parts]
        used.append(sum(path.stat().st_size for path in files))
        return move(*paths)

    estimate = disk.estimate_peak_bytes
    monkeypatch.setattr(disk, "estimate_peak_bytes", lambda stage: forecasts.append(estimate(stage)) or 10**18)
    monkeypatch.setattr(Path, "replace", measure_and_move)
    settings = SETTINGS | {"train.steps": 8, "train.save_every": 1, "data.eval_fraction": 0.2, "train.check_prompts": 1}
    result = fairlead.train("dpo", settings, model=base, data=CHATS)
    # The bound also allows for an earlier best checkpoint, and for selected weights that are not the last.
    assert 0.5 * forecasts[0] < max(used) <= forecasts[0]
    assert "warning: checkpoints and models may take" in (result.path / "train.log").read_text()


@pytest.mark.parametrize("algorithm", ["dpo", "kto"])
def test_a_run_resumes_without_its_cache_and_does_not_repeat_the_reference(base, monkeypatch, algorithm):
    Path("not-a-folder").touch()
    monkeypatch.setattr(reference, "cache_folder", lambda: Path("not-a-folder"))
    monkeypatch.setattr(reference, "MIN_CACHED_FLOPS", 0)
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train(algorithm, SETTINGS, model=base, data=CHATS)
    monkeypatch.setattr(reference, "measure", lambda *_: pytest.fail("the reference was computed again"))
    result = fairlead.train(algorithm, SETTINGS, model=base, data=CHATS)
    assert result.summary["steps"] == 2 and not (result.path / reference.FOLDER_NAME).exists()


def test_a_run_on_a_cpu_keeps_a_smaller_reference_pass_but_not_in_the_users_cache(base, monkeypatch):
    monkeypatch.setattr(reference, "cache_folder", lambda: pytest.fail("the user's cache was opened"))
    monkeypatch.setattr(reference, "CPU_SLOWDOWN", reference.MIN_CACHED_FLOPS)
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("dpo", SETTINGS, model=base, data=CHATS)
    monkeypatch.setattr(reference, "measure", lambda *_: pytest.fail("the reference was computed again"))
    assert fairlead.train("dpo", SETTINGS, model=base, data=CHATS).summary["steps"] == 2


def test_sharded_ranks_share_an_error_while_their_weights_are_gathered(tmp_path):
    from fairlead.training.fsdp import shard

    def work(ranks):
        models = build_tiny_models(("policy",))
        shard(models, ranks)
        with pytest.raises((ValueError, TrainingError), match="one rank fails"), models.gathered_weights():
            if ranks.rank:
                raise ValueError("one rank fails")
        with models.gathered_weights():
            return ranks.gather(ranks.rank)

    assert run_on_ranks(2, tmp_path, work) == [[0, 1], [0, 1]]
