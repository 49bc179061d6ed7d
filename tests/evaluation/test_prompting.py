"""`evaluate`, `compare` and `generate` read rows and ask models as the run did."""

import json
import shutil
from types import SimpleNamespace

import pandas as pd
import pytest
from tests.end_to_end.rows import write_jsonl_rows
from tests.evaluation.judges import extract_responses, serve_mock_judge
from tests.scripted import PLAIN, START, add_calls, save_scripted_model, write_chain
from typer.testing import CliRunner

import fairlead
from fairlead.apps.cli.verbs import app
from fairlead.apps.voting.pairs import PairSettings, sample_pairs
from fairlead.errors import ConfigError, DataError
from fairlead.evaluation.opening import open_model
from fairlead.rollout.engines.native import NativeSampler

QUICK = {"tracking.console": False, "train.steps": 1, "train.num_samples": 0, "optim.learning_rate": 1e-9, "threads": 1}
MOODY = "{{ 'Mood: ' + mood if mood is defined }}" + add_calls(PLAIN)
METRIC = f"{__name__}:is_right"
ROWS = [
    {"Ask": f"Which bird is {n}?", "Story": f"Nest {n}.", "Reply": " Wren" if n % 2 else "Crow", "note": f"note {n}"}
    for n in range(14)
]
TRAINING, NEW = ROWS[:10], ROWS[10:]
CALLS = []


def is_right(prompt, response, answer, **columns):
    CALLS.append({"prompt": prompt, "answer": answer, **columns})
    return response == answer


def look_up(bird: str) -> str:
    """Look a bird up.

    Args:
        bird: Its name.
    """
    return "small"


def train(folder, name, algorithm="sft", rows=TRAINING, **settings):
    own = {"run.directory": str(folder), "run.name": name, "model.path": str(folder / "base")}
    own["data.path"] = str(write_jsonl_rows(folder / f"{name}.jsonl", rows))
    return fairlead.train({"algorithm": algorithm}, QUICK | own | settings).path


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """The model says "Wren" greedily, but often "Crow" if it samples."""
    folder = tmp_path_factory.mktemp("prompting")
    save_scripted_model(folder / "base", {START: {"Wren": 0.51, "Crow": 0.49}}, MOODY)
    settings = {
        "data.columns": {"prompt": "Ask", "context": "Story", "response": "Reply"},
        "data.ignore_columns": ["note"],
        "data.system_prompt": "Whisper.",
        "data.chat_template_kwargs": {"mood": "calm"},
        "data.eval_fraction": 0.4,
        "model.adapter": {"rank": 2},
        "train.metric": METRIC,
    }
    birds = train(folder, "birds", **settings)
    other = train(folder, "other", rows=[{"prompt": "Hi", "response": "Crow"}], **{"data.system_prompt": "Shout."})
    return SimpleNamespace(folder=folder, birds=birds, other=other, calls=list(CALLS))


@pytest.fixture(autouse=True)
def asked(tmp_path, monkeypatch):
    """The prompts as the models get them, in order."""
    monkeypatch.chdir(tmp_path)
    texts = []
    generate = NativeSampler.generate

    def record(self, *args, **options):
        rollouts = generate(self, *args, **options)
        texts.extend(self.renderer.tokenizer.decode(rollout.prompt_ids) for rollout in rollouts)
        return rollouts

    monkeypatch.setattr(NativeSampler, "generate", record)
    CALLS.clear()
    return texts


def render(question, system="Whisper.", mood="Mood: calm"):
    return f"{mood}<|turn|>system\n{system}<|end|><|turn|>user\n{question}<|end|><|turn|>assistant\n"


EXPECTED = [render(f"{row['Ask']}\n\n{row['Story']}") for row in NEW]
COMMANDS = {
    "evaluate": lambda run, rows, settings={}: fairlead.evaluate(run, settings, prompts=rows, reference="beginning"),
    "compare": lambda run, rows, settings={}: fairlead.compare(run, rows, settings),
    "generate": lambda run, rows, settings={}: fairlead.generate(run, rows, settings),
}


def read_lines(path):
    return [json.loads(line) for line in path.read_text("utf-8").splitlines()]


@pytest.mark.parametrize("command", COMMANDS)
def test_the_model_and_its_start_are_asked_as_in_training(runs, asked, command):
    COMMANDS[command](runs.birds, pd.DataFrame(NEW))
    assert asked == EXPECTED * (1 if command == "generate" else 2)


