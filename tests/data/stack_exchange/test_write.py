"""Tests for which posts of a dump are kept and which output files they are written to."""

import os
from collections import Counter
from itertools import chain, combinations
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest
from tests.data.stack_exchange.dumps import (
    make_answer,
    make_question,
    make_single_split_options,
    make_thread,
    prepare_dump,
    read_output,
    write_dump,
    write_table,
)

from fairlead.data.prepare.stack_exchange import answer_score
from fairlead.data.prepare.stack_exchange.posts import read_licence


def test_answers_are_joined_to_their_question_in_any_file_order(tmp_path: Path) -> None:
    folder = write_dump(
        tmp_path / "beer.example",
        make_answer(9, 2, 3, ContentLicense="CC BY-SA 4.0", OwnerUserId=5),
        make_answer(4, 2, -2, Body="<pre><code>a\n\nb</code></pre>", CreationDate="2011-04-08T00:00:00.000"),
        make_question(
            2,
            AcceptedAnswerId=9,
            Title=" Is 1 < 2 & é\u0085? ",
            Body='<p>See <a href="http://x.y">this</a></p>\n',
            ContentLicense="CC BY-SA 3.0",
            Tags="<c++><ale>",
            OwnerDisplayName="user7",
        ),
        make_answer(7, 2, 0),
    )
    counts = prepare_dump(folder, tmp_path / "out", **make_single_split_options("reward"))
    question = {
        "prompt": "Is 1 < 2 & é\u0085?\n\nSee [this](http://x.y)",
        "site": "beer.example",
        "question_id": 2,
        "question_author": "user7",
        "question_licence": "CC BY-SA 3.0",
        "tags": ["c++", "ale"],
    }
    best = {
        "chosen": "A9",
        "chosen_score": 3,
        "chosen_id": 9,
        "chosen_author": "user 5",
        "chosen_licence": "CC BY-SA 4.0",
    }
    middle = {"score": 0, "id": 7, "author": None, "licence": None}
    worst = {
        "rejected": "```\na\n\nb\n```",
        "rejected_score": -1,
        "rejected_id": 4,
        "rejected_author": None,
        "rejected_licence": "CC BY-SA 3.0 (by date)",
    }
    assert read_output(tmp_path / "out", "preference") == [
        question | {"chosen": "A7"} | {f"chosen_{name}": value for name, value in middle.items()} | worst,
        question | best | worst,
        question | best | {"rejected": "A7"} | {f"rejected_{name}": value for name, value in middle.items()},
    ]
    assert counts == {
        "read": 4,
        "kept": 4,
        "dropped": {},
        "notes": {"author unknown": 2, "licence by date": 1},
        "splits": {"reward": 1},
        "pairs": {"read": 3, "kept": 3, "dropped": {}, "notes": {}},
        "scores": {"-1": 1, "0": 1, "3": 1},
        "equal_rows_merged": {},
        "moved_to_the_split_of_a_duplicate": 0,
    }


@pytest.mark.parametrize(
    ("post", "licence"),
    [
        ({"CreationDate": "2011-04-07T23:59:59.999"}, "CC BY-SA 2.5 (by date)"),
        ({"CreationDate": "2011-04-08T00:00:00.000"}, "CC BY-SA 3.0 (by date)"),
        ({"CreationDate": "2018-05-01T23:59:59.999"}, "CC BY-SA 3.0 (by date)"),
        ({"CreationDate": "2018-05-02T00:00:00.000"}, "CC BY-SA 4.0 (by date)"),
        ({"CreationDate": "2018-05-02T00:00:00.000", "ContentLicense": "CC BY-SA 3.0"}, "CC BY-SA 3.0"),
        ({"CreationDate": "yesterday"}, None),
        ({}, None),
    ],
)
def test_a_missing_licence_is_inferred_from_the_date(
    tmp_path: Path, post: dict[str, object], licence: str | None
) -> None:
    # The dates come from https://meta.stackexchange.com/questions/347758
    write_dump(tmp_path / "site", make_question(1, **post), *make_thread(1, 0, 1)[1:])
    prepare_dump(tmp_path / "site", tmp_path / "out", **make_single_split_options("rl"))
    assert [row["question_licence"] for row in read_output(tmp_path / "out", "prompts")] == [licence]


