"""The functions of `import fairlead` work together, and take the arguments of their commands."""

import inspect
import re
import runpy
from pathlib import Path

import pandas
import pytest
import torch
import typer.main

import fairlead
from fairlead.apps.cli import app
from fairlead.errors import ConfigError, DataError
from tests.end_to_end.rows import PAIRS, PROMPTS, brevity, build_run_settings, write_jsonl_rows
from tests.tiny import build_tiny_base, build_tiny_tokenizer

ROOT = Path(__file__).parents[1]
QUESTIONS = ["why does the lamp stop?", "why does the fan stop?"]


@pytest.fixture(scope="module")
def runs(tmp_path_factory):
    """Return an SFT adapter run, and a reward run that starts from its `RunResult`."""
    folder = tmp_path_factory.mktemp("runs")
    build_tiny_base().model.save_pretrained(folder / "base")
    build_tiny_tokenizer().save_pretrained(folder / "base")
    lora = {"model.adapter": {"rank": 2}, "optim.learning_rate": 0.02}
    sft = fairlead.train(
        {"algorithm": "sft"}, build_run_settings("sft", folder, **lora), model=folder / "base", data=PAIRS
    )
    return sft, fairlead.train({"algorithm": "reward"}, build_run_settings("reward", folder), model=sft, data=PAIRS)


@torch.no_grad()
def test_load_and_merge_give_the_trained_model(runs, tmp_path):
    fairlead.merge(runs[0], tmp_path / "merged")
    for source in (runs[0], tmp_path / "merged"):
        model, loaded_tokenizer = fairlead.load(source)
        inputs = loaded_tokenizer(QUESTIONS[0], return_tensors="pt")
        torch.testing.assert_close(model(**inputs).logits, runs[0].model.eval()(**inputs).logits, atol=1e-5, rtol=1e-4)


def test_generate_agrees_with_transformers_on_the_loaded_model(runs):
    model, loaded_tokenizer = fairlead.load(runs[0])
    (row,) = fairlead.generate(runs[0], QUESTIONS[:1], top_k=1, max_new_tokens=6)
    turns = [{"role": "user", "content": QUESTIONS[0]}]
    inputs = loaded_tokenizer.apply_chat_template(
        turns, add_generation_prompt=True, return_tensors="pt", return_dict=True
    )
    output = model.generate(**inputs, do_sample=False, max_new_tokens=6)[0, inputs["input_ids"].shape[1] :]
    assert row["response"].strip() == loaded_tokenizer.decode(output, skip_special_tokens=True).strip() != ""


@pytest.mark.slow
def test_generate_takes_texts_conversations_rows_tables_and_files(runs, tmp_path):
    def respond(prompts, **options):
        return [row["response"] for row in fairlead.generate(runs[0], prompts, max_new_tokens=6, **options)]

    expected = respond(QUESTIONS, num_samples=2)
    assert len(set(expected)) == 4
    table = pandas.DataFrame({"question": QUESTIONS})
    table.to_csv(tmp_path / "prompts.csv", index=False)
    conversations = [[{"role": "user", "content": question}] for question in QUESTIONS]
    for prompts in (conversations, table.to_dict("records"), table, tmp_path / "prompts.csv"):
        assert respond(prompts, num_samples=2) == expected
    respond(QUESTIONS, num_samples=2, out=tmp_path / "out.jsonl")
    assert list(pandas.read_json(tmp_path / "out.jsonl", lines=True, dtype=False)["response"]) == expected


def test_a_single_text_or_conversation_is_not_mistaken_for_a_list(runs):
    with pytest.raises(DataError, match="is not a file\nhint: pass texts in a list"):
        fairlead.generate(runs[0], QUESTIONS[0])
    with pytest.raises(DataError, match="prompts is a single conversation"):
        fairlead.generate(runs[0], [{"role": "system", "content": "Be brief."}, {"role": "user", "content": "Hi"}])
    with pytest.raises(ConfigError, match=r"pass the rows to fairlead\.score"):
        fairlead.generate(runs[0], QUESTIONS, best_of=2, reward=brevity)


