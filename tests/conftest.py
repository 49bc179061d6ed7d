"""Settings for all tests, the `sample` marker, and the shortcuts that keep tiny training runs fast.

Each process uses one thread, because tests run in parallel and results are bit-identical only with the same number of
threads. Hypothesis tries the same examples every time, however slow the machine is.
"""

from __future__ import annotations

import functools
import gc
import os
from collections import defaultdict

os.environ.setdefault("OMP_NUM_THREADS", "1")
os.environ.setdefault("TOKENIZERS_PARALLELISM", "false")
os.environ.setdefault("HF_HUB_OFFLINE", "1")
os.environ.setdefault("HF_HUB_DISABLE_PROGRESS_BARS", "1")

import pytest
import typer.main
from hypothesis import HealthCheck, settings

settings.register_profile("fairlead", deadline=None, derandomize=True, suppress_health_check=[HealthCheck.too_slow])
settings.load_profile("fairlead")

pytest_plugins = ["tests.resumable"]

gc.set_threshold(50_000)  # Importing libraries and building models create many objects, but little garbage.


@pytest.hookimpl(tryfirst=True)
def pytest_collection_modifyitems(items):
    """Mark the cases of a test with `@pytest.mark.sample(*ids)` as slow, except for those that it names."""
    sampled = defaultdict(list)
    for item in items:
        if marker := item.get_closest_marker("sample"):
            sampled[item.nodeid.partition("[")[0], marker.args].append(item)
    for (name, ids), cases in sampled.items():
        if len(cases) > len(ids) and not any(case.callspec.id in ids for case in cases):
            raise pytest.UsageError(f"{name} has none of the cases that its sample names: {ids}")
        for case in cases:
            if case.callspec.id not in ids:
                case.add_marker("slow")


def pytest_collection_finish():
    """Exclude the imported libraries from garbage collection, which would otherwise visit them in every test."""
    gc.collect()
    gc.freeze()


@pytest.fixture(scope="session", autouse=True)
def _share_parsed_commands():
    """Build the command line's parser once. typer inspects every command again for each call."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(typer.main, "get_group", functools.cache(typer.main.get_group))
        yield


@pytest.fixture(scope="module", autouse=True)
def _shorten_runs(request):
    """Skip a run's forecasts and response check, and shorten its examples. They take half of a tiny run's time.

    Files that check any of them have `pytestmark = pytest.mark.whole_runs`.
    """
    with pytest.MonkeyPatch.context() as patch:
        if not request.node.get_closest_marker("whole_runs"):
            _patch_runs(patch)
        yield patch


def _patch_runs(patch):
    patch.setattr("fairlead.run.loading.preparation.forecast", lambda *_, **__: ([], None))
    patch.setattr("fairlead.run.cost.show.forecast_run", lambda *_: None)
    patch.setattr("fairlead.run.monitoring.previews.SAMPLE_TOKENS", 8)
    patch.setattr("fairlead.run.ending.finish.can_check_responses", lambda stage: False)


@pytest.fixture(autouse=True)
def _restore_whole_runs(request, _shorten_runs):
    """Apply the mark `whole_runs` of a single test, which the module's fixture does not see."""
    test = request.node
    is_exception = test.get_closest_marker("whole_runs") and not test.parent.get_closest_marker("whole_runs")
    if is_exception:
        _shorten_runs.undo()
    yield
    if is_exception:
        _patch_runs(_shorten_runs)


@pytest.fixture
def traced_graphs(monkeypatch):
    """Let `torch.compile` trace its graphs, but run them without generating code, which takes much longer."""
    import torch

    from fairlead.ops.compilation import compile_function

    def forget_graphs():
        compile_function.cache_clear()
        torch.compiler.reset()

    trace = functools.partial(torch.compile, backend="aot_eager")
    monkeypatch.setattr(torch, "compile", lambda function, options, **kwargs: trace(function, **kwargs))
    forget_graphs()
    yield
    forget_graphs()