@pytest.mark.parametrize(
    ("tags", "expected"), [("<a-b><c#>", ["a-b", "c#"]), ("|a-b|c#|", ["a-b", "c#"]), ("", []), (None, [])]
)
def test_tags_are_read_in_the_old_form_and_the_new(tmp_path: Path, tags: str | None, expected: list[str]) -> None:
    attributes = {} if tags is None else {"Tags": tags}
    write_dump(tmp_path / "site", make_question(1, **attributes), *make_thread(1, 0, 1)[1:])
    prepare_dump(tmp_path / "site", tmp_path / "out", **make_single_split_options("rl"))
    assert [row["tags"] for row in read_output(tmp_path / "out", "prompts")] == [expected]


MESSY_POSTS = [
    make_question(1), make_answer(2, 1), make_answer(3, 1),
    make_answer(4, 1, Body=" "), make_answer(5, 1, Body="<p></p>"),
    make_question(10), make_answer(11, 10),
    make_question(20), make_answer(21, 20), make_answer(22, 20, Body=""),
    make_question(30, Body=""), make_answer(31, 30), make_answer(32, 30),
    make_question(40, Title=" "), make_answer(41, 40), make_answer(42, 40),
    make_question(50, Title="T1", Body="Q1"), make_answer(51, 50), make_answer(52, 50), make_answer(53, 50),
    make_question(60),
    make_answer(70, 99), make_answer(71, 99),
    make_answer(2, 1),
    {"Id": 80, "PostTypeId": 5, "Score": 0, "Body": ""}, {"Id": 81, "PostTypeId": 7},
    {"Id": 82},
    make_answer(90, 1) | {"Score": "many"}, {"Id": 91, "PostTypeId": 2, "Score": 1, "Body": "x"},
    make_question(100, AcceptedAnswerId=2), make_answer(101, 100, Body="same"), make_answer(102, 100, 1, Body="same"),
]  # fmt: skip


def test_every_post_is_kept_or_counted(tmp_path: Path) -> None:
    counts = prepare_dump(
        write_dump(tmp_path / "site", *MESSY_POSTS), tmp_path / "out", **make_single_split_options("finetune")
    )
    sft = read_output(tmp_path / "out", "sft")
    assert sorted((row["question_id"], row["answer_id"]) for row in sft) == [(1, 2), (1, 3), (100, 101)]
    assert counts == {
        "read": 32,
        "kept": 6,
        "dropped": {
            "answer of a dropped question": 1 + 1 + 2 + 2 + 3,
            "answer without body": 2 + 1,
            "answer without its question": 2,
            "duplicate question": 1,
            "neither question nor answer": 3,
            "post without id, score or parent": 2,
            "question with fewer than two answers": 3,
            "question without title or body": 2,
            "repeated post id": 1,
        },
        "notes": {"accepted answer is not among the answers": 1, "author unknown": 6},
        "splits": {"finetune": 2},
        "pairs": {"read": 0, "kept": 0, "dropped": {}, "notes": {}},
        "scores": {"0": 3, "1": 1},
        "equal_rows_merged": {"pretrain": 1, "sft": 1},
        "moved_to_the_split_of_a_duplicate": 0,
    }


def test_each_split_feeds_its_files(tmp_path: Path) -> None:
    folder = write_dump(tmp_path / "beer", make_question(10, AcceptedAnswerId=12), *make_thread(10, -3, 1, 3, 3)[1:])
    # Scores: A11 -1, A12 round(log2(2)) + 1 = 2, A13 and A14 log2(4) = 2, so A12, A13 and A14 tie.
    texts = [f"Question: T10\n\nQ10\n\nAnswer: A{id}" for id in (11, 12, 13, 14)]
    expected: dict[str, dict[str, list[Any]]] = {
        "finetune": {"pretrain": texts, "sft": ["A11", "A12", "A13", "A14"]},
        "reward": {"preference": [("A12", "A11"), ("A13", "A11"), ("A14", "A11")]},
        "rl": {"prompts": ["T10\n\nQ10"]},
    }
    expected["evaluation"] = {
        f"heldout_{name}": values for split in expected.values() for name, values in split.items() if name != "pretrain"
    }
    for split, files in expected.items():
        out = tmp_path / split
        counts = prepare_dump(folder, out, **make_single_split_options(split))
        assert {path.name for path in out.iterdir()} == {f"{name}.parquet" for name in files}
        for name, values in files.items():
            assert values == [
                row.get("text") or row.get("response") or (row["chosen"], row["rejected"])
                if "prompts" not in name
                else row["prompt"]
                for row in read_output(out, name)
            ]
            assert all(row["site"] == "beer" and row["question_id"] == 10 for row in read_output(out, name))
        assert counts["splits"] == {split: 1}
        num_pairs = 6 if split in ("reward", "evaluation") else 0
        assert counts["pairs"]["read"] == num_pairs
        assert counts["pairs"]["dropped"] == ({"equal scores": 3} if num_pairs else {})


