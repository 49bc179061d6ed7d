"""An automatic length limit rises when more and more responses are cut off."""

from types import SimpleNamespace

import pytest
import torch
from tests.end_to_end.rows import write_jsonl_rows
from tests.end_to_end.scripted_runs import PROMPTS, train
from tests.ranks import launch_ranks
from tests.released.resume import stop_after_step
from tests.run.interventions.units import build_evidence, build_rounds, build_setup
from tests.scripted import END, START

from fairlead.errors import Terminated
from fairlead.results.tracking import RunDirectory
from fairlead.run.afterwards.fork import resume
from fairlead.run.interventions.growing_length_limit import GrowingLengthLimit

pytestmark = pytest.mark.whole_runs


def follow_limit(cut_shares, *, ends_at=1.0, positions=4096, fits=True):
    """Return the limit after each round of 64 responses. Those that end do so at ``ends_at`` times the limit."""
    models = SimpleNamespace(causal=SimpleNamespace(config=SimpleNamespace(max_position_embeddings=positions)))
    models.causal.config.get_text_config = lambda: models.causal.config
    stage = {"renderer": SimpleNamespace(max_length=768), "models": models}
    unit = GrowingLengthLimit(build_setup(stage=stage, make_room=lambda _: fits))

    limits = []
    for step, share in enumerate(cut_shares, 1):
        limit = unit.response_limit or 512
        finished = torch.arange(64) >= round(64 * share)
        lengths = [int(ends_at * limit) if each else limit for each in finished]
        new = SimpleNamespace(lengths=lengths, finished=finished, measured={"finished": 1 - share})
        unit.decide(build_evidence(step, rounds=build_rounds(new=new)))
        limits.append(unit.response_limit or 512)
    return limits


def test_the_limit_doubles_each_time_the_share_of_cut_responses_has_risen():
    assert follow_limit([0.05, 0.1, 0.3, 0.0, 0.05, 0.25]) == [512, 512, 1024, 1024, 1024, 2048]


@pytest.mark.parametrize("shares", [[1.0] * 4, [0.4, 0.45, 0.38, 0.5], [0.4, 0.2, 0.1, 0.0]])
def test_a_share_that_is_high_noisy_or_falling_leaves_the_limit(shares):
    assert follow_limit(shares) == [512] * 4


def test_the_limit_does_not_rise_again_if_the_responses_that_use_the_room_never_end():
    assert follow_limit([0.0, 0.3, 0.3, 0.6, 0.9], ends_at=0.1) == [512, 1024, 1024, 1024, 1024]


def test_the_limit_stays_within_the_context_and_the_memory():
    assert follow_limit([0.0, 0.3, 0.0, 0.3], positions=1024) == [512, 768, 768, 768]
    assert follow_limit([0.0, 0.3], fits=False) == [512, 512]


def count_tokens(completion_ids, **_):
    return [float(len(ids)) for ids in completion_ids]


def train_to_go_on(folder, settings=(), data=PROMPTS):
    """The responses have 25 tokens on average, and the recipe allows 128."""
    script = {START: {" hm": 1}, " hm": {" hm": 0.96, END: 0.04}}
    fixed = {"train.steps": 10, "optim.learning_rate": 0.02, "rloo.rollout_size": 16, "train.batch_size": 16}
    fixed |= {"rloo.reward": f"{__name__}:count_tokens", "rloo.kl_coef": 0, "rloo.num_eval_prompts": 16}
    fixed |= {"train.check_prompts": 8, "train.keep_checkpoints": 10}
    return train(folder, "rloo", script, fixed | dict(settings), data=data)


def read_series(run, name):
    return [row[name] for row in RunDirectory(run.path).read_jsonl("metrics.jsonl") if name in row]


@pytest.fixture(scope="module")
def grown(tmp_path_factory):
    return train_to_go_on(tmp_path_factory.mktemp("grown"))


@pytest.mark.slow
def test_responses_grow_beyond_the_first_limit_and_are_judged_with_the_last_one(grown):
    verdict = grown.summary["verdict"]
    limits = read_series(grown, "interventions/growing_length_limit")
    assert limits[0] == 128 and limits[-1] >= 256 and read_series(grown, "rollout/longest")[-1] == limits[-1]
    assert verdict["after"] > 128 > verdict["before"]
    assert "growing_length_limit raised the length limit from 128 to 256 tokens: " in verdict["actions"][0]
    checked = RunDirectory(grown.path).read_json("response_check.json")["model"]["sampled"]
    assert max(each["length"] for each in checked) > 128


@pytest.mark.slow
@pytest.mark.parametrize("setting", [{"rloo.max_new_tokens": 128}, {"train.interventions": "-growing_length_limit"}])
def test_a_limit_that_the_user_has_set_or_fixed_stays(tmp_path, setting):
    assert max(read_series(train_to_go_on(tmp_path, setting), "rollout/longest")) == 128


@pytest.mark.slow
def test_a_resumed_run_has_the_same_limits_weights_and_verdict(grown, tmp_path):
    for step in range(1, 10, 2):
        with stop_after_step(step), pytest.raises(Terminated):
            train_to_go_on(tmp_path)
    resumed = train_to_go_on(tmp_path)
    for name in ("model/model.safetensors", "interventions.jsonl", "response_check.json"):
        assert (resumed.path / name).read_bytes() == (grown.path / name).read_bytes()
    assert resumed.summary["verdict"]["change"] == grown.summary["verdict"]["change"]


@pytest.mark.slow
def test_the_command_resume_keeps_the_limit_automatic(grown, tmp_path):
    path = write_jsonl_rows(tmp_path / "prompts.jsonl", PROMPTS)
    with stop_after_step(1), pytest.raises(Terminated):
        train_to_go_on(tmp_path, data=path)
    assert resume(tmp_path / "runs" / "rloo").summary["raised_limit"] == grown.summary["raised_limit"]


@pytest.mark.slow
def test_all_ranks_raise_the_limit_together(grown, tmp_path):
    (tmp_path / "base").symlink_to(grown.path.parents[1] / "base")
    limits = launch_ranks(2, tmp_path / "ranks", lambda: train_to_go_on(tmp_path).summary["raised_limit"])
    assert list(limits) == [grown.summary["raised_limit"]] * 2
