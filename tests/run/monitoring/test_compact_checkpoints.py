"""Compact checkpoints take at most ten copies of a model, and change neither resuming nor what salvage finds."""

import os
import signal
from pathlib import Path
from types import SimpleNamespace

import pytest
from safetensors.torch import load_file
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, REFUSAL, respond, salvage, train_to_decline
from tests.ranks import launch_ranks
from tests.scripted import save_scripted_model
from tests.tiny import relative_error

from fairlead.results.tracking.upgrade import upgrade_recipe
from fairlead.run import train
from fairlead.run.ending import save
from fairlead.run.loading import disk
from fairlead.run.monitoring import candidates
from fairlead.run.monitoring.candidates import has_compact_checkpoints
from fairlead.run.settings.resolve import resolve
from fairlead.training import checkpoint, checkpointer, gathering, loop

pytestmark = [pytest.mark.whole_runs, pytest.mark.slow]
# The best step by this metric is an early one, so it is pinned until the end.
SETTINGS = {"train.save_every": 1, "train.eval_every": 1, "train.best_metric": "-eval/rewards/margins"}
SHARDED = SETTINGS | {"train.shard": "full", "train.timeout": "60s"}


def count_bytes(folder):
    return sum({path.stat().st_ino: path.stat().st_size for path in folder.rglob("*.safetensors")}.values())


def read_weights(folder, name=""):
    return load_file(Path(folder, "runs/dpo", name, "model/model.safetensors"))


@pytest.fixture(scope="module")
def uninterrupted(tmp_path_factory):
    """Return the folder of a sharded run, and its forecast and measured peaks in copies of the model."""
    folder = tmp_path_factory.mktemp("uninterrupted")
    save_scripted_model(folder / "base", MOSTLY_HELPS)

    def measure():
        sizes, forecasts = [], []

        def count_after(function):
            return lambda *args, **kwargs: (function(*args, **kwargs), sizes.append(count_bytes(folder / "runs")))

        for module, name in ((checkpoint, "move"), (candidates, "move"), (save, "save_model")):
            setattr(module, name, count_after(getattr(module, name)))
        train.describe_disk = lambda stage: forecasts.append(disk.estimate_peak_bytes(stage)) or []
        salvage(train_to_decline(folder, SHARDED))
        return [max(each, default=0) / count_bytes(folder / "base") for each in (forecasts, sizes)]

    return folder, *launch_ranks(2, folder / "forks", measure)[0]


def test_a_sharded_run_needs_at_most_ten_copies_and_selects_what_one_process_does(uninterrupted, tmp_path):
    folder, forecast, peak = uninterrupted
    assert peak <= 10 and peak == pytest.approx(forecast, rel=0.03)
    assert (respond(folder / "runs/dpo/best"), respond(folder / "runs/dpo")) == (HELP, REFUSAL)
    salvage(train_to_decline(tmp_path, SETTINGS))
    assert relative_error(read_weights(folder, "best"), read_weights(tmp_path, "best")) < 1e-2


@pytest.mark.parametrize(
    ("rank", "owner", "name", "num_calls"),
    [
        pytest.param(1, loop, "backward", 4, id="step"),
        pytest.param(1, checkpoint, "write", 10, id="checkpoint"),
        pytest.param(0, checkpointer, "move", 1, id="pruning"),
        pytest.param(1, candidates, "write", 3, id="candidate"),
        pytest.param(1, gathering, "gather_whole", 12, id="evaluation"),
        pytest.param(1, candidates, "load_weights", 2, id="check"),
        pytest.param(0, save, "save_model", 1, id="model"),
    ],
)
def test_a_killed_rank_loses_nothing(rank, owner, name, num_calls, uninterrupted, tmp_path):
    save_scripted_model(tmp_path / "base", MOSTLY_HELPS)
    function, calls = getattr(owner, name), []

    def die_after(*args, **kwargs):
        calls.append(function(*args, **kwargs))
        if len(calls) == num_calls and os.environ["RANK"] == str(rank):
            os.kill(os.getpid(), signal.SIGKILL)
        return calls[-1]

    def start():
        salvage(train_to_decline(tmp_path, SHARDED))

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(owner, name, die_after)
        assert launch_ranks(2, tmp_path / "killed", start)[rank] == -signal.SIGKILL
    assert launch_ranks(2, tmp_path / "resumed", start) == [None, None]
    assert "continuing" in (tmp_path / "runs/dpo/train.log").read_text()
    for model in ("", "best"):
        assert relative_error(read_weights(tmp_path, model), read_weights(uninterrupted[0], model)) == 0


@pytest.mark.parametrize("has_setting", [False, True])
def test_a_sharded_run_that_was_stored_without_the_setting_keeps_all_its_checkpoints(has_setting):
    stored = resolve("sft", ["train.shard=full"]).as_dict()
    if not has_setting:
        del stored["train"]["compact_checkpoints"]
    stage = SimpleNamespace(
        recipe=resolve(upgrade_recipe(stored)).recipe,
        ranks=SimpleNamespace(is_sharded=True),
        models=SimpleNamespace(is_peft=False),
    )
    assert has_compact_checkpoints(stage) is has_setting
