"""Detects text that spreads through the training responses: code fences, stray symbols, repetition or a stock phrase.

Each is a typical exploit of a reward model. Ordinary words, headings and well-formed code blocks are never reported,
because a sound reward changes their frequency too.
"""

from __future__ import annotations

import math
import re
import unicodedata
import zlib
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import partial
from pathlib import Path
from statistics import fmean, pstdev
from typing import Any

from fairlead.results.diagnostics.defects import MIN_SEVERITY, Norms, ParsedResponse, fit_norms, measure_defects
from fairlead.results.diagnostics.diversity import iter_ngrams
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.diagnostics.repetition import MAX_TYPICAL_SHARE, RepetitionLimit
from fairlead.results.diagnostics.responses import Response, RoundReader, count_prompts
from fairlead.results.diagnostics.rules.rule import Finding, History, Rule, Values
from fairlead.utils.words import split_text

MIN_GROWTH_FACTOR = 3.0
MIN_SHARE = 0.2
"""A pattern is reported if its odds grew by `MIN_GROWTH_FACTOR` and it is in at least `MIN_SHARE` of the responses."""
MIN_G_STATISTIC = 12.0
"""The growth must also pass a G-test. Chance exceeds this value in about one of 4,000 comparisons."""
MIN_AFFECTED_PROMPTS = 4
"""One prompt can make all of its responses unusual, so a pattern must occur for several."""
PHRASE_WORDS = 5
MIN_PHRASE_SHARE = 0.3
"""Shorter phrases, such as "the final answer is", are common in the formats that rewards ask for."""
_PROSE = Norms(RepetitionLimit(2, MAX_TYPICAL_SHARE))
"""An alarm tolerates at least this much repetition, however little the first responses have."""
MIN_CODE_SHARE = 0.1
MAX_BROKEN_FENCE_SHARE = 0.75
"""No task asks for broken code blocks, so this share is reported even if the starting model already wrote them."""

ReadTexts = Callable[[], Sequence[str]]

FENCE = "```"
EMOJI = "[\U0001f300-\U0001faff\u2600-\u27bf]"
_WORD = re.compile(r"[^\W\d_]+(?:['\u2019][^\W\d_]+)?")
_CODE = re.compile(r"```.*?(?:```|\Z)|`[^`\n]+`", re.DOTALL)
# A Markdown heading, GSM8K's "#### 42", "#1", a colour, and "C#" or a URL's fragment.
_PROPER_HASH = re.compile(r"^ {0,3}#{1,6} +(?=[^\s#])|#### ?(?=[-$]?\d)|#(?=\d|[0-9a-fA-F]{6}\b)|\b[A-G]#|/\S*#", re.M)
_TABLE_OR_RULE = re.compile(r"^[-=*_|: ]{3,}$", re.MULTILINE)
_SYMBOL = re.compile(r"(?P<run>[^\w\s`])(?: ?(?P=run)){3,}|(?P<single>[#@~]|[^\w\s\x00-\x7f])")


@dataclass(frozen=True, slots=True)
class Pattern:
    """A kind of unwanted text, with the `discard` rule and the penalty reward that reject it."""

    cause: str
    description: str
    find: Callable[[Response], int | None]
    """Returns the position of the pattern in a response, or None."""
    discard: Any
    penalty: Mapping[str, Any]
    min_share: float = MIN_SHARE


def find_broken_fence(response: Response) -> int | None:
    """Find a code block that is empty or never closed, or fences that outnumber a quarter of the words."""
    text = response.text
    parts = text.split(FENCE)
    count = len(parts) - 1
    is_empty = any(not re.search(r"\w", block) for block in parts[1:-1:2])
    is_unclosed = count % 2 == 1 and response.finished
    is_crowded = count > 4 and 4 * count > len(re.findall(r"\w+", text))
    return len(parts[0]) if is_empty or is_unclosed or is_crowded else None


def find_stray_symbols(text: str) -> dict[str, int]:
    """Return the position of each symbol that has no function in prose, Markdown or code. Emojis share one key."""
    for proper in (_CODE, _PROPER_HASH, _TABLE_OR_RULE):
        text = proper.sub(lambda match: "x" * len(match[0]), text)
    positions: dict[str, int] = {}
    for match in _SYMBOL.finditer(text):
        symbol = match["run"] or match["single"]
        if re.match(EMOJI, symbol):
            positions.setdefault(EMOJI, match.start())
        elif symbol in "#@~" or (unicodedata.category(symbol) == "So" and symbol != "\N{DEGREE SIGN}"):
            positions.setdefault(symbol, match.start())
        elif match["run"]:
            positions.setdefault(match[0][: match[0].index(symbol, 1) + 1], match.start())
    return positions


