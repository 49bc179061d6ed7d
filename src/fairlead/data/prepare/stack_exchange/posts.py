"""Reads the fields of a post, and joins a question with its answers."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from fairlead.data.sources import Counts, Dropped

from .markdown import html_to_markdown
from .options import StackExchangeOptions
from .questions import Answer, Question, answer_score

BY_DATE = "(by date)"
"""Marks a licence that was inferred from the date of a post."""
_QUESTION = "1"
_ANSWER = "2"
_COMMUNITY = "-1"
_LONGEST_ID = 9
"""Since July 2025, dumps contain two fabricated posts per site, with ids from 1000000001 that no real post has yet:
https://meta.stackexchange.com/questions/412018"""
_MAX_INTEGER = 2**40


class Post(NamedTuple):
    question: int
    is_answer: bool
    id: int
    votes: int
    accepted: int
    """The id of a question's accepted answer, or -1."""
    title: str
    body: str
    tags: str
    author: str | None
    licence: str | None


def parse_post(attributes: Mapping[str, str]) -> Post | Dropped:
    """Return the fields of a post, or the reason for dropping it."""
    kind = attributes.get("PostTypeId")
    if kind not in (_QUESTION, _ANSWER):
        return Dropped("neither question nor answer")
    if attributes.get("OwnerUserId") == _COMMUNITY and len(attributes.get("Id", "")) > _LONGEST_ID:
        return Dropped("made up by the publisher")
    try:
        id = parse_integer(attributes["Id"])
        votes = parse_integer(attributes["Score"])
        question = parse_integer(attributes["ParentId"]) if kind == _ANSWER else id
        accepted = parse_integer(attributes.get("AcceptedAnswerId", "-1"))
    except (KeyError, ValueError):
        return Dropped("post without id, score or parent")
    return Post(
        question,
        kind == _ANSWER,
        id,
        votes,
        accepted,
        attributes.get("Title", "").strip(),
        attributes.get("Body", ""),
        attributes.get("Tags", ""),
        read_author(attributes),
        read_licence(attributes),
    )


def parse_integer(value: str) -> int:
    number = int(value)
    if not -_MAX_INTEGER < number < _MAX_INTEGER:
        raise ValueError
    return number


def read_author(attributes: Mapping[str, str]) -> str | None:
    """Return the author of a post, or None if the dump has none.

    The result is ``user 7`` for the profile at https://SITE/users/7, or the display name of a deleted user.
    """
    if user := attributes.get("OwnerUserId"):
        return f"user {user}"
    return attributes.get("OwnerDisplayName")


def read_licence(attributes: Mapping[str, str]) -> str | None:
    """Return the licence of a post. Dumps before 2020 state none, so it is inferred from the date and marked as
    such.

    The dates are from https://meta.stackexchange.com/questions/347758. A later edit puts the text under the newer
    version, but edits are ignored because a dump does not distinguish text edits from tag edits.
    """
    if stated := attributes.get("ContentLicense"):
        return stated
    date = attributes.get("CreationDate", "")
    if not re.match(r"\d{4}-\d\d-\d\d", date):
        return None
    if date < "2011-04-08":
        version = "2.5"
    elif date < "2018-05-02":
        version = "3.0"
    else:
        version = "4.0"
    return f"CC BY-SA {version} {BY_DATE}"


def build_question(site: str, posts: Sequence[Post], counts: Counts, options: StackExchangeOptions) -> Question | None:
    """Build a question from its posts, of which it must be the first. If it is unusable, count why and return None."""
    distinct: dict[tuple[bool, int], Post] = {}
    for post in posts:
        if distinct.setdefault((post.is_answer, post.id), post) is not post:
            counts.dropped["repeated post id"] += 1

    question, *answers = distinct.values()
    if question.is_answer:
        counts.dropped["answer without its question"] += len(distinct)
        return None
    if len(answers) < 2:
        return drop_question("question with fewer than two answers", len(answers), counts)

    body = html_to_markdown(question.body)
    converted = [_build_answer(post, question.accepted) for post in answers]
    written = tuple(answer for answer in converted if answer.text)
    counts.dropped["answer without body"] += len(answers) - len(written)
    if not question.title or not body:
        return drop_question("question without title or body", len(written), counts)
    if len(written) < 2:
        return drop_question("question with fewer than two answers", len(written), counts)
    if question.accepted >= 0 and not any(answer.is_accepted for answer in written):
        counts.notes["accepted answer is not among the answers"] += 1

    prompt = question.title if options.prompt == "title" else f"{question.title}\n\n{body}"
    tags = tuple(re.findall(r"[^<>|]+", question.tags))
    return Question(site, question.id, prompt, written, question.licence, question.author, tags)


def drop_question(reason: str, num_answers: int, counts: Counts) -> None:
    counts.dropped[reason] += 1
    counts.dropped["answer of a dropped question"] += num_answers


def _build_answer(post: Post, accepted: int) -> Answer:
    is_accepted = post.id == accepted
    score = answer_score(post.votes, is_accepted=is_accepted)
    return Answer(post.id, html_to_markdown(post.body), score, is_accepted, post.licence, post.author)