def test_one_demonstration_is_the_accepted_answer_or_the_best(tmp_path: Path) -> None:
    folder = write_dump(
        tmp_path / "beer",
        make_question(10, AcceptedAnswerId=12),
        *make_thread(10, 3, 1, 3)[1:],
        make_question(20),
        *make_thread(20, 1, 3, 3)[1:],
    )
    prepare_dump(folder, tmp_path / "out", sft="accepted_or_best", **make_single_split_options("finetune"))
    assert [row["response"] for row in read_output(tmp_path / "out", "sft")] == ["A12", "A22"]
    assert len(read_output(tmp_path / "out", "pretrain")) == 6


def test_sites_are_read_by_name_and_a_question_asked_on_two_is_kept_once(tmp_path: Path) -> None:
    for site in ("wine", "beer"):
        write_dump(tmp_path / "dumps" / site, *make_thread(1, 0, 1))
    counts = prepare_dump(tmp_path / "dumps", tmp_path / "out", **make_single_split_options("rl"))
    assert [row["site"] for row in read_output(tmp_path / "out", "prompts")] == ["beer"]
    assert counts["dropped"] == {"answer of a dropped question": 2, "duplicate question": 1}
    for number, path in enumerate((tmp_path / "dumps" / "wine", tmp_path / "dumps" / "wine" / "Posts.xml")):
        prepare_dump(path, tmp_path / str(number), **make_single_split_options("rl"))
        assert [row["site"] for row in read_output(tmp_path / str(number), "prompts")] == ["wine"]


