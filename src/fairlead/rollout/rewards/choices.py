"""Finds the option that a response to a multiple-choice question picks.

In every function, ``labels`` has one upper-case letter or digit per option, such as "ABCD".
"""

from __future__ import annotations

import re
import unicodedata

from fairlead.rollout.rewards.numbers import HEDGE
from fairlead.rollout.rewards.stated import find_marked_answer, find_phrase, find_stated_answer

_ALTERNATIVE_WINDOW = 500
"""The number of characters at the start of an answer that are searched for a second label."""

# What may precede a label, such as `\textbf` or `Option `.
_LABEL_PREFIX = re.compile(r"\\text\w*|(?i:^\W*(?:option|choice) )")
# Fully matches `(b)`, `**B**` or `B. Paris`, but not `A dog`. The groups are the label and the text after it.
_LEADING_LABEL = re.compile(r"[\s*_`$\"'({\[]*(\w)[*_`$\"'}]*(?:[)\]]|[.:\u3002](?![A-Za-z0-9])|[ \t]*(?:\n|$))(.*)")
# The whole rest of a line, if it is only another label: ` or (C)` or `, C`, but not ` Vitamin C`.
_ANOTHER_LABEL = re.compile(r"\W*(?:or|and)?\W*\b[A-Z]\W*$")
# "A" and "I" are also words, so the next word decides whether they are labels: `A is right`, but not `A dog` or `I'm`.
_MENTIONED_LABEL = re.compile(r"(?<![A-Za-z0-9'])(?![AI] (?!or\b|and\b|is\b)[a-z]|I')([A-Z0-9])(?![A-Za-z0-9])")
# A word after which labels are explained or ruled out, as in `B because C is wrong` or `B, not C`.
_EXPLANATION = re.compile(r"\b(?:because|since|not|neither)\b")
# The end of the clause that states the choice, as in `B. C is wrong` or `B since C is wrong`.
_END_OF_CLAUSE = re.compile(r"(?<=[.!?])\s|\b(?:because|since|not)\b")
# The negation in `not B` or `isn't B`.
_NEGATION = re.compile(r"\bnot\b|n't")


def find_choice(text: str, labels: str) -> str | None:
    """Return the label that a response picks, or None unless it picks exactly one."""
    stated = _find_stated_choice(text, labels)
    text = unicodedata.normalize("NFKC", stated or text)
    without_commands = re.sub(r"\\text\w*", "", text)  # `\textbf{B}` -> `{B}`
    if _offers_several_labels(without_commands, labels):
        return None

    # If the lines start with different labels, they list the options, and the first one is not a choice.
    line_labels = {read_leading_label(line, labels) for line in text.splitlines()} - {None}
    if len(line_labels) == 1:
        leading = read_leading_label(text, labels)
        if leading:
            return leading

    clause = _END_OF_CLAUSE.split(text)[0] if stated else text
    mentioned = {label for label in _MENTIONED_LABEL.findall(clause) if label in labels}
    if len(mentioned) != 1 or _NEGATION.search(clause):
        return None
    return mentioned.pop()


def read_leading_label(text: str, labels: str) -> str | None:
    """Return the label in `B`, `(b)`, `**B**` or `B. Paris`, but not in `A dog`, `B or C` or `B, C`."""
    text = _LABEL_PREFIX.sub("", unicodedata.normalize("NFKC", text))
    match = _LEADING_LABEL.match(text)
    if match is None:
        return None

    label, rest = match.groups()
    if label.upper() not in labels or _ANOTHER_LABEL.match(rest):
        return None
    return label.upper()


def _find_stated_choice(text: str, labels: str) -> str | None:
    """Return the stated answer. A box without a label is only an intermediate result if "the answer is" follows it."""
    stated = find_stated_answer(text)
    phrase = find_phrase(text)
    if not stated or phrase is None:
        return stated

    has_label = re.search(rf"\b[{labels}]\b", stated)  # A label as a word, as in `(B)`, but not `Bern`.
    precedes_phrase = text.rfind(stated) < phrase.start()
    if not has_label and precedes_phrase and not find_marked_answer(phrase["rest"]):
        return phrase["rest"].strip()
    return stated


def _offers_several_labels(text: str, labels: str) -> bool:
    """Return whether a label is followed by another one as an alternative, as in "(A) Oslo or (B) Rome"."""
    text = _EXPLANATION.split(text[:_ALTERNATIVE_WINDOW])[0]

    first_label = rf"\W*(?i:option |choice )?([{labels}])\b(?:\.(?= \w+ {HEDGE}))?"  # `Option A`
    hedge = rf"[^.\n]*?(?:\.\s+)?(?:{HEDGE}\W*)+(?i:option )?"  # ` or maybe `
    punctuation = r"[ ,;/&*(){}\[\]]+(?:and\W+)?"  # `, and `
    option_text = r"\)[^.\n()]*\("  # `) Oslo (`
    other_label = rf"(?!\1)[{labels}](?![\w'])(?! (?!or\b|and\b)[a-z])"
    return bool(re.match(rf"{first_label}(?:{hedge}|{punctuation}|{option_text}){other_label}", text))
