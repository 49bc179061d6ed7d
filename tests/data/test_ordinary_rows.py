"""TRL's data formats, scores and thumbs, unused columns, system prompts and size limits."""

import gzip
import json
import zipfile

import pytest
from tests.data.chat_templates import CHATML, build_byte_level_tokenizer

import fairlead
from fairlead.config.schema import SYSTEM_PROMPT_KEY
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import read_rows
from fairlead.errors import DataError
from fairlead.results.tracking.progress import ProgressLines
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Ranking, Text


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


ASK, BLUE, GREEN = user("Which colour?"), assistant("Blue."), assistant("Green.")
CALL = assistant("", tool_calls=[{"type": "function", "function": {"name": "look", "arguments": {}}}])
STEPS = {"prompt": "Which is larger?", "completions": ["Compare them.", "The first."], "labels": [True, False]}
TRL_ROWS = {
    "language modelling": ({"text": "Tea is hot."}, Text),
    "conversation": ({"messages": [ASK, BLUE]}, Demonstration),
    "prompt": ({"prompt": "Tea is"}, Prompt),
    "conversational prompt": ({"prompt": [ASK]}, Prompt),
    "completion": ({"prompt": "Tea is", "completion": " hot."}, Demonstration),
    "conversational completion": ({"prompt": [ASK], "completion": [BLUE]}, Demonstration),
    "preference": ({"prompt": "Tea is", "chosen": " hot.", "rejected": " dry."}, Preference),
    "implicit preference": ({"chosen": "Tea is hot.", "rejected": "Tea is dry."}, Preference),
    "conversational preference": ({"prompt": [ASK], "chosen": [BLUE], "rejected": [GREEN]}, Preference),
    "implicit conversational preference": ({"chosen": [ASK, BLUE], "rejected": [ASK, GREEN]}, Preference),
    "unpaired": ({"prompt": "Tea is", "completion": " hot.", "label": True}, Labelled),
    "conversational unpaired": ({"prompt": [ASK], "completion": [GREEN], "label": False}, Labelled),
    "tools": (
        {"messages": [ASK, CALL, {"role": "tool", "content": "x"}, BLUE], "tools": '[{"name": "look"}]'},
        Demonstration,
    ),
    "harmony": (
        {"messages": [{"role": "developer", "content": "Hi."}, ASK, assistant("Blue.", thinking="Hm.")]},
        Demonstration,
    ),
    "stepwise prompts": (STEPS, Prompt),
}


@pytest.mark.parametrize(("row", "kind"), TRL_ROWS.values(), ids=TRL_ROWS)
def test_each_of_trls_formats_is_read(row, kind):
    (record,), counts = load_records([row], kind)
    assert type(record) is kind and not counts.warnings


def test_trls_stepwise_format_is_refused_by_name():
    with pytest.raises(DataError, match="no process reward models"):
        load_records([STEPS], Labelled)


@pytest.mark.parametrize(
    "parts",
    [
        ("The kettle is", " hot.", " here."),
        ("", "We found them.", "Nobody did."),
        ("", "Teas", "Tears"),
        ("It is", " hot", " hot and wet"),
        ("Q: Why?", "\nSo.", " No."),
        ("水很", "热。", "冷。"),
    ],
)
def test_two_plain_texts_are_split_after_their_last_shared_word(parts):
    prompt, chosen, rejected = parts
    (pair,), _ = load_records([{"chosen": prompt + chosen, "rejected": prompt + rejected, "id": "a"}], Preference)
    assert pair == Preference(*parts)


def test_a_column_that_may_be_the_prompt_is_not_dropped():
    with pytest.raises(DataError, match=r"data.columns='\{prompt: ask\}'"):
        load_records([{"ask": "Why?", "chosen": "So.", "rejected": "No."}], Preference)