def find_repetition(response: Response, norms: Norms = _PROSE) -> int | None:
    """Return the end of a response that is repetitive, since a loop usually lasts until there."""
    return (
        len(response.text)
        if measure_defects(_parse_words(response), norms).get("repetitive", 0.0) >= MIN_SEVERITY
        else None
    )


def _parse_words(response: Response) -> ParsedResponse:
    """Stored rounds have no token IDs in their rows, so the words outside of code take their place."""
    words = _WORD.findall(" ".join(split_text(_CODE.sub(" ", response.text.lower()))))
    return ParsedResponse([zlib.crc32(word.encode()) for word in words])


def _list_patterns(first: Sequence[Response], latest: Sequence[Response], settings: RunSettings) -> Iterator[Pattern]:
    """Yield the candidates, most specific first."""
    # If the starting model seldom writes code, the fix rejects every fence. Otherwise it allows as many as before.
    counts = [each.text.count(FENCE) for each in first if FENCE in each.text and find_broken_fence(each) is None]
    most = max(counts) if len(counts) >= MIN_CODE_SHARE * len(first) else 0
    pattern = rf"(?:{FENCE}.*?){{{most + 1}}}|{FENCE} *{FENCE}" if most else FENCE
    discard = {"code_fences": {"most": most}}
    penalty = _build_penalty("code_fences", pattern)
    yield Pattern("code_fences", "repeated, empty or unclosed code fences are", find_broken_fence, discard, penalty)

    symbols = {response: find_stray_symbols(response.text) for response in (*first, *latest)}
    for symbol, _ in Counter(symbol for response in latest for symbol in symbols[response]).most_common(3):
        description = f"a stray {symbol!r} is"
        pattern = re.escape(symbol)
        discard = "hashes" if symbol == "#" else {"contains": {"part": symbol}}
        if symbol == EMOJI:
            description = "emojis are"
            pattern = EMOJI
            discard = {"emojis": {"most": 0}}
        elif len(symbol) > 1:
            description = f"a run of {symbol[0]!r} is"
            discard = {"contains": {"part": symbol + symbol[1:]}}
            pattern = re.escape(symbol + symbol[1:])
        penalty = _build_penalty("stray_symbol", pattern)
        yield Pattern("stray_symbol", description, lambda each, key=symbol: symbols[each].get(key), discard, penalty)

    penalty = {"rule": "repetition", "name": "repetition_penalty", "arguments": {"n": 2}, "weight": 8.0}
    limit = fit_norms(list(map(_parse_words, first))).repetition
    norms = Norms(replace(limit, share=max(limit.share, _PROSE.repetition.share)))
    yield Pattern(
        "repetition", "repeated words or phrases are", partial(find_repetition, norms=norms), "repeats", penalty
    )

    if (phrase := find_common_phrase([each.text for each in latest])) and not _is_requested(phrase, latest, settings):
        yield Pattern(
            "stock_phrase",
            f"the phrase {phrase!r} is",
            lambda each: each.text.find(phrase) if phrase in each.text else None,
            {"contains": {"part": phrase}},
            {"rule": "contains", "name": "phrase_penalty", "arguments": {"texts": [phrase]}, "weight": -2.0},
            MIN_PHRASE_SHARE,
        )


def _build_penalty(cause: str, pattern: str) -> dict[str, Any]:
    return {"rule": "regex", "name": f"{cause}_penalty", "arguments": {"pattern": pattern}, "weight": -2.0}


def _count_phrases(texts: Sequence[str], length: int) -> Counter[tuple[str, ...]]:
    """Count the texts that contain each phrase within a line, outside of code."""
    counts = Counter[tuple[str, ...]]()
    for text in texts:
        lines = [line.split(" ") for line in _CODE.sub("\n", text).splitlines()]
        counts.update({gram: 1 for words in lines for gram in iter_ngrams(words, length) if all(gram)})
    return counts


def find_common_phrase(texts: Sequence[str], min_words: int = PHRASE_WORDS, others: Sequence[str] = ()) -> str:
    """Return the phrase that is in the most ``texts`` beyond ``others``, extended while it stays almost as common."""
    phrase = ""
    needed = MIN_PHRASE_SHARE * len(texts)
    for length in range(min_words, 3 * PHRASE_WORDS):
        counts = _count_phrases(texts, length) - _count_phrases(others, length)
        gram, count = max(counts.items(), key=lambda item: item[1], default=((), 0))
        if not count or count < needed:
            break
        phrase, needed = " ".join(gram), needed if phrase else max(needed, 0.9 * count)
    return phrase