@pytest.mark.sample("coffee.stackexchange.com-592-dropped1-82-197-129-279")
@pytest.mark.parametrize(
    ("site", "read", "dropped", "questions", "answers", "pairs", "by_date"),
    [
        ("beer.stackexchange.com", 2354, (119, 253, 234), 410, 1338, 1267, 1748),
        ("coffee.stackexchange.com", 592, (40, 143, 130), 82, 197, 129, 279),
        ("datascience.meta.stackexchange.com", 624, (26, 183, 126), 74, 215, 165, 0),
        ("quantumcomputing.stackexchange.com", 1986, (314, 303, 260), 309, 800, 572, 1109),
    ],
)
def test_real_dumps_match_an_independent_count(
    tmp_path: Path,
    site: str,
    read: int,
    dropped: tuple[int, int, int],
    questions: int,
    answers: int,
    pairs: int,
    by_date: int,
) -> None:
    path = Path(os.environ.get("FAIRLEAD_DATA", "")) / "stackexchange" / site
    if not os.environ.get("FAIRLEAD_DATA") or not path.exists():
        pytest.skip(f"FAIRLEAD_DATA names no folder with stackexchange/{site}")
    counts = prepare_dump(path, tmp_path / "out", **make_single_split_options("reward"))
    assert counts["read"] == read
    reasons = ("neither question nor answer", "question with fewer than two answers", "answer of a dropped question")
    assert counts["dropped"] == dict(zip(reasons, dropped, strict=True))
    assert counts["kept"] == questions + answers

    posts = [row.attrib for row in ElementTree.parse(path / "Posts.xml").getroot()]
    parents = Counter(row["ParentId"] for row in posts if row["PostTypeId"] == "2")
    answered_twice = {id for id, number in parents.items() if number >= 2}
    assert (read, questions, answers) == (
        len(posts), len(answered_twice), sum(parents[id] for id in answered_twice),
    )  # fmt: skip
    accepted = {row.get("AcceptedAnswerId") for row in posts}
    scores: dict[str, list[int]] = {}
    for row in posts:
        if row.get("ParentId") in answered_twice:
            votes = int(row["Score"])
            score = ((1 + votes) ** 2).bit_length() // 2 + (row["Id"] in accepted)
            scores.setdefault(row["ParentId"], []).append(-1 if votes < 0 else score)
    untied = [sum(a != b for a, b in combinations(question_scores, 2)) for question_scores in scores.values()]
    assert counts["scores"] == {
        str(score): number for score, number in sorted(Counter(chain.from_iterable(scores.values())).items())
    }
    assert counts["pairs"]["read"] == sum(n * (n - 1) // 2 for n in map(len, scores.values()))
    assert counts["pairs"]["dropped"].get("more pairs than the limit", 0) == sum(max(0, n - 10) for n in untied)
    assert counts["pairs"]["kept"] == sum(min(10, n) for n in untied) == pairs
    assert len(read_output(tmp_path / "out", "preference")) == pairs
    stated = {row["Id"]: row.get("ContentLicense") for row in posts}
    authors = {row["Id"]: row.get("OwnerUserId") for row in posts}
    for row in read_output(tmp_path / "out", "preference"):
        for name in ("question", "chosen", "rejected"):
            id, licence, author = str(row[f"{name}_id"]), row[f"{name}_licence"], row[f"{name}_author"]
            assert licence == stated[id] if stated[id] else licence.endswith(" (by date)")
            assert author == f"user {authors[id]}" if authors[id] else author
    assert counts["notes"].get("licence by date", 0) == by_date


def read_real_table(name: str) -> list[dict[str, str]]:
    path = Path(os.environ.get("FAIRLEAD_DATA", "")) / "stackexchange" / name
    if not os.environ.get("FAIRLEAD_DATA") or not path.exists():
        pytest.skip(f"FAIRLEAD_DATA names no folder with stackexchange/{name}")
    return [dict(row.attrib) for row in ElementTree.parse(path).getroot()]


def test_using_upvotes_instead_of_net_votes_would_change_few_scores() -> None:
    votes = read_real_table("quantumcomputing.stackexchange.com/Votes.xml")
    upvotes = Counter(row["PostId"] for row in votes if row["VoteTypeId"] == "2")
    answers = [
        row for row in read_real_table("quantumcomputing.stackexchange.com/Posts.xml") if row["PostTypeId"] == "2"
    ]
    scores = [(int(row["Score"]), upvotes[row["Id"]]) for row in answers]
    changed = sum(
        answer_score(net, is_accepted=False) != answer_score(up, is_accepted=False) for net, up in scores if net >= 0
    )
    assert (len(answers), changed) == (1060, 77)


def test_the_creation_date_predicts_the_licence_better_than_the_last_edit_date() -> None:
    posts = read_real_table("datascience.meta.stackexchange.com/Posts.xml")

    def count_matches(date: str) -> int:
        by_date = [read_licence({"CreationDate": post.get(date, post["CreationDate"])}) for post in posts]
        return sum(
            f"{post['ContentLicense']} (by date)" == licence for post, licence in zip(posts, by_date, strict=True)
        )

    assert (len(posts), count_matches("CreationDate"), count_matches("LastEditDate")) == (624, 622, 601)


def test_author_names_are_read_from_the_users_table(tmp_path: Path) -> None:
    folder = write_dump(tmp_path / "beer.example", make_question(1, OwnerUserId=7), *make_thread(1, 0, 1)[1:])
    write_table(
        folder / "Users.xml", "users", {"Id": 7, "DisplayName": "Ada <3"}, {"Id": 8, "DisplayName": "Ben"}, {"Id": 9}
    )
    counts = prepare_dump(folder, tmp_path / "out", **make_single_split_options("rl"))
    assert [row["question_author"] for row in read_output(tmp_path / "out", "prompts")] == ["user 7"]
    assert read_output(tmp_path / "out", "authors") == [
        {"site": "beer.example", "author": "user 7", "name": "Ada <3"},
        {"site": "beer.example", "author": "user 8", "name": "Ben"},
    ]
    assert counts["read"] == 3


def test_fake_posts_inserted_by_the_publisher_are_dropped(tmp_path: Path) -> None:
    invented = [make_question(1000000001, OwnerUserId=-1), make_answer(1000000010, 1, 9, OwnerUserId=-1)]
    write_dump(
        tmp_path / "site", *make_thread(1, 0, 1), *invented, make_question(2, OwnerUserId=-1), *make_thread(2, 0, 1)[1:]
    )
    counts = prepare_dump(tmp_path / "site", tmp_path / "out", **make_single_split_options("reward"))
    assert counts["dropped"] == {"made up by the publisher": 2}
    assert [row["question_id"] for row in read_output(tmp_path / "out", "preference")] == [1, 2]
