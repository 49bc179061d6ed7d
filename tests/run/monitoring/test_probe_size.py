"""The KL probe of an online run keeps fewer responses if they are long, and still measures nats per response."""

import pytest
from tests.algorithms.letters import TASK, score_letter
from tests.scripted import ADDS_BLOCK, save_scripted_model, write_chain

from fairlead.algorithms import find
from fairlead.apps.conformance.case import prompts
from fairlead.apps.conformance.staged import assemble_run
from fairlead.run.interventions.budget import MIN_MEASUREMENTS, PROBE_SHARE, schedule_measurements
from fairlead.run.loading.build import PythonInputs, assemble
from fairlead.run.monitoring.probe import PROBE_TOKENS, sample_offline_probe, sample_online_probe
from fairlead.run.settings.resolve import resolve


def test_a_smaller_probe_reports_the_same_kl_per_response(tmp_path, monkeypatch):
    settings = {"train.steps": 2, "grpo.rollout_size": 8, "grpo.max_new_tokens": 2}
    stage = assemble_run(TASK, "grpo", settings, prompts(TASK, 8), tmp_path, reward=score_letter).stage
    results = []
    for limit in (PROBE_TOKENS, 20):
        monkeypatch.setattr("fairlead.run.monitoring.probe.PROBE_TOKENS", limit)
        probe = sample_online_probe(stage, stage.settings.sampling)
        probe.initial_logprobs = [logprob + 0.5 for logprob in probe.initial_logprobs]
        results.append((len(probe.texts), probe.measure(stage).kl))
    (whole_size, whole_kl), (size, kl) = results
    assert whole_size == 16 and 10 <= size < 16
    assert kl == pytest.approx(whole_kl, rel=1e-4) and kl > 0.1


def test_the_offline_probe_of_a_reasoning_model_measures_its_replies(tmp_path):
    script = write_chain(["<think>\n", "Let me see.", "\n</think>\n\n"], {"Yes.": 0.5, "No.": 0.5})
    model = save_scripted_model(tmp_path / "model", script, ADDS_BLOCK)
    pairs = [{"prompt": f"Question {number}?", "chosen": "Yes.", "rejected": "No."} for number in range(20)]
    recipe = resolve("dpo", {"model.path": str(model)}).recipe
    stage, _ = assemble(recipe, find("dpo"), PythonInputs(data=pairs), tmp_path)

    texts = [tuple(map(stage.renderer.decode, ids)) for ids in sample_offline_probe(stage).texts]
    assert {response for _, response in texts} == {"Yes.", "No."}
    assert all(prompt.endswith("</think>") and "Let me see" not in prompt for prompt, _ in texts)


@pytest.mark.parametrize(("num_steps", "interval", "run_size"), [(37, 1, 74), (400, 1, 800), (1560, 25, 6240)])
def test_the_measurements_keep_to_their_share_and_begin_at_once(num_steps, interval, run_size):
    steps = schedule_measurements(num_steps, interval, run_size)
    assert MIN_MEASUREMENTS <= len(steps) <= PROBE_SHARE * run_size
    assert steps[0] == interval and steps[-1] >= num_steps and all(step % interval == 0 for step in steps)


def test_a_short_run_is_measured_early_however_few_tokens_it_has():
    assert schedule_measurements(40, 1, run_size=1) == [1, 3, 6, 10, 16, 23, 31, 40]
