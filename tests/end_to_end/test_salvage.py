"""After a bad verdict, a run keeps its last weights, and prints the command that searches for better ones."""

import json
import shlex

import pytest
from tests.end_to_end import scripted_runs
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import DECLINING_PAIRS, HELP, REFUSAL, respond
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli.verbs import app
from fairlead.errors import RunError, Terminated
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.report.ending import format_run_summary
from fairlead.results.tracking import tree_sha256
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs


def train_to_decline(folder, settings=(), data=None):
    """By default, the run reads its pairs from a file, so that the command line can salvage it."""
    data = data or write_jsonl_rows(folder / "pairs.jsonl", DECLINING_PAIRS)
    return scripted_runs.train_to_decline(folder, settings, data)


def test_the_printed_command_finds_the_last_undamaged_checkpoint_and_leaves_the_model(tmp_path):
    run = train_to_decline(tmp_path)
    verdict = run.summary["verdict"]
    assert verdict["result"] == "damaged" and respond(run) == REFUSAL and not (run.path / "best").exists()
    assert "train.retention=true" in verdict["next"] and verdict["salvage"] in format_run_summary(run.path)
    model_hash = file_sha256(run.path / "model" / "model.safetensors")

    result = CliRunner().invoke(app, shlex.split(verdict["salvage"])[1:])

    assert result.stdout == f"{run.path / 'best'}: The saved model is that of step 4.\n"
    assert respond(run.path / "best") == HELP and read_verdict(run.path / "best").result == "improved"
    assert file_sha256(run.path / "model" / "model.safetensors") == model_hash
    assert not (run.path / "candidates").exists()
    assert read_verdict(run.path).result == "damaged" and read_verdict(run.path).salvage is None
    assert f"recommended model: {run.path / 'best' / 'model'}" in format_run_summary(run.path)


def test_a_search_keeps_the_damage_that_a_later_check_has_found_and_is_not_repeated(tmp_path):
    run = train_to_decline(tmp_path, {"train.check_prompts": 0})
    report = fairlead.build_report([run.path], run.path)
    assert run.verdict["result"] == "improved" and fairlead.check(run)["result"] == "damaged"
    assert "damaged" in report.read_text()

    best = fairlead.salvage(run)
    assert read_verdict(run.path).result == "damaged" and respond(best) == HELP

    best_hash = tree_sha256(best)
    assert fairlead.salvage(run) == best and tree_sha256(best) == best_hash
    assert fairlead.check(best)["result"] == "improved" and read_verdict(best).responses.coverage.is_full


def test_a_run_on_python_objects_is_salvaged_with_the_same_objects_and_may_get_a_weaker_update(tmp_path):
    run = train_to_decline(tmp_path, {"train.steps": 1, "optim.learning_rate": 0.08}, data=DECLINING_PAIRS)
    assert run.summary["verdict"]["salvage"] == f'fairlead.salvage("{run.path}", data=DATA)'
    with pytest.raises(RunError, match=r"was given Python objects for data(?s:.*)call fairlead.salvage\("):
        fairlead.salvage(run)
    with pytest.raises(RunError, match="different content of data"):
        fairlead.salvage(run, data=DECLINING_PAIRS[1:])

    best = fairlead.salvage(run, data=DECLINING_PAIRS)

    assert read_verdict(best).scale == 0.5 and respond(best) == HELP


def test_a_run_that_keeps_no_weights_of_its_quarters_gets_a_weaker_update(tmp_path):
    run = train_to_decline(tmp_path, {"train.select_model": False})
    assert not (run.path / "candidates").exists()

    saved = read_verdict(fairlead.salvage(run)).selection

    assert (saved.step, saved.scale) == (8, 0.5)


@pytest.mark.slow
def test_a_search_without_a_result_says_so(tmp_path):
    run = train_to_decline(tmp_path, {"train.steps": 1, "optim.learning_rate": 0.5})
    result = CliRunner().invoke(app, ["salvage", str(run.path), "--json"])
    assert json.loads(result.stdout)["path"] is None and not (run.path / "best").exists()
    assert "use the starting model" in read_verdict(run.path).cause


@pytest.mark.slow
def test_an_unfinished_run_or_one_without_held_out_data_is_refused(tmp_path):
    with stop_after_step(1), pytest.raises(Terminated):
        train_to_decline(tmp_path)
    with pytest.raises(RunError, match="has not finished"):
        fairlead.salvage(tmp_path / "runs" / "dpo")
    with pytest.raises(RunError, match="cannot be compared"):
        fairlead.salvage(train_to_decline(tmp_path, {"data.eval_fraction": 0, "run.name": "unchecked"}))


@pytest.mark.slow
def test_a_sharded_run_is_salvaged_by_its_ranks(tmp_path):
    train_to_decline(tmp_path, {"train.steps": 1, "run.name": "first"})  # This writes the model and the data.

    def train_and_salvage():
        run = train_to_decline(tmp_path, {"train.shard": "full"}, data=tmp_path / "pairs.jsonl")
        return str(fairlead.salvage(run))

    first, second = launch_ranks(2, tmp_path / "ranks", train_and_salvage)
    assert first == second and respond(first) == HELP
