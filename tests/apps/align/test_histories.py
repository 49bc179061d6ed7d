"""Whatever is done to the folder of `align`, its verdict describes its model, and no model or vote is lost."""

import json
import random
import shutil
import sys
from contextlib import suppress
from pathlib import Path

import pytest
from tests.apps.align.files import KIND, LEARNS, prefer_either, prefer_kind, save_model, write_rows
from tests.apps.voting.ballots import OLD, build_pairs, find_position
from tests.end_to_end.scripted_runs import respond

import fairlead
from fairlead.apps.pipeline.run import _Execution
from fairlead.apps.voting.ballot import BallotFile
from fairlead.errors import FairleadError
from fairlead.run.afterwards.fork import resume
from fairlead.utils.files import file_sha256

pytestmark = pytest.mark.whole_runs

HOME = Path("runs/align")
SETTINGS = LEARNS | {"train.metric": "kindness:score", "train.save_every": 2, "dpo.beta": 0.2}
ACTIONS = (
    *("run", "interrupt", "interrupt_dpo", "remove_dpo", "edit_metric", "edit_data"),
    *("vote", "check", "salvage", "rewind", "export"),
)
NUM_ACTIONS = 10


def hash_weights(run):
    return file_sha256(run / "model/model.safetensors")


def read_summary(run):
    return json.loads((run / "summary.json").read_bytes()) if (run / "summary.json").is_file() else {}


class History:
    """Acts as a user would, and remembers what must hold afterwards."""

    def __init__(self, seed):
        self.random = random.Random(seed)
        self.offset = 0
        self.stage_weights = {}
        self.finished_models = set()
        self.votes = {}
        self.exported = None
        save_model(Path("chat"))
        self.restore_data()
        self.edit_metric()

    def run(self):
        with suppress(FairleadError):
            self.align()
            self.require_present_metric()

    def align(self):
        fairlead.align(SETTINGS, model="chat", data="rows.jsonl")

    def interrupt(self, stage=None):
        """Press Ctrl-C when a stage is reached, whether or not it is up to date."""
        stage = stage or self.random.choice(["sft", "dpo", "result"])
        update = _Execution._update

        def stop(execution, task, *arguments):
            if task.stage.name == stage:
                raise KeyboardInterrupt
            return update(execution, task, *arguments)

        with pytest.MonkeyPatch.context() as patches, suppress(KeyboardInterrupt, FairleadError):
            patches.setattr(_Execution, "_update", stop)
            self.align()

    def interrupt_dpo(self):
        self.interrupt("dpo")

    def remove_dpo(self):
        """The delivered model may now be the only copy of that stage's."""
        if (HOME / "dpo/model").is_dir() and hash_weights(HOME / "dpo") not in self.list_weights(HOME / "model"):
            self.finished_models.discard(hash_weights(HOME / "dpo"))
        shutil.rmtree(HOME / "dpo", ignore_errors=True)

    def edit_metric(self):
        """The offset changes every score, but no model's gain."""
        self.offset += 10 * self.offset + 10  # Python reuses the bytecode of a file that has the same size and second.
        Path("kindness.py").write_text(
            f"def score(prompt, response):\n    return {self.offset} + (response == {KIND!r})\n"
        )
        sys.modules.pop("kindness", None)

    def edit_data(self):
        """Each command must then refuse, or do without the file."""
        write_rows(Path("rows.jsonl"), prefer_either, count=120)
        before = read_summary(HOME).get("verdict")
        self.random.choice([self.run, self.check, self.rewind])()
        assert read_summary(HOME).get("verdict") == before
        self.restore_data()

    def restore_data(self):
        write_rows(Path("rows.jsonl"), prefer_kind)

    def vote(self):
        if not (HOME / "model").is_dir():
            return
        with BallotFile(HOME).edit() as ballot:
            ballot.replace_unvoted(build_pairs(20))
            while ballot.remaining:
                ballot.vote(ballot.remaining[0].id, find_position(ballot.remaining[0], OLD))
        self.votes[hash_weights(HOME)] = len(ballot.voted)

    def check(self):
        with suppress(FairleadError):
            fairlead.check(HOME)
            self.require_present_metric()

    def salvage(self):
        with suppress(FairleadError):
            fairlead.salvage(HOME)

    def rewind(self):
        with suppress(FairleadError):
            resume(HOME / self.random.choice(["sft", "dpo"]), ["at=2"])

    def export(self):
        if not (HOME / "model").is_dir():
            return
        if self.exported not in (None, hash_weights(HOME)):
            with pytest.raises(FairleadError, match="a different merge"):
                fairlead.merge(HOME, out="merged")
            shutil.rmtree("merged")

        fairlead.merge(HOME, out="merged")
        self.exported = hash_weights(HOME)
        assert respond("merged") == respond(HOME)

    def list_weights(self, folder):
        return {file_sha256(file) for file in folder.rglob("model.safetensors")}

    def require_present_metric(self):
        assert read_summary(HOME)["verdict"]["user_metric"]["before"] == self.offset

    def require_invariants(self):
        for name in ("sft", "dpo"):
            if read_summary(HOME / name).get("status") == "finished":
                assert self.stage_weights.setdefault(name, hash_weights(HOME / name)) == hash_weights(HOME / name)
                self.finished_models.add(hash_weights(HOME / name))
        assert self.finished_models <= self.list_weights(HOME)

        summary = read_summary(HOME)
        if "verdict" not in summary:
            return
        verdict = summary["verdict"]
        weights = hash_weights(HOME)
        assert weights == self.stage_weights[summary["model_stage"]]

        assert verdict.get("votes", {}).get("losses") == self.votes.get(weights)
        assert (verdict["result"] == "worse") == (weights in self.votes)
        assert f"**{verdict['result']}" in (HOME / "model/README.md").read_text("utf-8")
        if metric := verdict.get("user_metric"):
            assert metric["after"] - metric["before"] == (respond(HOME) == KIND)
        else:
            assert verdict["result"] != "improved"


def play(history, actions):
    for action in actions:
        print(action)
        getattr(history, action)()
        history.require_invariants()


@pytest.fixture(autouse=True)
def _work_in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(6))
def test_the_verdict_describes_the_model_after_any_history(seed):
    history = History(seed)
    first = history.random.choice(["run", "interrupt_dpo"])
    play(history, [first, *history.random.choices(ACTIONS, k=NUM_ACTIONS), "run"])


@pytest.mark.parametrize(
    "actions",
    [
        "interrupt_dpo vote edit_metric run remove_dpo interrupt_dpo run",
        pytest.param("run vote interrupt edit_data edit_metric check rewind run", marks=pytest.mark.slow),
    ],
)
def test_the_verdict_describes_the_model_after_a_typical_history(actions):
    play(History(0), actions.split())
