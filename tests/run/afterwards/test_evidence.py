"""Evidence counts only for the model, the test and the prompts that it is about, and no command loses a model."""

import json
import shutil
import sys
from dataclasses import asdict
from pathlib import Path

import pytest
from tests.apps.align.files import COLD, KIND, LEARNS, QUICK, prefer_either, prefer_kind, save_model, write_rows
from tests.apps.voting.ballots import NEW, OLD, build_pairs, find_position, write_votable_run
from tests.end_to_end.scripted_runs import respond
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli import app
from fairlead.apps.pipeline import delivery
from fairlead.apps.voting.ballot import BallotFile
from fairlead.errors import NoGain, RunError
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.results.diagnostics.outcome import Result, read_verdict
from fairlead.run.afterwards.fork import resume
from fairlead.utils.files import hash_files

pytestmark = pytest.mark.whole_runs

METRIC = {"train.metric": "kindness:score"}


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


def write_metric(preferred):
    """The two texts differ in length, so Python never reuses the bytecode of the other one."""
    Path("kindness.py").write_text(f"def score(prompt, response):\n    return response == {preferred!r}\n")
    sys.modules.pop("kindness", None)


def train(settings=(), defaults=LEARNS):
    data = write_rows(Path("rows.jsonl"), prefer_kind)
    return fairlead.train("dpo", defaults | dict(settings), model=save_model(Path("chat")), data=data)


def align(settings=()):
    return fairlead.align(LEARNS | dict(settings), model="chat", data="rows.jsonl")


def align_anew(settings=()):
    save_model(Path("chat"))
    write_rows(Path("rows.jsonl"), prefer_kind)
    return align(settings)


def vote_for(file, text):
    with file.edit() as ballot:
        ballot.replace_unvoted(build_pairs(20))
        while ballot.remaining:
            ballot.vote(ballot.remaining[0].id, find_position(ballot.remaining[0], text))


def test_votes_count_only_for_the_model_that_was_shown():
    run = Path("dpo")
    file = write_votable_run(run, build_pairs(20))
    vote_for(file, OLD)
    assert read_verdict(run).result is Result.WORSE

    template = run / "model/chat_template.jinja"
    template.write_text("{{ messages }}")
    with pytest.raises(RunError, match="has been replaced since the voting began"):
        vote_for(file, OLD)
    assert not BallotFile(run).read().pairs

    vote_for(BallotFile(run), NEW)
    verdict = read_verdict(run)
    assert (verdict.result, verdict.figures) == (Result.IMPROVED, None)
    assert "Before that change, the verdict was: worse." in verdict.cause

    template.unlink()
    with BallotFile(run).edit():
        pass
    assert (read_verdict(run).result, read_verdict(run).figures.before) == (Result.WORSE, 0.5)


def test_the_votes_and_scores_of_version_0_6_stay_with_their_model():
    run = Path("dpo")
    vote_for(write_votable_run(run, build_pairs(20)), OLD)

    # That version named a ballot after the weights, and stored no fingerprints.
    ballot = asdict(BallotFile(run).read())
    (ballot_file,) = run.glob("votes/*.sqlite")
    ballot_file.unlink()
    del ballot["result"]
    (run / f"votes/{weights_sha256(run / 'model')[:16]}.json").write_text(json.dumps(ballot))
    summary = json.loads((run / "summary.json").read_bytes())
    del summary["model_fingerprint"]
    (run / "summary.json").write_text(json.dumps(summary))
    shutil.rmtree(run / "findings")
    scores = {"decoding": "greedy", "score_before": 0, "score_after": 1}
    pairs = [scores | {"prompt_hash": str(number)} for number in range(30)]
    (run / "metric.json").write_text(json.dumps({"name": "ok", "source": "checks:ok", "pairs": pairs}))

    with BallotFile(run).edit() as opened:
        assert len(opened.voted) == 7
    verdict = read_verdict(run)
    assert (verdict.result, verdict.votes.losses, verdict.user_metric.after) == (Result.WORSE, 7, 1)


def test_a_script_gets_the_figures_of_the_first_line_and_an_exit_code():
    write_metric(KIND)
    verdict = train(METRIC).verdict
    assert [verdict[name] for name in ("result", "metric", "before", "after")] == ["improved", "score", 0, 1]
    assert verdict["training_objective"]["metric"] == read_verdict("runs/dpo").figures.metric == "accuracy"

    # The check notices that the metric now asks for the opposite.
    write_metric(COLD)
    result = CliRunner().invoke(app, ["check", "runs/dpo", "--require-gain"])
    assert isinstance(result.exception, NoGain) and result.exception.exit_code == 9
    assert "worse (score 100% -> 0%" in result.stdout


