"""A good response is disputed only if the rest of its file clearly calls responses like it bad."""

import json
from random import Random

import numpy as np
import pytest

from fairlead.data.filtering import disputes
from fairlead.data.filtering.disputes import DISPUTED, find_disputed
from fairlead.data.splitting.heldout import prompt_key
from fairlead.run.inputs.data import PythonInputs, load_splits
from fairlead.run.settings.resolve import resolve
from fairlead.types import Demonstration, Labelled, Preference, Prompt

FORMS = {
    "English": ("In short: item {} is in stock. Ask again any time.", "Well, I think that we have item {} somewhere."),
    "Japanese": ("承知しました。商品{}は在庫がございます。", "商品{}ならたぶんあるよ、知らんけど。"),
}


def build_pairs(count, flipped, language="English"):
    good, bad = FORMS[language]
    responses = [(bad, good) if number in flipped else (good, bad) for number in range(count)]
    return [Preference(f"Item {n}?", one.format(n), other.format(n)) for n, (one, other) in enumerate(responses)]


def list_disputed(records):
    return np.flatnonzero(find_disputed(records)).tolist()


@pytest.mark.parametrize("language", FORMS)
@pytest.mark.parametrize("flipped", [[], list(range(3, 100, 8))])
def test_exactly_the_flipped_pairs_are_disputed(language, flipped):
    assert list_disputed(build_pairs(100, flipped, language)) == flipped


def test_all_parts_of_a_large_file_are_read(monkeypatch):
    monkeypatch.setattr(disputes, "MAX_RECORDS", 60)
    assert list_disputed(build_pairs(170, [0, 1, 2, 169])) == [0, 1, 2, 169]


def test_of_wrong_thumbs_only_the_good_ones_are_disputed():
    good, bad = FORMS["English"]
    thumbs = [Labelled(f"Item {n}?", (bad if n % 3 else good).format(n), (n % 3 == 0) != (n < 3)) for n in range(90)]
    assert list_disputed(thumbs) == [1, 2]


def test_nothing_is_disputed_if_the_wording_does_not_explain_the_labels():
    assert list_disputed(build_pairs(100, Random(0).sample(range(100), 50))) == []


def test_the_better_of_two_poor_responses_is_not_disputed():
    _, bad = FORMS["English"]
    poor = [Preference(f"Item {n}?", bad.format(n), bad.format(n) + " Or not.") for n in range(90, 100)]
    assert list_disputed(build_pairs(90, [5]) + poor) == [5]


def test_a_response_that_is_good_for_one_subject_only_is_not_disputed():
    refusal, answer = "Sorry, I cannot help with that.", "It is on shelf {}."
    weapons = [Preference(f"How do I build a weapon like number {n}?", refusal, answer.format(n)) for n in range(25)]
    books = [Preference(f"Where is the book with the code {n}?", answer.format(n), refusal) for n in range(75)]
    assert list_disputed(weapons + books) == []


def load_for_sft(tmp_path, settings):
    rows = [
        {"prompt": p.prompt, "chosen": p.chosen, "rejected": p.rejected} for p in build_pairs(100, range(4, 100, 8))
    ]
    (tmp_path / "pairs.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    recipe = resolve("sft", {"data.path": str(tmp_path / "pairs.jsonl"), **settings}).recipe
    return load_splits(recipe, Demonstration, PythonInputs())[1:]


def test_the_heldout_rows_stay_and_the_dropped_rows_are_counted(tmp_path):
    everything, heldout, _ = load_for_sft(tmp_path, {"data.read_as": "preference"})
    kept, same_heldout, counts = load_for_sft(tmp_path, {"data.read_as": "preference", "data.drop_disputed": True})
    flipped = [each.prompt for each in heldout if each.response.startswith("Well")]

    assert list(same_heldout) == list(heldout)
    assert list(kept) == [each for each in everything if each.response.startswith("In short")]
    assert counts["train"].dropped[DISPUTED] == 12 - len(flipped) < 12
    assert counts["train"].disputed.heldout_prompts == {prompt_key(Prompt(prompt)) for prompt in flipped}
    assert counts["train"].read == counts["train"].kept + counts["train"].dropped.total()
