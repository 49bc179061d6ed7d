"""The manual's table of planned runs is current, and each run either fits well or is refused before loading."""

from dataclasses import replace
from itertools import product

import pytest
from scripts.what_fits import ALGORITHMS, GUIDE, MACHINES, METHODS, MODELS, describe, plan_cell
from tests.end_to_end import rows
from tests.tiny import build_tiny_base

import fairlead
from fairlead.config import ModelSection
from fairlead.errors import ConfigError
from fairlead.run.loading import build, preparation
from fairlead.run.memory import sizes
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.meta import META, build_meta_base

pytestmark = pytest.mark.whole_runs
CELLS = list(product(MODELS, METHODS, ALGORITHMS, MACHINES))


def read_cell(model, method, algorithm, machine):
    start = f"| {model} | {method} | {algorithm.upper()} | "
    (line,) = (line for line in GUIDE.read_text("utf-8").splitlines() if line.startswith(start))
    return line.removeprefix(start).removesuffix(" |").split(" | ")[list(MACHINES).index(machine)]


@pytest.mark.sample("7B-QLoRA-grpo-T4")
@pytest.mark.parametrize(("model", "method", "algorithm", "machine"), CELLS)
def test_a_run_fits_with_sensible_batches_or_is_refused(model, method, algorithm, machine):
    plan = plan_cell(model, method, algorithm, machine)
    assert describe(plan) == read_cell(model, method, algorithm, machine), "run python scripts/what_fits.py"
    if plan.peak_bytes <= plan.free:
        # A pass holds at least one sequence of full length, which is 1,024 tokens offline and 768 in GRPO.
        prompt_length, _ = ALGORITHMS[algorithm]
        assert plan.untraced is None and plan.step.tokens >= prompt_length + 512
        assert algorithm != "grpo" or plan.decoding.rows >= 8
    else:
        assert plan.min_peak_bytes + CUDA_OVERHEAD_BYTES > plan.size
        assert (model == "70B" and plan.size < 80e9) or plan.trials[-1].fits


@pytest.mark.sample("qwen2.5-0.5b")
@pytest.mark.parametrize("path", MODELS.values())
def test_every_planned_model_packs_its_rows(path):
    assert build_meta_base(ModelSection(path=path), META).forest


def test_a_run_that_cannot_fit_on_its_gpu_stops_before_loading_and_names_settings(tmp_path, monkeypatch):
    def forecast_for_gpu(*arguments, forecast=preparation.forecast, **options):
        lines, plan = forecast(*arguments, **options)
        return lines, replace(plan, device="cuda")

    scratch = rows.SCRATCH | {"hidden_size": 512, "num_layers": 2}  # It needs about 110 MB with AdamW.
    monkeypatch.setattr(preparation, "forecast", forecast_for_gpu)
    monkeypatch.setattr(sizes, "read_available_memory", lambda device: (95 * 10**6,) * 2)
    monkeypatch.setattr(build, "load_start", lambda *_, **__: pytest.fail("the weights were loaded"))
    base = build_tiny_base(**scratch)
    base.model.save_pretrained(tmp_path / "model")
    base.tokenizer.save_pretrained(tmp_path / "model")
    settings = rows.SETTINGS | {"model.adapter": None, "run.directory": str(tmp_path / "runs")}
    with pytest.raises(ConfigError, match=r"needs at least .* which has 95 MB\nhint: it fits with (optim|model)\."):
        fairlead.train("sft", settings, model=tmp_path / "model", data=rows.DEMONSTRATIONS)
    assert not list(tmp_path.glob("runs/*"))


@pytest.mark.slow
def test_sampling_gets_a_merged_copy_only_if_that_costs_no_rows():
    spare, full = (plan_cell(model, "QLoRA", "grpo", "80 GB") for model in ("0.5B", "7B"))
    assert spare.may_merge and 0.7e9 < spare.decoding.casts < 0.8e9
    assert not full.may_merge and full.decoding.rows == 128 and full.decoding.casts < 1e9
