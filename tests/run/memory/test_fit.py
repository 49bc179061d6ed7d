"""Tests memory plans for a GPU of a given size, and the settings that are suggested when a run does not fit."""

from __future__ import annotations

import pytest

from fairlead.apps.inspection import inspect
from fairlead.errors import ConfigError
from fairlead.run.memory.gpu import parse_memory
from fairlead.run.memory.show import build_sections


@pytest.mark.parametrize(
    ("text", "size"),
    [("24GB", 24e9), ("24 GB", 24e9), ("24g", 24e9), ("80gb", 80e9), ("24GiB", 24 * 2**30), ("8000 MB", 8e9)],
)
def test_common_spellings_of_memory_sizes_are_parsed(text: str, size: float) -> None:
    assert parse_memory(text) == size


@pytest.mark.parametrize(
    ("text", "message"),
    [("24", "no unit"), ("24XB", "not a memory size"), ("big", "not a memory size"), ("-8GB", "not"), ("1GB", "CUDA")],
)
def test_invalid_sizes_are_refused_with_a_reason(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse_memory(text)


@pytest.mark.slow
def test_a_plan_for_a_gpu_uses_gpu_dtypes_regardless_of_the_local_device() -> None:
    adapter = ["model.adapter=lora", "model.device=cpu"]
    cpu_plan, gpu_plan = (inspect("opt-1.3b", adapter, memory=memory).plan for memory in (None, "24GB"))
    assert cpu_plan is not None and gpu_plan is not None
    assert (cpu_plan.dtype, gpu_plan.dtype) == ("float32", "bfloat16")
    assert cpu_plan.parts[0].weights == 2 * gpu_plan.parts[0].weights
    assert (gpu_plan.size, gpu_plan.free, gpu_plan.reuses_freed) == (24e9, 23e9, True)
    assert any("23 GB free on a 24 GB GPU" in line for section in build_sections(gpu_plan) for line in section.lines)


@pytest.mark.slow
def test_settings_are_added_until_the_run_fits() -> None:
    inspection = inspect("llama-2-7b", memory="12GB")
    assert inspection.plan is not None and inspection.plan.peak_bytes > inspection.plan.free
    trials = inspection.as_dict()["model"]["trials"]
    assert [trial["fits"] for trial in trials] == [False, True]
    new_plan = inspect("llama-2-7b", [trial["setting"] for trial in trials], memory="12GB").plan
    assert (
        new_plan is not None and new_plan.peak_bytes == trials[-1]["worst"] <= new_plan.free and new_plan.trials == ()
    )


@pytest.mark.slow
def test_full_fine_tuning_is_preferred_while_it_can_fit() -> None:
    """8-bit Adam states are tried first. Adapters are suggested only if the run still does not fit."""

    def list_trials(memory: str) -> list[str]:
        plan = inspect("opt-1.3b", memory=memory).plan
        assert plan is not None and plan.trials[-1].fits
        return [trial.setting for trial in plan.trials]

    assert list_trials("24GB") == ["optim.name=adamw-8bit"]
    assert "model.adapter=lora" in list_trials("12GB")


@pytest.mark.slow
def test_a_model_too_large_for_any_setting_is_reported() -> None:
    plan = inspect("opt-1.3b", memory="1.5GB").plan
    assert plan is not None and not plan.trials[-1].fits
    assert any("use a smaller model" in line for section in build_sections(plan) for line in section.lines)


@pytest.mark.slow
def test_a_setting_that_conflicts_with_the_recipe_is_skipped() -> None:
    settings = ["algorithm=ppo", "ppo.reward=rule:repetition", "ppo.value.backbone=layers", "ppo.value.num_layers=1"]
    plan = inspect("opt-1.3b", settings, memory="24GB").plan
    assert plan is not None
    tried = [trial.setting for trial in plan.trials]
    assert tried and not any("adapter" in setting for setting in tried)
