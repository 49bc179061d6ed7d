"""A prompt is held out only if no run has trained on it, in any spelling."""

import numpy as np
import pytest
from tests.apps.align.files import LEARNS, prefer_kind, save_model

import fairlead
from fairlead.data.splitting.heldout import problem_key, prompt_key
from fairlead.data.splitting.history import History
from fairlead.data.splitting.variants import identify_prompts
from fairlead.errors import ConfigError
from fairlead.results.tracking import RunDirectory
from fairlead.run.inputs.data import PythonInputs, follow_manifest, load_data
from fairlead.run.settings.resolve import resolve
from fairlead.types import Preference, Prompt

SPELLINGS = ("Question {}?", "question  {}", "QUESTION {}!\n")


def write_pairs(numbers, spellings=SPELLINGS[:1]):
    return [{"prompt": each.format(number)} | prefer_kind(number) for number in numbers for each in spellings]


def split(rows, model="none", manifest=None, **inputs):
    """Return the numbers of the questions on each side."""
    recipe = resolve("dpo", {"model.path": str(model)}).recipe
    sides = load_data(recipe, Preference, follow_manifest(PythonInputs(data=rows, **inputs), manifest or {}))[:2]
    return [{int("".join(filter(str.isdigit, each.prompt))) for each in side} for side in sides]


def remember(folder, trained, heldout=()):
    sides = [identify_prompts(map(SPELLINGS[0].format, side)) for side in (trained, heldout)]
    History().extend(*sides).save(RunDirectory(folder))
    return folder


@pytest.mark.parametrize(
    ("first", "second", "are_variants"),
    [
        ("What is it?", "what is it", True),
        ("Don't stop.", "Don\u2019t\u00a0stop", True),
        ("你好\uff0c世界\uff01", "你好世界", True),
        ("1.5 + 2", "15 + 2", False),
        ("12 - 3", "1 - 23", False),
        ("12 * 3", "12 / 3", False),
        ("Close ([", "Close [(", False),
    ],
)
def test_prompts_are_variants_if_only_their_prose_differs(first, second, are_variants):
    assert (len(set(identify_prompts([first, second]))) == 1) == are_variants


def test_conversations_are_variants_too():
    turns = [[{"role": "system", "content": "Be brief."}, {"role": "user", "content": text}] for text in ("Hi\n", "hi")]
    assert len(set(identify_prompts(prompt_key(Prompt(each)) for each in turns))) == 1


def test_a_task_about_punctuation_keeps_its_prompts_apart():
    codes = [f"Decode {number:08b}".translate(str.maketrans("01", ".-")) for number in range(100)]
    assert len(set(identify_prompts(codes))) == 100


def test_variants_stay_on_one_side_unless_a_stored_run_has_divided_them():
    rows = write_pairs(range(60), SPELLINGS)
    training, heldout = split(rows)
    assert training.isdisjoint(heldout) and len(heldout) == 12

    training, heldout = split(rows, manifest={"algorithm": "dpo"})
    assert training & heldout


@pytest.mark.parametrize("seed", range(5))
def test_a_grown_file_keeps_the_split_of_the_earlier_run(tmp_path, seed):
    numbers = np.random.default_rng(seed).choice(10_000, 260, replace=False).tolist()
    first_training, first_heldout = split(write_pairs(numbers[:200]))

    training, heldout = split(write_pairs(numbers), remember(tmp_path, first_training, first_heldout))

    assert first_training < training and first_heldout < heldout


def test_given_held_out_rows_lose_variants_and_the_prompts_of_an_earlier_run(tmp_path):
    eval_rows = write_pairs(range(15, 50), SPELLINGS[1:2])
    _, heldout = split(write_pairs(range(20)), remember(tmp_path, range(40, 50)), eval_data=eval_rows)
    assert heldout == set(range(20, 40))


def test_the_rows_of_an_agent_have_the_same_guards():
    recipe = resolve("grpo", {"grpo.agent": "agents:solve"}).recipe
    rows = [{"task": each.format(number)} for number in range(60) for each in SPELLINGS]
    sides = load_data(recipe, Prompt, PythonInputs(data=rows))[:2]
    training, heldout = (set(identify_prompts(map(problem_key, side))) for side in sides)
    assert (len(training), len(heldout)) == (48, 12)

    with pytest.raises(ConfigError, match="180 of 180"):
        load_data(recipe, Prompt, PythonInputs(data=rows, eval_data=rows))


def test_a_gain_on_prompts_of_an_earlier_run_is_no_evidence(tmp_path):
    settings = LEARNS | {"run.directory": str(tmp_path)}
    idle = {"optim.learning_rate": 1e-9, "train.steps": 1, "data.eval_fraction": 0}
    first = fairlead.train("sft", settings | idle, model=save_model(tmp_path / "chat"), data=write_pairs(range(100)))

    same = fairlead.train("dpo", settings, model=first, data=write_pairs(range(100))).verdict
    assert (same["after"], same["result"]) == (1, "too little held-out data to tell") and "20" in same["cause"]

    grown = fairlead.train("dpo", settings | {"run.name": "grown"}, model=first, data=write_pairs(range(200))).verdict
    assert grown["result"] == "improved" and grown["change"]["n"] < 40