def test_score_takes_a_reward_run_or_a_function_and_agrees_with_best_of(runs):
    sft, reward = runs
    rows = fairlead.generate(sft, QUESTIONS[:1], num_samples=4, max_new_tokens=6)
    assert [row["score"] for row in fairlead.score(brevity, rows)] == brevity([row["response"] for row in rows])
    best = max(fairlead.score(reward, rows), key=lambda row: row["score"])
    (chosen,) = fairlead.generate(sft, QUESTIONS[:1], best_of=4, reward=reward, max_new_tokens=6)
    assert (chosen["response"], chosen["score"]) == (best["response"], pytest.approx(best["score"], abs=1e-5))
    pairs = fairlead.score(reward, PAIRS, {"data.limit": 2})
    assert [list(row) for row in pairs] == [[*PAIRS[0], "chosen_score", "rejected_score"]] * 2
    with pytest.raises(ConfigError, match=r"can only score the rows that fairlead\.generate returns"):
        fairlead.score(brevity, PAIRS)


@pytest.mark.slow
def test_a_result_serves_as_a_path_in_arguments_lists_and_settings(runs, tmp_path):
    sft, reward = runs
    overrides = build_run_settings("grpo", tmp_path, **{"train.steps": 1, "model.path": sft})
    fairlead.train({"algorithm": "grpo"}, overrides, data=PROMPTS, reward=[reward, brevity])
    assert list(fairlead.evaluate(sft, prompts=PROMPTS, reward=reward, max_new_tokens=4)) == ["sft"]
    fairlead.compare([sft, tmp_path / "grpo"], PROMPTS, reward=reward, max_new_tokens=4, out=tmp_path / "compared")
    assert (tmp_path / "compared" / "comparison.html").is_file()
    assert "grpo" in fairlead.build_report([sft, tmp_path / "grpo"], tmp_path / "report.html").read_text("utf-8")


def test_export_is_both_the_function_and_the_package():
    import fairlead.inference.export.run
    from fairlead.inference.export import export

    assert fairlead.inference.export.run.export is export
    assert inspect.signature(fairlead.export) == inspect.signature(export)
    with pytest.raises(ConfigError, match="onnx"):
        fairlead.export("runs/dpo", "onnx")


@pytest.mark.parametrize("name", ["generate", "score", "label", "evaluate", "compare", "merge", "export"])
def test_each_option_of_a_command_is_an_argument_of_its_function(name):
    options = [param.opts[0] for param in typer.main.get_command(app).commands[name].params]
    expected = {option[2:].replace("-", "_") for option in options if option.startswith("--")}
    expected -= {"json", "vote"}  # These need a terminal.
    assert expected and expected <= inspect.signature(getattr(fairlead, name)).parameters.keys()


def test_every_function_is_typed_and_in_the_reference():
    page = runpy.run_path(str(ROOT / "scripts" / "reference.py"))["python_api"]()
    names = set(fairlead.__all__) - {"__version__"}
    assert set(re.findall(r"^## `fairlead\.(\w+)`", page, re.MULTILINE)) == names
    for name in filter(str.islower, names):
        signature = inspect.signature(getattr(fairlead, name))
        annotations = [signature.return_annotation, *(param.annotation for param in signature.parameters.values())]
        assert inspect.Signature.empty not in annotations, name


@pytest.mark.slow
def test_the_scripts_of_the_guide_run(tmp_path, monkeypatch, caplog):
    caplog.set_level("INFO", logger="fairlead")  # This restores the level, which the last script changes.
    monkeypatch.chdir(tmp_path)
    build_tiny_base(context_length=1024).model.save_pretrained("base")
    build_tiny_tokenizer().save_pretrained("base")
    write_jsonl_rows(tmp_path / "pairs.jsonl", PAIRS)
    page, names = (ROOT / "docs" / "guides" / "python.md").read_text("utf-8"), {}
    for script in re.findall(r"```python\n(.*?)```", page, re.DOTALL):
        if "from trl" not in script:
            exec(script.replace("HuggingFaceTB/SmolLM2-135M-Instruct", "base"), names)
    assert [hasattr(names[run].model, "peft_config") for run in ("sft", "dpo", "grpo")] == [True, True, False]
    assert names["best"]["score"] == max(-len(row["response"]) / 100 for row in names["samples"])
    assert (tmp_path / "aligned" / "model.safetensors").is_file()