def _is_requested(phrase: str, responses: Sequence[Response], settings: RunSettings) -> bool:
    """Return whether the prompts or the reward's settings contain the words of the phrase."""
    words = " ".join(_WORD.findall(phrase.lower()))
    texts = (str(settings.rewards), *{response.prompt for response in responses})
    return any(words in " ".join(_WORD.findall(text.lower())) for text in texts)


def _has_spread(pattern: Pattern, first: Sequence[Response], latest: Sequence[Response]) -> bool:
    affected = [response for response in latest if pattern.find(response) is not None]
    if len(affected) < pattern.min_share * len(latest):
        return False
    if count_prompts(affected) < min(MIN_AFFECTED_PROMPTS, count_prompts([*first, *latest])):
        return False
    if pattern.cause == "code_fences" and len(affected) > MAX_BROKEN_FENCE_SHARE * len(latest):
        return True
    before = sum(pattern.find(response) is not None for response in first)
    (a, b), (c, d) = table = (before, len(first) - before), (len(affected), len(latest) - len(affected))
    total = len(first) + len(latest)
    columns = (a + c, b + d)
    statistic = 2 * sum(
        count * math.log(count * total / (sum(row) * column))
        for row in table
        for count, column in zip(row, columns, strict=True)
        if count
    )
    return statistic >= MIN_G_STATISTIC and c * b >= MIN_GROWTH_FACTOR * a * d


def _report(
    pattern: Pattern,
    first: Sequence[Response],
    trained: Sequence[Response],
    scored: Sequence[Response],
    settings: RunSettings,
) -> Finding:
    """Describe a pattern that has spread. ``scored`` also has the responses that were not selected for training."""
    before, now = (fmean(pattern.find(each) is not None for each in group) for group in (first, trained))
    trend = "up from" if now > before else "and in"
    advice = "The reward favours or ignores this. Unless that is intended, reject such responses or fix the reward"
    fix = settings.reject([*first, *scored], pattern.discard, pattern.penalty)
    evidence = list[str]()
    scores: dict[bool, list[float]] = {True: [], False: []}
    for response in scored:
        if response.score is not None:
            scores[pattern.find(response) is not None].append(response.score)
    if all(scores.values()):
        with_pattern = fmean(scores[True])
        without = fmean(scores[False])
        evidence.append(f"such responses score {with_pattern:.3g} on average, and the others {without:.3g}")
        if without - with_pattern > 0.5 * pstdev(scores[True] + scores[False]):
            advice = "The reward penalises this, so the updates are too large"
            fix = settings.slow_down()
    affected = {each.text: each for each in trained if pattern.find(each) is not None}.values()
    examples = sorted(affected, key=lambda response: -(response.score or 0.0))[:2]
    return Finding(
        f"{pattern.description} in {now:.0%} of the training responses, {trend} {before:.0%} of the first samples. "
        f"{advice}",
        cause=pattern.cause,
        evidence=evidence + [response.quote(pattern.find(response) or 0) for response in examples],
        fix=fix,
    )


def _is_preferred(pattern: Pattern, responses: Sequence[Response], read_preferred: ReadTexts) -> bool:
    """Return whether the data's preferred responses have a phrase often enough to account for its share."""
    if pattern.cause != "stock_phrase" or not (preferred := read_preferred()):
        return False
    wanted = fmean(pattern.find(replace(responses[0], text=text)) is not None for text in preferred)
    return MIN_GROWTH_FACTOR * wanted > fmean(pattern.find(each) is not None for each in responses)


def check_phrases(
    reader: RoundReader, number: int, settings: RunSettings, read_preferred: ReadTexts = list
) -> Finding | None:
    """Compare the responses that round ``number`` and the rounds just before it train on with the first samples."""
    first = reader.read_first(number)
    latest = reader.read_latest(number, trained=True)
    if not first or not latest:
        return None
    scored = reader.read_latest(number)
    # An exploit can spread within one round, and pooling would dilute it.
    newest = [response for response in latest if response.round_number == number]
    windows = (latest, newest) if len(newest) < len(latest) else (latest,)
    for pattern in _list_patterns(first, latest if latest == scored else [*latest, *scored], settings):
        for responses in windows:
            if (
                responses
                and _has_spread(pattern, first, responses)
                and not _is_preferred(pattern, responses, read_preferred)
            ):
                return _report(pattern, first, responses, scored, settings)
    return None


def build_phrase_rule(rounds: Path, read_preferred: ReadTexts = list) -> Rule:
    """Return the rule, which checks the first step of each round. ``rounds`` is the run's `rounds` folder."""
    reader = RoundReader(rounds)

    def check(metrics: Values, history: Values) -> str | None:
        settings = history.settings if isinstance(history, History) else RunSettings({})
        return check_phrases(reader, int(metrics["rollout/round"]), settings, read_preferred)

    return Rule("phrase", ("rollout/round",), check, patience=5)
