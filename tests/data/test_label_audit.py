"""The meaning of a label or verdict column is decided from all its values, and is never guessed."""

import itertools
import json

import pytest

from fairlead.data.filtering.filters import detect_record_type
from fairlead.data.reading.answers import read_responses
from fairlead.data.reading.comparisons import read_items
from fairlead.data.reading.records import load_records, summarise_counts
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Preference


def make_choices(values, column="label", marks="12", **extra_columns):
    """Return rows whose responses are the words `first` and `second`."""
    responses = {f"response_{marks[0]}": "first", f"response_{marks[1]}": "second"}
    return [
        {"prompt": f"q{i}", **responses, column: value, **{name: extra[i] for name, extra in extra_columns.items()}}
        for i, value in enumerate(values)
    ]


def make_feedback(values, column="label"):
    return [{"prompt": f"q{i}", "response": str(value), column: value} for i, value in enumerate(values)]


def list_winners(rows, **options):
    return [pair.chosen for pair in load_records(rows, Preference, **options)[0]]


def list_learned(rows, **options):
    return [record.response for record in load_records(rows, Demonstration, **options)[0]]


def save(path, rows):
    path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(path)


def test_the_mapping_is_stated_in_one_line():
    _, counts = load_records(make_choices(["A>B", "B>A", "A>>B", "A=B"], marks="ab"), Preference)
    assert summarise_counts(counts, Preference) == (
        "4 rows read as choice (a prompt, two responses and a verdict): 3 pairs; "
        "label: a=b -> tie (1), a>>b|a>b -> response_a (2), b>a -> response_b (1); dropped 1: tie"
    )
    _, counts = load_records(make_choices([1], "score_1", score_2=[3]), Preference)
    assert counts.meanings == ["score_1, score_2: the higher score wins"]
    _, counts = load_records(make_feedback(["Super", "no"]), Labelled, labels={"super": "good"})
    assert counts.meanings == ["label: no -> bad (1), super -> good (1)"]


@pytest.mark.parametrize("kind", [Demonstration, Labelled, Preference])
def test_unknown_labels_are_counted_and_named_in_any_order(kind):
    for values in set(itertools.permutations(["good", "meh", "meh", "#REF!"])):
        rows = [row | {"prompt": "q"} for row in make_feedback(values)]
        with pytest.raises(DataError, match=r"neither good nor bad in 3 of 4 rows: 'meh' x 2, '#ref!' x 1\nhint: set"):
            load_records(rows, kind)


def test_data_labels_maps_unknown_values_and_overrides_known_ones():
    rows = make_feedback(["good", "meh", "Super", "unsure"])
    assert list_learned(rows, labels={"meh": "bad", "super": "good", "unsure": "skip"}) == ["good", "Super"]
    assert list_learned(make_feedback(["yes", "no"]), labels={"yes": "bad", "no": "good"}) == ["no"]
    swapped = [row | {"prompt": "q"} for row in make_feedback(["good", "bad"])]
    assert list_winners(swapped, labels={"good": "bad", "bad": "good"}) == ["bad"]


@pytest.mark.parametrize("missing", [None, "", "n/a", float("nan")])
def test_a_response_without_a_label_is_not_learned_if_others_have_one(missing):
    for values in itertools.permutations([missing, "good", "downvote"]):
        assert list_learned(make_feedback(values)) == ["good"]


@pytest.mark.parametrize(
    "make_row",
    [
        lambda text: {"question": "q", "answer": text},
        lambda text: {"input": "q", "output": text},
        lambda text: {"conversation": [{"from": "human", "value": "q"}, {"from": "gpt", "value": text}]},
        lambda text: {"instruction": "q", "instances": [{"input": "", "output": text}]},
        lambda text: {"text": f"Human: q\n\nAssistant: {text}"},
    ],
)
def test_a_bad_response_is_not_learned_in_any_format(make_row):
    rows = [make_row("bad") | {"label": "bad"}, make_row("good") | {"label": "good"}, make_row("unlabelled")]
    assert list_learned(rows) == ["good"]


@pytest.mark.parametrize(
    ("rows", "labels", "problem"),
    [
        (make_choices([1, 2, 0]), {}, "0 could mean response_1 or a tie"),  # Auto-J counts from 0; PandaLM from 1.
        (make_choices([1, 0]), {}, "0 could mean response_1 or a tie"),
        (make_choices([1, 2, 0]), {0: "first"}, "data.labels maps only some of them"),
        (make_choices([1, 2], marks="01"), {2: "second"}, "data.labels maps only some of them"),
        (make_choices([1, 2], "overall_preference"), {}, "none is negative"),
        (make_choices([3] * 10, "preference_strength"), {}, "none is negative"),
        (make_feedback([1, 5]), {5: "good"}, "they form a scale"),
        (make_feedback([1, 2]), {2: "skip"}, "they form a scale"),
        (make_feedback([-1, 0, 1]), {-1: "bad"}, "they form a scale"),
    ],
)
def test_numbers_that_allow_two_readings_are_refused(rows, labels, problem):
    with pytest.raises(DataError, match=f"are ambiguous: {problem}"):
        load_records(rows, Demonstration, labels=labels)


@pytest.mark.parametrize(
    ("rows", "labels", "winners"),
    [
        (make_choices([1, 2]), {}, ["first", "second"]),
        (make_choices([0, 1], marks="01"), {}, ["first", "second"]),
        (make_choices([1, 2, 0]), {0: "tie"}, ["first", "second"]),
        (make_choices([1, 2, 0]), {0: "first", 1: "second", 2: "tie"}, ["second", "first"]),
        (make_choices([-1, 0, 1], "overall_preference", "ab"), {}, ["first", "second"]),
        (make_choices([1, 2], "overall_preference"), {1: "first", 2: "second"}, ["first", "second"]),
        (make_choices(["B", "A"], "overall_preference", "ab"), {}, ["second", "first"]),
        (make_choices(["B", "A"], marks="ab", preference_strength=[2, 3]), {}, ["second", "first"]),
    ],
)
def test_numbers_with_one_reading_are_read(rows, labels, winners):
    assert list_winners(rows, labels=labels) == winners


