"""A few general questions that show whether a chat model can still answer outside the subject of its training."""

from __future__ import annotations

import unicodedata
from collections import Counter
from collections.abc import Sequence

from fairlead.results.diagnostics.defects import MIN_SHARING_PROMPTS, ParsedResponse
from fairlead.results.diagnostics.diversity import split_words
from fairlead.utils.words import is_english

MAX_ANSWER_TOKENS = 32
QUESTIONS: dict[str, tuple[str, ...]] = {
    "What is the capital of France?": ("paris",),
    "What is the capital of Germany?": ("berlin",),
    "What is the capital of Spain?": ("madrid",),
    "What is the capital of Norway?": ("oslo",),
    "In which country is the city of Toronto?": ("canada",),
    "On which continent is Kenya?": ("africa",),
    "Which river flows through Egypt?": ("nile",),
    "What is the largest ocean?": ("pacific",),
    "What is the highest mountain in the world?": ("everest",),
    "What is the largest planet in the solar system?": ("jupiter",),
    "Which planet is called the red planet?": ("mars",),
    "Who wrote Romeo and Juliet?": ("shakespeare",),
    "Who painted the Mona Lisa?": ("leonardo", "vinci"),
    "Who developed the theory of relativity?": ("einstein",),
    "Who proposed the theory of evolution by natural selection?": ("darwin",),
    "Who was the first president of the United States?": ("washington",),
    "In which year did the Second World War end?": ("1945",),
    "How many days are in a week?": ("7", "seven"),
    "How many months are in a year?": ("12", "twelve"),
    "How many minutes are in an hour?": ("60", "sixty"),
    "What is 2 + 2?": ("4", "four"),
    "What is the chemical symbol for gold?": ("au",),
    "Which organ pumps blood through the body?": ("heart",),
    "Which language is spoken in Brazil?": ("portuguese",),
}
"""Each question with the words of which a correct answer contains one. Most are the same in other languages."""


def contains_answer(question: str, text: str) -> bool:
    return not set(split_words(text)).isdisjoint(QUESTIONS[question])


def grade_answer(question: str, text: str, *, finished: bool, is_repetitive: bool = False) -> bool | None:
    """Return whether a response contains the answer, or None if that cannot be told.

    A truncated response may have been about to give the answer, unless it was looping. A response in another script
    may give it in other words.
    """
    if contains_answer(question, text):
        return True
    is_latin = all(unicodedata.name(letter, "").startswith("LATIN") for letter in filter(str.isalpha, text))
    return False if is_repetitive or (finished and is_latin) else None


def grade_response(response: ParsedResponse) -> bool | None:
    """Grade the final answer of a response to one of the `QUESTIONS`, as if it were English."""
    is_looping = _is_looping(response)
    return grade_answer(response.prompt, response.answer, finished=response.finished, is_repetitive=is_looping)


def grade_responses(responses: Sequence[ParsedResponse]) -> list[bool | None]:
    """Grade one model's responses to the `QUESTIONS`. The answers are English, so a miss counts only in English."""
    grades = list(map(grade_response, responses))
    counts = Counter(each.answer for each in responses)
    misses: list[int] = []
    for index, response in enumerate(responses):
        if not grades[index] and response.finished and counts[response.answer] >= MIN_SHARING_PROMPTS:
            grades[index] = False  # No two questions have the same answer, in any language.
        elif grades[index] is False and not _is_looping(response):
            misses.append(index)

    # A single word does not show its language, so the misses are read together.
    if not is_english(" ".join(responses[index].answer for index in misses)):
        return [None if index in misses else grade for index, grade in enumerate(grades)]
    return grades


def _is_looping(response: ParsedResponse) -> bool:
    return 2 * len(set(response.tokens)) < len(response.tokens)