SCRATCH = {"architecture": "llama", "hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 300}


def train(algorithm, folder, rows, **settings):
    fixed = {"model.scratch": SCRATCH, "model.path": None, "model.adapter": None, "run.directory": folder}
    fixed |= {"train.steps": 2, "data.max_length": 96, "train.num_samples": 0, "tracking.console": False}
    return fairlead.train(algorithm, fixed | settings, data=rows)


@pytest.mark.sample("reward")
@pytest.mark.parametrize("algorithm", ["reward", "dpo", "kto"])
def test_pairs_without_a_shared_beginning_are_trained_and_evaluated(tmp_path, algorithm):
    rows = [{"chosen": f"Fine day {number}.", "rejected": f"Awful night {number}."} for number in range(20)]
    run = train(algorithm, tmp_path, rows, **({"kto.loss": "apo_zero"} if algorithm == "kto" else {}))
    counts = json.loads((run.path / "manifest.json").read_text())["data"]
    assert counts["eval"]["kept"] >= 4 and not counts["train"]["dropped"]


LAYOUTS = {
    "plain": lambda response: {"prompt": "Which colour?", "response": response},
    "input": lambda response: {"input": "Which colour?", "output": response},
    "messages": lambda response: {"messages": [ASK, assistant(response)]},
    "sharegpt": lambda response: {
        "conversations": [{"from": "human", "value": "Which colour?"}, {"from": "gpt", "value": response}]
    },
}
SIGNALS = [
    ("score", 5, 1),
    ("Rating", "4,5", "-2"),
    ("reward", 0.2, 0.1),
    ("thumbs", "up", "down"),
    ("rating", "👍", "👎"),
]
SIGNALS += [("label", True, False)]


@pytest.mark.parametrize("layout", LAYOUTS.values(), ids=LAYOUTS)
@pytest.mark.parametrize(("column", "high", "low"), SIGNALS)
def test_scores_and_thumbs_make_pairs(layout, column, high, low):
    rows = [layout("Green.") | {column: low}, layout("Blue.") | {column: high}]
    (pair,), _ = load_records(rows, Preference)
    assert (pair.chosen, pair.rejected) == ("Blue.", "Green.")


SCORED = [
    {"prompt": prompt, "response": response, "score": score}
    for prompt, response, score in (("Tea?", "Gravel.", 1), ("Cup?", "Hat.", 2), ("Tea?", "Assam.", 5))
]


@pytest.mark.parametrize("prompt", ["", " ", None])
@pytest.mark.parametrize("column", ["score", "label"])
def test_a_judged_response_without_a_prompt_is_dropped_from_pairs(prompt, column):
    cells = [(prompt, "Hat.", 1), ("Tea?", "Gravel.", 0), ("Tea?", "Assam.", 1), (prompt, "Cap.", 0)]
    rows = [{"prompt": prompt, "response": response, column: value} for prompt, response, value in cells]
    (pair,), counts = load_records(rows, Preference)
    assert (pair.chosen, pair.rejected) == ("Assam.", "Gravel.")
    assert set(+counts.dropped) == {"empty prompt"}


@pytest.mark.parametrize("column", ["scores", "ranks"])
def test_responses_whose_scores_are_all_missing_are_not_ranked_by_their_order(column):
    rows = [
        {"prompt": "Cup?", "responses": ["Hat.", "Cap."], column: [None, None]},
        {"prompt": "Tea?", "responses": ["Gravel.", "Assam."], column: [1, 2]},
    ]
    assert [pair.prompt for pair in load_records(rows, Preference)[0]] == ["Tea?"]


def test_a_low_score_never_becomes_a_demonstration_silently():
    records, counts = load_records(SCORED, Demonstration, min_score="best")
    assert [record.response for record in records] == ["Hat.", "Assam."]
    assert counts.read == counts.kept + counts.dropped.total() == 3
    assert "scores from 2 to 5" in counts.warnings[0] and "data.min_score" in counts.warnings[0]
    records, counts = load_records(SCORED, Demonstration, min_score=4)
    assert [record.response for record in records] == ["Assam."] and not counts.warnings
    assert "scores from 1 to 5" in load_records(SCORED, Demonstration)[1].warnings[0]


def test_scores_give_rankings_and_with_a_threshold_labels():
    assert load_records(SCORED, Ranking)[0] == [Ranking("Tea?", ("Assam.", "Gravel."), (5.0, 1.0))]
    assert [record.label for record in load_records(SCORED, Labelled, min_score=2)[0]] == [False, True, True]
    with pytest.raises(DataError, match=r"set data.min_score"):
        load_records(SCORED, Labelled)


@pytest.mark.parametrize("kind", [Demonstration, Prompt])
def test_a_column_of_options_is_named_and_metadata_is_not(kind):
    row = {"question": "Which?", "answer": "B", "options": ["1", "2"], "source": "A long book of many old questions"}
    (warning,) = load_records([row], kind)[1].warnings
    assert "does not see the column options." in warning
    assert not load_records([row], kind, ignore_columns=["options"])[1].warnings


def test_kto_balances_its_labels(tmp_path):
    rows = [{"prompt": f"Q{i}?", "completion": "Yes." if i % 10 else "No.", "label": bool(i % 10)} for i in range(20)]
    recipe = (train("kto", tmp_path, rows, **{"data.eval_fraction": 0}).path / "recipe.yaml").read_text()
    assert "  desirable_weight: 0.556\n" in recipe and "  undesirable_weight: 5.0\n" in recipe


@pytest.mark.parametrize("template", ["chat", "hh"])
def test_a_system_prompt_is_rendered_alike_in_training_and_by_the_saved_template(template):
    tokenizer = build_byte_level_tokenizer(CHATML)
    tokenizer.init_kwargs[SYSTEM_PROMPT_KEY] = 'Be "brief".\nAlways.'
    renderer = Renderer(tokenizer, template=template, max_length=256)
    for turns in ([ASK], [{"role": "system", "content": "Own."}, ASK]):
        text = renderer.prompt_text(tuple(turns))
        assert ("Always." in text) == (len(turns) == 1)
        options = {"tokenize": False, "add_generation_prompt": True}
        assert tokenizer.apply_chat_template(turns, chat_template=renderer.chat_template, **options) == text
        (tree,) = renderer.trees([Demonstration(tuple(turns), "Blue.")])[0]
        assert tokenizer.decode(tree.prompt) == text


def test_the_next_stage_inherits_the_system_prompt_and_can_remove_it(tmp_path):
    rows = [{"prompt": f"Q{number}?", "response": "Yes."} for number in range(5)]
    first = train("sft", tmp_path, rows, **{"data.system_prompt": "Be brief."})
    for name, changes in (("kept", {}), ("removed", {"data.system_prompt": ""})):
        start = {"model.scratch": None, "model.path": first.path, "run.name": name}
        tokenizer = fairlead.load(train("sft", tmp_path, rows, **start, **changes)).tokenizer
        assert ("Be brief." in tokenizer.apply_chat_template([ASK], tokenize=False)) == (name == "kept")


@pytest.mark.parametrize(
    ("name", "before"),
    [("a.jsonl", '{"text": "b"}\n{"text": "'), ("a.json", '[\n{"text": "'), ("a.csv", "text\n"), ("a.txt", "")],
)
def test_a_huge_row_is_refused_before_it_is_decompressed_whole(tmp_path, monkeypatch, name, before):
    monkeypatch.setattr("fairlead.data.sources.limits.MAX_ROW_BYTES", 2**20)
    path = tmp_path / f"{name}.gz"
    path.write_bytes(gzip.compress(before.encode()) + gzip.compress(b"a" * 2**23) * 4 + b"damaged")
    with pytest.raises(DataError, match=rf"{name}.gz.*million characters"):
        list(read_rows(path))


def test_a_huge_cell_of_a_workbook_is_refused(tmp_path, monkeypatch):
    for module in ("limits", "tables"):
        monkeypatch.setattr(f"fairlead.data.sources.{module}.MAX_ROW_BYTES", 2**20)
    with zipfile.ZipFile(tmp_path / "a.xlsx", "w", zipfile.ZIP_DEFLATED) as book:
        book.writestr("xl/sharedStrings.xml", b"<t>" + b"a" * 2**24)
    with pytest.raises(DataError, match="million characters"):
        list(read_rows(tmp_path / "a.xlsx"))


def test_a_long_read_shows_the_number_of_rows():
    progress, shown = ProgressLines(interval_seconds=1000), []

    def generate():
        for number in range(20):
            shown.extend(map(str, progress._phases))
            yield {"text": str(number)}

    load_records(generate(), Text, progress=progress)
    assert shown[-1].startswith("reading data  19 rows")


@pytest.mark.parametrize(("num_truncated", "is_warned"), [(0, False), (2, False), (3, True), (4, True)])
def test_pairs_of_two_truncated_responses_are_counted_and_a_majority_is_warned_of(num_truncated, is_warned):
    finished = [[False, False]] * num_truncated + [[True, False]] * (4 - num_truncated)
    rows = [
        {"prompt": f"Why {number}?", "chosen": "It is", "rejected": "That is", "finished": pair}
        for number, pair in enumerate(finished)
    ]
    records, counts = load_records(rows, Preference)
    assert len(records) == 4
    assert counts.notes["both responses are truncated"] == num_truncated
    assert ["max_new_tokens" in warning for warning in counts.warnings] == [True] * is_warned