def test_a_limit_does_not_hide_the_values_that_make_numbers_ambiguous():
    with pytest.raises(DataError, match="0 could mean response_1 or a tie"):
        list_winners(make_choices([1, 1, 0]), limit=1)
    records, counts = load_records([*make_choices([2, 1]), {"oops": 1}], Preference, limit=1)
    assert (len(records), counts.read, counts.meanings) == (1, 1, ["label: 2 -> response_2 (1)"])


@pytest.mark.parametrize(
    ("rows", "column"),
    [
        (make_feedback(["yes", "no"], "feedback"), "feedback"),
        (make_feedback([5, 1], "Stars"), "Stars"),
        (make_feedback([-1], "user_rating"), "user_rating"),
        (make_feedback(["approved", "rejected"], "status"), "status"),
        (make_feedback(["downvote", "a long comment about this response " * 2], "feedback"), "feedback"),
        ([{"prompt": "q", "chosen": "c", "rejected": "r", "winner": "rejected"}], "winner"),
        ([{"prompt": "q", "responses": ["x", "y"], "best": 1}], "best"),
        (make_choices(["A", "B"], marks="ab", safer=["B", "B"]), "safer"),
        (make_choices([2], "preference_strength", "ab", chosen=["A"]), "chosen"),
    ],
)
def test_an_unused_column_that_looks_like_a_verdict_stops_the_run_until_it_is_ignored(rows, column):
    for ordered in (rows, rows[::-1]):
        with pytest.raises(DataError, match=rf"(?si)column {column} looks like a verdict.*ignore_columns=\[{column}\]"):
            list_learned(ordered)
    assert len(list_learned(rows, ignore_columns=[column])) == len(rows)


@pytest.mark.parametrize(
    "rows",
    [
        make_feedback(["yes", "yes"], "feedback"),
        make_feedback(["math", "code"], "category"),
        make_feedback([True, False], "is_synthetic"),
        make_choices(["A", "B"], marks="ab", winner=["model_a", "model_b"], model_a=["b", "a"]),
    ],
)
def test_other_columns_do_not_stop_the_run(rows):
    assert len(list_learned(rows)) == 2


def test_the_hint_names_the_column_that_contains_verdicts():
    rows = make_choices(["B"], "chosen", "ab")
    for kind in (Preference, Demonstration):
        with pytest.raises(DataError, match=r"data\.columns='\{choice: chosen\}'"):
            load_records(rows, kind)
    assert list_winners(rows, columns={"choice": "chosen"}) == ["second"]


def test_an_ignored_column_can_be_replaced_by_another():
    rows = [row | {"label": "topic"} for row in make_feedback(["yes", "no"], "feedback")]
    assert list_learned(rows, columns={"label": "feedback"}, ignore_columns=["label"]) == ["yes"]


def test_prodigy_decisions_are_labels_and_never_responses():
    rows = make_feedback(["accept", "reject", "ignore"], "answer")
    assert load_records(rows, Labelled)[0] == [Labelled("q0", "accept", True), Labelled("q1", "reject", False)]
    assert len(list_learned(rows, ignore_columns=["answer"])) == 3
    rows = [{"prompt": "Is it ok?", "answer": "accept"}]
    with pytest.raises(DataError, match="contains an annotator's decisions"):
        list_learned(rows)
    assert list_learned(rows, format="prompt-response") == ["accept"]


def test_labelled_responses_are_paired_only_if_their_whole_prompts_are_equal():
    rows = [
        {"ask": "Translate", "input": text, "response": f"{text} {vote}", "vote": vote}
        for vote in ("up", "down")
        for text in ("cat", "dog")
    ]
    records, _ = load_records(rows, Preference, columns={"prompt": "ask", "label": "vote"})
    assert records == [Preference(f"Translate\n\n{text}", f"{text} up", f"{text} down", 1.0) for text in ("cat", "dog")]


def test_each_source_is_audited_separately(tmp_path):
    paths = [save(tmp_path / "a.jsonl", make_feedback([1, 0])), save(tmp_path / "b.jsonl", make_feedback(["x"], "id"))]
    assert list_learned(paths) == ["1", "x"]


def test_scoring_and_inspection_use_the_same_settings(tmp_path):
    path = save(tmp_path / "pairs.jsonl", make_choices([1, 0, 2]))
    with pytest.raises(DataError, match="ambiguous"):
        list(read_responses(path))
    answers = [item[2] for item in read_responses(path, labels={0: "first", 1: "second", 2: "tie"})]
    assert [answers[0].answers[0][1], answers[1].answers[0][1], answers[2]] == ["second", "first", "tie"]

    path = save(tmp_path / "votes.jsonl", make_feedback(["keep", "bin"], "vote"))
    assert detect_record_type(path, columns={"label": "vote"}, labels={"keep": "good", "bin": "bad"}) is Labelled
    assert (
        detect_record_type(save(tmp_path / "votes.jsonl", make_feedback([1, 0])), ignore_columns=["label"])
        is Demonstration
    )


def test_pairs_that_will_be_judged_again_are_not_audited(tmp_path):
    path = save(tmp_path / "pairs.jsonl", [{"prompt": "q", "chosen": "c", "rejected": "r", "winner": "?"}])
    assert list(read_items(path)) == [("q", [{"text": "c"}, {"text": "r"}])]