@pytest.mark.slow
@pytest.mark.parametrize("command", ["train dpo", "align"])
@pytest.mark.parametrize(("rate", "error"), [(0.02, type(None)), (1e-9, NoGain)])
def test_training_can_require_a_gain(command, rate, error):
    paths = {"model.path": save_model(Path("chat")), "data.path": write_rows(Path("rows.jsonl"), prefer_kind)}
    settings = LEARNS | paths | {"optim.learning_rate": rate, "method": "dpo"}
    arguments = [
        f"{key}={json.dumps(value)}" for key, value in settings.items() if key != "method" or command == "align"
    ]
    assert type(CliRunner().invoke(app, [*command.split(), *arguments, "--require-gain"]).exception) is error


@pytest.mark.slow
def test_a_check_reads_a_new_file_as_the_run_did_and_never_mixes_the_prompts():
    def write_renamed(path, numbers):
        rows = [{"Frage": f"Question {number}?", "chosen": KIND, "rejected": COLD} for number in numbers]
        Path(path).write_text("".join(json.dumps(row) + "\n" for row in rows))
        return path

    write_metric(KIND)
    settings = LEARNS | METRIC | {"data.columns": {"prompt": "Frage"}}
    run = fairlead.train("dpo", settings, model=save_model(Path("chat")), data=write_renamed("rows.jsonl", range(100)))
    num_heldout = run.verdict["change"]["n"]

    verdict = fairlead.check(run, {"data.eval_path": write_renamed("new.jsonl", range(200, 257))})
    assert (verdict["result"], verdict["change"]["n"], verdict["training_objective"]["change"]["n"]) == (
        "improved",
        57,
        57,
    )
    assert "new.jsonl" in verdict["cause"]

    verdict = fairlead.check(run)
    assert verdict["change"]["n"] == verdict["training_objective"]["change"]["n"] == num_heldout != 57


@pytest.mark.slow
def test_a_check_measures_a_model_whose_files_were_edited():
    run = train()
    config = run.path / "model/generation_config.json"
    config.write_text(json.dumps(json.loads(config.read_bytes()) | {"temperature": 0.5, "do_sample": True}))
    assert fairlead.check(run)["result"] == "improved"
    assert len(list(run.path.glob("findings/*.json"))) == 2


def test_going_back_keeps_the_later_model_and_a_refusal_changes_nothing():
    run = train({"train.steps": 4, "train.save_every": 2, "train.check_prompts": 0}, QUICK).path

    def hash_run():
        return {name: digest for name, digest in hash_files(run).items() if name not in ("train.log", ".lock")}

    before = hash_run()
    write_rows(Path("rows.jsonl"), prefer_kind, count=101)
    with pytest.raises(RunError, match=r"different content of data.path"):
        resume(run, ["at=2"])
    assert hash_run() == before

    write_rows(Path("rows.jsonl"), prefer_kind)
    resume(run, ["at=2"])
    kept = run / "_replaced/before-resume-1"
    assert respond(kept) == respond(run) and read_verdict(kept).result is read_verdict(run).result is not None


@pytest.mark.slow
@pytest.mark.parametrize("changed", ["rows.jsonl", "chat"])
def test_the_check_of_a_chain_refuses_changed_data_and_a_changed_start(changed):
    result = align_anew({"dpo.beta": 0.2})
    if changed == "chat":
        shutil.copy(result.path / "model/model.safetensors", "chat")
    else:
        write_rows(Path("rows.jsonl"), prefer_either)
    with pytest.raises(RunError, match=f"different content of .*{changed}"):
        fairlead.check(result)


@pytest.mark.slow
@pytest.mark.parametrize("step", ["_copy_run", "_store_evidence", "_withdraw_model", "move"])
def test_a_delivery_that_is_killed_leaves_no_verdict_next_to_another_model(monkeypatch, step):
    class Killed(BaseException):
        pass

    def kill(*_):
        raise Killed

    first = align_anew({"dpo.beta": 0.2})
    shutil.rmtree("runs/align/result")
    with monkeypatch.context() as patches, pytest.raises(Killed):
        patches.setattr(delivery, step, kill)
        align({"dpo.beta": 0.2})
    assert read_verdict(first.path).result is None

    again = align({"dpo.beta": 0.2})
    assert again.verdict == first.verdict and again.summary["model_fingerprint"] == first.summary["model_fingerprint"]


@pytest.mark.slow
def test_other_weights_that_version_0_6_has_left_in_the_folder_of_align_do_not_get_its_verdict():
    home = align_anew({"dpo.beta": 0.2}).path
    summary = json.loads((home / "summary.json").read_bytes())
    del summary["model_fingerprint"]
    (home / "summary.json").write_text(json.dumps(summary))
    for name in ("findings", "model"):
        shutil.rmtree(home / name)
    shutil.copytree(home / "sft/model", home / "model")

    verdict = align({"dpo.beta": 0.2}).verdict
    assert summary["model_stage"] == "dpo" and verdict["result"] == "too little held-out data to tell"
    assert verdict["next"] == "fairlead check runs/align" and fairlead.check(home)["result"] == "improved"
