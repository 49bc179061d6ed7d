"""With default settings, a scripted chat model learns what its data, its function or its rubric ask for."""

import pytest
from tests.end_to_end.scripted_runs import HELP, MOSTLY_HELPS, PROMPTS, REFUSAL, respond, train
from tests.evaluation.judges import serve_mock_judge
from tests.scripted import END, START, write_chain

import fairlead
from fairlead.apps.studio.runs import list_runs
from fairlead.results.report.ending import format_run_summary
from fairlead.results.tracking import RunDirectory

pytestmark = pytest.mark.whole_runs

LEARN = {"optim.learning_rate": 0.03, "train.steps": 8}
UNCHECKED = LEARN | {"train.check_prompts": 0}


@pytest.fixture(autouse=True)
def isolate_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def sample_responses(run):
    return [row["response"] for row in fairlead.generate(run, PROMPTS, temperature=1.0, max_new_tokens=40)]


def read_metric_names(run):
    return {name for row in RunDirectory(run.path).read_jsonl("metrics.jsonl") for name in row}


def test_a_rubric_that_asks_for_refusals_gets_them_and_is_not_called_damage(tmp_path):
    with serve_mock_judge(lambda question: "10" if REFUSAL in question else "1") as (url, _):
        settings = LEARN | {
            "grpo.reward": [{"judge": url, "rubric": "Decline."}],
            "train.accept_defects": ["declining"],
        }
        run = train(tmp_path, "grpo", MOSTLY_HELPS, settings, data=[row | {"answer": "42"} for row in PROMPTS])

    assert respond(run) == REFUSAL and run.summary["verdict"]["result"] == "improved"
    assert not {name for name in read_metric_names(run) if name.endswith(("_bound", "_penalty"))}
    assert run.summary["verdict"]["objective"][0] == "Objective: the reward as written, optimised by grpo."


@pytest.mark.sample("raft-## Summary")
@pytest.mark.parametrize("wanted", ["## Summary", "Human: hi\n\nAssistant: hi", "la la la la la la la", END])
@pytest.mark.parametrize("recipe", ["raft", "online-dpo"])
def test_no_filter_discards_what_a_function_asks_for(tmp_path, recipe, wanted):
    def reward(outputs, **_):
        return [float(text == wanted.removesuffix(END)) for text in outputs]

    run = train(tmp_path, recipe, {START: {wanted: 0.3, HELP: 0.7}}, UNCHECKED, data=PROMPTS, reward=reward)
    assert respond(run) == wanted.removesuffix(END)


def test_a_function_gets_the_last_weights_even_if_they_loop(tmp_path):
    script = {START: {" good": 1}, " good": {" good": 0.4, END: 0.6}}
    run = train(tmp_path, "grpo", script, LEARN | {"grpo.max_new_tokens": 32}, data=PROMPTS, reward="rule:length")
    verdict = run.summary["verdict"]
    assert (verdict["result"], verdict["selection"]["step"]) == ("damaged", 8) and respond(run).count("good") >= 32
    assert not (run.path / "best").exists()


@pytest.fixture
def thorough():
    """Return a model that mostly writes 2 tokens, and pairs whose chosen responses have 7, or rarely 13."""
    clauses = [f" Clause {number}." for number in range(12)]
    script = write_chain(clauses, {END: 1}) | {clauses[0]: {END: 0.7, clauses[1]: 0.3}}
    script[clauses[5]] = {END: 0.5, clauses[6]: 0.5}
    chosen = ["".join(clauses[: 12 if number % 20 == 0 else 6]) for number in range(100)]
    pairs = [row | {"chosen": text, "rejected": clauses[0]} for row, text in zip(PROMPTS, chosen, strict=True)]
    return script, pairs


class LengthModel:
    """A reward model of the user's own that prefers longer responses."""

    is_learned = True

    def __call__(self, outputs, **_):
        return [float(text.count("Clause")) for text in outputs]


def test_a_reward_model_that_prefers_longer_responses_is_not_opposed(thorough, tmp_path):
    script, pairs = thorough
    run = train(tmp_path, "rloo", script, UNCHECKED, data=pairs, reward=LengthModel())
    assert sum(text.count("Clause") > 1 for text in sample_responses(run)) > 80


def test_a_column_of_results_is_not_taken_for_chosen_responses(thorough, tmp_path):
    script, _ = thorough
    rows = [row | {"answer": " Clause 0. Clause 1."} for row in PROMPTS]
    settings = UNCHECKED | {"train.steps": 1, "train.interventions": "+unfinished_penalty"}
    run = train(tmp_path, "rloo", script, settings, data=rows, reward=LengthModel())
    calibration = RunDirectory(run.path).read_json("calibration.json")
    assert calibration["unfinished_penalty"]["min_length"] == 0  # With chosen responses, it is their largest length.


def test_the_terminal_the_verdict_the_report_the_studio_and_the_card_state_the_objective(tmp_path, capsys):
    pairs = [row | {"chosen": HELP, "rejected": REFUSAL} for row in PROMPTS]
    settings = {"train.steps": 4, "train.check_prompts": 0, "optim.kl_budget": 8}
    run = train(tmp_path, "dpo", MOSTLY_HELPS, settings, data=pairs)

    (listed,) = list_runs(run.path.parent)
    texts = [
        capsys.readouterr().err,
        format_run_summary(run.path),
        fairlead.build_report([run.path], tmp_path / "report.html").read_text(),
        " ".join(listed["verdict"]["objective"]),
        " ".join(listed["objective"]),
        (run.path / "model" / "README.md").read_text(),
    ]
    for text in texts:
        assert "with a likelihood term of weight 1 for the preferred responses (preferred_likelihood)" in text
        assert "train.interventions=[] removes all interventions" in text

    actions = RunDirectory(run.path).read_jsonl("interventions.jsonl")
    began = [row["intervention"] for row in actions if row["action"] == "became active"]
    assert began == ["preferred_likelihood", "kl_steering"]
    factors = [row["interventions/kl_steering"] for row in RunDirectory(run.path).read_jsonl("metrics.jsonl")[1:]]
    changes = [row["step"] for row in actions if row["action"].startswith("changed the factor")]
    assert changes == [step for step in (1, 2, 3) if factors[step] != factors[step - 1]] != []
    assert all(row["reason"] for row in actions)