@pytest.mark.slow
def test_a_vote_asks_as_in_training(runs, asked):
    file = str(write_jsonl_rows(runs.folder / "new.jsonl", NEW))
    sample_pairs(runs.birds, PairSettings(prompts=file), (), "cpu")
    assert sorted(asked) == sorted(EXPECTED * 2)


@pytest.mark.sample("evaluate")
@pytest.mark.parametrize("command", COMMANDS)
def test_settings_override_those_of_the_run(runs, asked, command):
    settings = {
        "data.columns": {"prompt": "Story"},
        "data.system_prompt": "Sing.",
        "data.chat_template_kwargs.mood": "sad",
    }
    COMMANDS[command](runs.birds, NEW[:1], settings)
    assert set(asked) == {render("Nest 10.", "Sing.", "Mood: sad")}


def test_an_unknown_setting_or_column_is_refused(runs):
    with pytest.raises(ConfigError, match=r"data\.colums is not a setting.*\n.*data\.columns"):
        fairlead.evaluate(runs.birds, {"data.colums": {}}, prompts=NEW)
    with pytest.raises(DataError, match="'Tale', which does not exist"):
        fairlead.evaluate(runs.birds, {"data.columns": {"context": "Tale"}}, prompts=NEW)


def test_new_rows_need_no_responses_and_a_missing_part_of_the_prompt_is_reported(runs, asked, capsys):
    fairlead.generate(runs.birds, [{"Ask": "Who?", "Story": "A nest."}])
    assert "warning" not in capsys.readouterr().err
    fairlead.generate(runs.birds, ["Who?"])
    assert "trained with the column Story as its context" in capsys.readouterr().err
    assert asked == [render("Who?\n\nA nest."), render("Who?")]


def test_a_prompt_that_is_already_in_the_template_does_not_get_it_twice(runs, asked):
    fairlead.generate(runs.other, ["<|turn|>user\nWho?<|end|><|turn|>assistant\n"])
    assert asked == [render("Who?", "Shout.", "")]


def test_two_runs_keep_their_own_system_prompts_and_say_so(runs, asked, capsys):
    fairlead.compare([runs.other, runs.birds], NEW)
    assert asked == [render(f"{row['Ask']}\n\n{row['Story']}", "Shout.", "") for row in NEW] + EXPECTED
    notices = capsys.readouterr().err
    assert "each of other, birds is asked with its own system prompt" in notices
    assert "the rows are read with the data.columns of birds" in notices


def test_the_metric_gives_the_figure_of_the_verdict(runs):
    greedy = [
        pair for pair in json.loads((runs.birds / "metric.json").read_bytes())["pairs"] if pair["decoding"] == "greedy"
    ]
    result = fairlead.evaluate(runs.birds)["birds"]["is_right"]
    assert result["n"] == len(greedy)
    assert result["mean"] == pytest.approx(sum(pair["score_after"] for pair in greedy) / len(greedy))


@pytest.mark.parametrize("rows", [None, TRAINING], ids=["held-out", "file"])
def test_the_metric_gets_the_arguments_that_it_got_in_training(runs, rows):
    fairlead.evaluate(runs.birds, prompts=rows)
    by_prompt = {call["prompt"]: call for call in CALLS}
    assert runs.calls and all(by_prompt[call["prompt"]] == call for call in runs.calls)
    assert {"note", "answer"} <= runs.calls[0].keys()


@pytest.mark.parametrize(("reward", "name"), [(None, "is_right"), (METRIC, "score"), (is_right, "score")])
def test_the_metric_is_greedy_on_new_rows_and_lists_its_failures(runs, reward, name):
    assert fairlead.evaluate(runs.birds, prompts=NEW * 4, reward=reward)["birds"][name]["mean"] == 0.5
    failures = read_lines(runs.birds / "evaluation" / "failures.jsonl")
    assert {(row["response"], row["answer"], row["score"]) for row in failures} == {("Wren", "Crow", 0)}


def test_the_metric_decides_a_comparison(runs):
    comparison = fairlead.compare(runs.birds, NEW)
    assert comparison.decided_by == "is_right" and comparison.scores == ((0, 1, 0, 1),) * 2


