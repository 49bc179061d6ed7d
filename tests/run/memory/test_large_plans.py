"""The plans of 7B runs with sharded weights and with vLLM, on GPUs that are only described."""

import pytest

from fairlead.algorithms import find
from fairlead.apps.inspection.plans import inspect_recipe
from fairlead.config.files import list_builtin_files
from fairlead.run.loading.roles import build_models
from fairlead.run.memory.other_models import VLLM
from fairlead.run.memory.plan import plan_run
from fairlead.run.settings.resolve import resolve

GB = 10**9
SEVEN = ["model.path=llama-2-7b", "grpo.rollout_size=64", "data.max_length=640"]


def test_sharded_grpo_on_eight_large_gpus_fits_and_samples_in_large_batches():
    recipe = resolve("grpo", [*SEVEN, "train.shard=full"]).recipe
    plan = plan_run(recipe, find("grpo"), build_models, gpu=80 * GB, num_ranks=8)
    assert plan.static_bytes == pytest.approx(12 * plan.parameters / 8, rel=0.02)
    assert plan.gathers_layers and plan.gathered == pytest.approx(2 * plan.parameters, rel=0.05)
    assert plan.peak_bytes <= plan.free and plan.generation_batch_size >= 32
    small = plan_run(recipe, find("grpo"), build_models, gpu=40 * GB, num_ranks=8)
    assert small.peak_bytes <= small.free and small.gathers_layers


def test_offloaded_shards_are_not_planned_on_the_gpu():
    recipe = resolve("sft", [SEVEN[0], "model.adapter=null", "train.shard=full", "train.offload_shards=true"]).recipe
    plan = plan_run(recipe, find("sft"), build_models, gpu=24 * GB, num_ranks=2)
    assert plan.static_bytes < 0.01 * GB and plan.gathered <= plan.peak_bytes <= plan.free


@pytest.mark.slow
def test_the_plan_counts_vllm_and_suggests_the_native_engine_where_it_does_not_fit():
    def plan(size):
        return inspect_recipe("grpo", [*SEVEN, "model.adapter=lora", "grpo.engine=vllm"], None, 0, True, False, size)[0]

    large, small = plan(40 * GB), plan(24 * GB)
    assert large.others[VLLM] + large.awake_vllm > 2 * large.parameters + 4 * GB and large.peak_bytes <= large.free
    assert large.peak_bytes < large.static_bytes + large.awake_vllm + large.step.bytes  # It sleeps during a step.
    assert small.peak_bytes > small.free and small.trials[0].setting == "grpo.engine=native" and small.trials[-1].fits


def test_every_recipe_that_reads_the_paired_stack_exchange_data_has_a_limit():
    recipes = [resolve(name).recipe for name in list_builtin_files("recipe")]
    limits = [recipe.data.limit for recipe in recipes if "stack-exchange-paired" in str(recipe.data.path)]
    assert len(limits) == 5 and all(limits)
