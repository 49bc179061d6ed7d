"""Tests for the generated arithmetic dataset. Python's `eval` provides the expected results."""

import re
from pathlib import Path

import pytest
from tests.data.prepare.raw import check_every_row_loads, count_output_rows, read_folder_bytes, read_output

from fairlead.data.prepare import prepare
from fairlead.errors import ConfigError
from fairlead.rollout.rewards.rules import numeric_answer


def ignore_message(text: str) -> None:
    """Discard a progress message."""


@pytest.fixture(scope="module")
def dataset_dir(tmp_path_factory: pytest.TempPathFactory) -> Path:
    out = tmp_path_factory.mktemp("arithmetic") / "out"
    prepare("arithmetic", None, out, solved=200, unsolved=300, heldout=100, say=ignore_message)
    return out


def evaluate_prompt(prompt: str) -> int:
    assert re.fullmatch(r"\d+( [+-] \d+)+ =", prompt)
    return eval(prompt.removesuffix(" ="))


def test_the_splits_have_the_requested_sizes_and_are_disjoint(dataset_dir: Path) -> None:
    assert check_every_row_loads(dataset_dir)
    assert count_output_rows(dataset_dir) == {"heldout_prompts": 100, "heldout_sft": 100, "prompts": 300, "sft": 200}
    prompts = [
        row["prompt"] for name in ("sft", "prompts", "heldout_prompts") for row in read_output(dataset_dir, name)
    ]
    assert len(set(prompts)) == 600
    assert [row["prompt"] for row in read_output(dataset_dir, "heldout_sft")] == prompts[500:]


def test_a_response_has_correct_steps_or_only_the_result(dataset_dir: Path) -> None:
    num_worked = 0
    for row in read_output(dataset_dir, "sft") + read_output(dataset_dir, "heldout_sft"):
        first, *steps, last = row["response"].split("\n")
        assert first == ""
        assert last == f"#### {evaluate_prompt(row['prompt'])}"
        assert len(steps) in (0, 5)
        num_worked += bool(steps)
        terms = row["prompt"].removesuffix(" =").split(" ")
        for number, step in enumerate(steps):
            left, right = step.split(" = ")
            assert left.split(" ")[1:] == terms[2 * number + 1 : 2 * number + 3]
            assert eval(left) == int(right) == eval(" ".join(terms[: 2 * number + 3]))
    assert 85 < num_worked < 155  # 120 of 300 expected, standard deviation 8.5


@pytest.mark.parametrize(("worked", "lines"), [(0.0, 2), (1.0, 7)])
def test_the_worked_option_gives_steps_to_all_responses_or_to_none(tmp_path: Path, worked: float, lines: int) -> None:
    prepare("arithmetic", None, tmp_path / "out", solved=50, unsolved=1, heldout=1, worked=worked, say=ignore_message)
    assert {len(row["response"].split("\n")) for row in read_output(tmp_path / "out", "sft")} == {lines}


def test_the_answer_column_has_the_result_and_numeric_answer_scores_it(dataset_dir: Path) -> None:
    answers = {row["prompt"]: row["answer"] for row in read_output(dataset_dir, "heldout_prompts")}
    assert answers == {prompt: str(evaluate_prompt(prompt)) for prompt in answers}
    for row in read_output(dataset_dir, "heldout_sft"):
        right = answers[row["prompt"]]
        assert numeric_answer(row["response"], right) == 1.0
        assert numeric_answer(row["response"] + "0", right) == float(right == "0")
        assert numeric_answer(row["response"], str(int(right) + 1)) == 0.0


def test_the_terms_and_largest_options_define_the_problems(tmp_path: Path) -> None:
    prepare(
        "arithmetic", None, tmp_path / "out", solved=20, unsolved=10, heldout=2, terms=2, largest=3, say=ignore_message
    )
    prompts = [
        row["prompt"] for name in ("sft", "prompts", "heldout_prompts") for row in read_output(tmp_path / "out", name)
    ]
    assert set(prompts) == {f"{a} {sign} {b} =" for a in range(4) for b in range(4) for sign in "+-"}


def test_requesting_more_problems_than_exist_raises(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="33 problems were requested, but only 32 exist with 2 terms up to 3"):
        prepare(
            "arithmetic",
            None,
            tmp_path / "out",
            solved=21,
            unsolved=10,
            heldout=2,
            terms=2,
            largest=3,
            say=ignore_message,
        )
    assert not (tmp_path / "out").exists()


def test_the_same_seed_gives_the_same_bytes(tmp_path: Path) -> None:
    for name, seed in (("one", 3), ("same", 3), ("other", 4)):
        prepare("arithmetic", None, tmp_path / name, seed=seed, solved=9, unsolved=9, heldout=9, say=ignore_message)
    assert read_folder_bytes(tmp_path / "one") == read_folder_bytes(tmp_path / "same")
    assert read_output(tmp_path / "one", "sft") != read_output(tmp_path / "other", "sft")