def test_a_temperature_or_another_reward_samples(runs):
    for options in ({"temperature": 1.0}, {"reward": "rule:length"}):
        fairlead.evaluate(runs.birds, prompts=ROWS, **options)
        assert {row["response"] for row in read_lines(runs.birds / "evaluation" / "responses.jsonl")} == {
            "Wren",
            "Crow",
        }
    assert not (runs.birds / "evaluation" / "failures.jsonl").exists()


def test_a_metric_that_lacks_its_column_is_left_out_unless_it_was_asked_for(runs, asked, capsys):
    rows = [{"Ask": "Who?", "Story": "A nest."}]
    with pytest.raises(ConfigError, match="needs the column 'answer'"):
        fairlead.evaluate(runs.birds, prompts=rows, reward=METRIC)
    assert not asked
    assert "is_right" not in fairlead.evaluate(runs.birds, prompts=rows)["birds"]
    assert "the run's metric is_right is left out" in capsys.readouterr().err


def test_responses_to_which_the_metric_does_not_apply_are_left_out(runs):
    def only_crows(response, answer):
        return response == answer if answer == "Crow" else NotImplemented

    result = fairlead.evaluate(runs.birds, {"train.metric": only_crows}, prompts=NEW)["birds"]["only_crows"]
    assert (result["mean"], result["n"]) == (0, 2)


@pytest.mark.slow
def test_a_merged_model_is_asked_like_its_run_but_imports_only_what_is_passed(runs, asked, tmp_path):
    fairlead.merge(runs.birds, out=tmp_path / "merged")
    assert "is_right" not in fairlead.evaluate("merged", prompts=NEW)["merged"] and not CALLS
    assert fairlead.evaluate("merged", prompts=NEW * 4, reward=METRIC)["merged"]["score"]["mean"] == 0.5
    assert set(asked) == set(EXPECTED)


def test_the_command_takes_a_metric_for_any_model_and_prints_its_failures(runs, tmp_path):
    shutil.copytree(runs.folder / "base", "lr=1")
    write_jsonl_rows(tmp_path / "new.jsonl", [{"prompt": row["Ask"], "response": row["Reply"]} for row in NEW])
    result = CliRunner().invoke(app, ["evaluate", "lr=1", f"train.metric={METRIC}", "--prompts", "new.jsonl"])
    assert "sampled greedily" in result.stderr and "2 of 4 responses of lr=1 fall short on is_right" in result.stderr
    assert "'Which bird is 10?' -> 'Wren', expected 'Crow'" in result.stderr


def test_pairs_and_demonstrations_can_be_tables_or_iterators(runs):
    pairs = pd.DataFrame([{"prompt": "Who?", "chosen": "Wren", "rejected": "Crow"}])
    options = {"prompts": pd.Series(["Who?", "Why?"]), "demonstrations": iter(NEW), "pairs": pairs}
    metrics = fairlead.evaluate(runs.birds, reference="beginning", **options)["birds"]
    assert [metrics[name]["n"] for name in ("length", "perplexity", "rewards/accuracies")] == [2, 4, 1]


@pytest.mark.slow
def test_saved_responses_are_not_reused_for_another_system_prompt(runs, asked):
    for system in ("Sing.", "Hum.", "Hum."):
        fairlead.compare([runs.birds, runs.other], NEW[:1], {"data.system_prompt": system})
    assert ["Hum." in text for text in asked] == [False, False, True, True]


@pytest.mark.slow
def test_another_judge_at_the_same_url_is_asked_again(runs, tmp_path):
    save_scripted_model(tmp_path / "crow", {START: {"Crow": 1}})
    with serve_mock_judge(lambda text: "A" if extract_responses(text)[0] == favourite else "B") as (url, _):
        for favourite, expected in (("Wren", 1), ("Crow", 0)):  # noqa: B007
            options = {"prompts": NEW[:1], "judge": url, "temperature": 0}
            assert fairlead.compare([runs.birds, "crow"], **options).wins[0, 1].mean == expected
            assert (
                fairlead.evaluate(runs.birds, reference="crow", **options)["birds"]["judge_win_rate"]["mean"]
                == expected
            )


def save_long_model(folder):
    phrases = [f"s{n}" for n in range(30)]
    save_scripted_model(folder / "base", write_chain(phrases, {"Done.": 1}))
    return "".join([*phrases, "Done."])


