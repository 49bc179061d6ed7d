"""Tests that a question and its duplicates always end up in the same split."""

from itertools import combinations
from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.data.stack_exchange.dumps import (
    make_question,
    make_thread,
    prepare_dump,
    read_output,
    write_dump,
    write_duplicate_links,
    write_many_threads,
    write_table,
)


def read_questions_by_split(out: Path) -> dict[str, set[tuple[str, int, str]]]:
    names = {"finetune": "sft", "reward": "preference", "rl": "prompts", "evaluation": "heldout_prompts"}
    return {
        split: {(row["site"], row["question_id"], row["prompt"]) for row in read_output(out, name)}
        for split, name in names.items()
    }


def test_transitive_duplicates_share_a_split(tmp_path: Path) -> None:
    folder = write_many_threads(tmp_path / "site")
    prepare_dump(folder, tmp_path / "before")
    before = {
        id: split for split, questions in read_questions_by_split(tmp_path / "before").items() for _, id, _ in questions
    }
    assert len({before[id] for id in (7, 10, 13, 100, 160)}) > 1
    write_duplicate_links(folder, (160, 9999), (9999, 13), (13, 100), (10, 7), (8888, 7777))
    write_duplicate_links(folder.parent / "other", (7, 13))  # a table without posts
    write_table(
        folder / "PostLinks.xml",
        "postlinks",
        *(
            {"Id": n, "PostId": one, "RelatedPostId": other, "LinkTypeId": kind}
            for n, (one, other, kind) in enumerate(
                [(160, 9999, 3), (9999, 13, 3), (13, 100, 3), (10, 7, 3), (8888, 7777, 3), (22, 7, 1), ("x", 7, 3)]
            )
        ),
    )
    counts = prepare_dump(folder, tmp_path / "after")
    after = {
        id: split for split, questions in read_questions_by_split(tmp_path / "after").items() for _, id, _ in questions
    }
    expected = before | {160: before[13], 100: before[13], 10: before[7]}
    assert after == expected
    assert counts["moved_to_the_split_of_a_duplicate"] == sum(before[id] != expected[id] for id in before)
    assert counts["notes"]["link without posts"] == 1


def test_a_duplicate_of_a_repeated_question_joins_the_split_of_the_original(tmp_path: Path) -> None:
    extra_posts = [*make_thread(500, 1, 2), make_question(600, Title="T1", Body="Q1"), *make_thread(600, 1, 2)[1:]]
    folder = write_dump(tmp_path / "site", *make_thread(1, 0, 5), *extra_posts)
    write_duplicate_links(folder, (500, 600))
    for seed in range(12):
        prepare_dump(folder, tmp_path / str(seed), seed=seed)
        used_splits = [ids for ids in read_questions_by_split(tmp_path / str(seed)).values() if ids]
        assert [{id for _, id, _ in ids} for ids in used_splits] == [{1, 500}]


@pytest.mark.slow
@settings(max_examples=25, deadline=None)
@given(
    titles=st.lists(st.integers(0, 12), min_size=1, max_size=16),
    links=st.lists(st.tuples(st.integers(0, 20), st.integers(0, 20)), max_size=8),
    seed=st.integers(0, 1000),
)
def test_no_prompt_and_no_duplicate_is_in_two_splits(
    titles: list[int], links: list[tuple[int, int]], seed: int
) -> None:
    posts = [
        post | ({"Title": f"T{title}", "Body": "same"} if post["PostTypeId"] == 1 else {})
        for number, title in enumerate(titles)
        for post in make_thread(10 * number, 0, 5)
    ]
    with TemporaryDirectory() as name:
        folder = write_dump(Path(name) / "site", *posts)
        write_duplicate_links(folder, *((10 * one, 10 * other) for one, other in links))
        prepare_dump(folder, Path(name) / "out", seed=seed)
        splits = read_questions_by_split(Path(name) / "out")
    assert sum(map(len, splits.values())) == len(set(titles))
    prompts = [{prompt for _, _, prompt in questions} for questions in splits.values()]
    assert all(not one & other for one, other in combinations(prompts, 2))
    split_of = {prompt: split for split, questions in splits.items() for _, _, prompt in questions}
    for one, other in links:
        if max(one, other) < len(titles):
            assert split_of[f"T{titles[one]}\n\nsame"] == split_of[f"T{titles[other]}\n\nsame"]
