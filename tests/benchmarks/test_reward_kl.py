"""Tests of the benchmark of reward against KL."""

import benchmarks.quality.reward_kl as reward_kl
import pytest
from benchmarks.common.pipelines import read_json, read_rows
from tests.end_to_end.sentiment import save_tiny_task, write_reviews


def test_best_of_n_is_the_mean_maximum_over_all_subsets():
    # The pairs of {1, 2, 6} have the maxima 2, 6 and 6.
    assert [reward_kl.estimate_best_of([6, 1, 2], n) for n in (1, 2, 3)] == pytest.approx([3, 14 / 3, 6])


@pytest.mark.slow
def test_methods_get_equal_samples_and_a_second_call_resumes(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    work, out = tmp_path / "work", tmp_path / "out.json"
    arguments = [*save_tiny_task(tmp_path), f"data.path={write_reviews(tmp_path / 'reviews')}"]
    arguments += ["train.steps=2", "--points=2", "--best-of=4"]
    arguments += [f"--work={work}", f"--out={out}", f"--svg={tmp_path / 'chart.svg'}"]
    reward_kl.main(arguments)
    cases = read_json(out)["cases"]
    for method in ("ppo", "grpo", "raft"):
        assert [len(read_rows(file)) for file in work.glob(f"{method}/rounds/*/samples.jsonl")] == [8, 8]
        assert [case["responses"] for case in cases if case["method"] == method] == [8, 16]
    assert sum(len(read_rows(file)) for file in work.glob("pairs-*.jsonl")) == 16
    assert all(case["kl"]["mean"] != 0 for case in cases[1:])

    monkeypatch.setattr(reward_kl.fairlead, "train", lambda *_: pytest.fail("trained again"))
    monkeypatch.setattr(reward_kl.Evaluator, "sample", lambda *_: pytest.fail("sampled again"))
    reward_kl.main(arguments)
    assert read_json(out)["cases"] == cases
    with pytest.raises(SystemExit):
        reward_kl.main(["seed=1", *arguments])