@pytest.mark.sample("sft")
@pytest.mark.parametrize("algorithm", ["grpo", "sft"])
def test_the_length_limit_is_that_of_the_run(tmp_path, monkeypatch, capsys, algorithm):
    monkeypatch.setattr("fairlead.evaluation.alike.MAX_NEW_TOKENS", 8)
    response = save_long_model(tmp_path)
    online = {"grpo.reward": "rule:length", "grpo.max_new_tokens": 40, "grpo.rollout_size": 2, "grpo.num_samples": 2}
    settings = online if algorithm == "grpo" else {"data.eval_fraction": 0.4}
    run = train(tmp_path, "long", algorithm, [{"prompt": row["Ask"], "response": response} for row in ROWS], **settings)

    rows = [{"prompt": "Who?"}]
    assert fairlead.generate(run, rows)[0]["response"] == response
    assert fairlead.compare(run, rows).answers == ((response,),) * 2
    assert fairlead.evaluate(run, prompts=rows)["long"]["finished"]["mean"] == 1
    assert "did not end" not in capsys.readouterr().err

    assert fairlead.evaluate(run, prompts=rows, max_new_tokens=5)["long"]["length"]["mean"] == 5
    fairlead.evaluate(tmp_path / "base", prompts=rows)
    assert capsys.readouterr().err.count("responses of base did not end within 8 new tokens") == 1


@pytest.mark.slow
def test_a_limit_that_grew_in_training_applies_to_the_run_and_its_best_model(runs, tmp_path):
    run = shutil.copytree(runs.other, tmp_path / "grown")
    shutil.copytree(runs.other, run / "best")
    (run / "summary.json").write_text(json.dumps({"raised_limit": 700}))
    fairlead.evaluate([run / "best"], prompts=NEW[:1], settings={"data.columns": {"prompt": "Ask"}})
    assert json.loads((run / "best/evaluation/metrics.json").read_bytes())["sampling"]["max_new_tokens"] == 700
    assert open_model(run).prompting.max_new_tokens == 700


@pytest.mark.slow
def test_the_best_model_of_a_run_is_asked_like_the_run(runs, asked, tmp_path):
    run = shutil.copytree(runs.birds, tmp_path / "birds")
    best = shutil.copytree(runs.birds, run / "best")
    assert fairlead.evaluate(best, prompts=NEW, reference="beginning")["best"]["is_right"]["mean"] == 0.5
    assert asked == EXPECTED * 2


@pytest.mark.slow
def test_the_tools_of_a_run_are_used_unless_they_are_turned_off(runs, asked):
    online = {"grpo.reward": "rule:length", "grpo.rollout_size": 2, "grpo.num_samples": 2, "data.max_length": 1024}
    run = train(
        runs.folder,
        "tools",
        "grpo",
        [{"prompt": "A?"}, {"prompt": "B?"}],
        **online,
        **{"grpo.tools": [f"{__name__}:look_up"]},
    )
    seen = []

    def watch(prompts, outputs):
        seen.extend("Look a bird up" in prompt for prompt in prompts)
        return [0.0] * len(outputs)

    for settings, expected in (({}, True), ({"tools": []}, False)):
        rows = [{"prompt": "Who?"}]
        seen.clear()
        fairlead.evaluate(run, settings, prompts=rows, reward=watch, reference="beginning")
        fairlead.compare(run, rows, settings, reward=watch)
        assert seen == [expected] * 4
        assert ("Look a bird up" in json.dumps(fairlead.generate(run, rows, settings))) == expected


@pytest.mark.slow
def test_the_start_gets_the_template_of_the_run_and_rows_get_its_format_if_they_have_it(runs, asked):
    rows = [{"task": {"text": f"Bird {n}?"}, "Good": "Wren", "Bad": "Crow"} for n in range(2)]
    columns = {"prompt": "task.text", "chosen": "Good", "rejected": "Bad"}
    settings = {"data.columns": columns, "data.template": "hh", "data.format": "preference"}
    run = train(runs.folder, "named", "dpo", rows, **settings)
    for new in (rows[:1], [{"task": {"text": "Bird 0?"}}], [{"prompt": "Bird 0?"}]):
        fairlead.evaluate(run, prompts=new, reference="beginning")
    assert [text.strip() for text in asked] == ["Human: Bird 0?\n\nAssistant:"] * 6
