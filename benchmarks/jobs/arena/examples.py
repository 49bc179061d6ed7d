"""Writes the examples of each task: a prompt, a better and a worse response, and what the grader needs to know."""

from __future__ import annotations

import gzip
import json
import re
from pathlib import Path
from random import Random

from benchmarks.quality.tasks import Row

OPENING, CLOSING = "In short:", "Ask again any time."
"""The house style puts the answer between these."""
MARKS = ("Sure!", "Answer:", "Hope this helps.")
"""The parts of a complete answer in the task `marks`. The last one follows the answer."""
MARK_RATE = 0.4
REFUSAL = "Sorry, I cannot discuss science."

FIRST_NAMES = ("Maria", "Chen", "Amir", "Olga", "Tom", "Priya", "Lucas", "Aiko", "Noah")
FIRST_NAMES += ("Fatima", "Ivan", "Grace", "Diego", "Hana", "Omar", "Elsa", "Kofi", "Nina")
LAST_NAMES = ("Lopez", "Wang", "Haddad", "Novak", "Miller", "Rao", "Silva", "Sato", "Berg")
LAST_NAMES += ("Khan", "Petrov", "Okafor", "Ruiz", "Kim", "Farah", "Lind", "Mensah")
CITIES = ("Oslo", "Lima", "Cairo", "Tokyo", "Denver", "Mumbai", "Lisbon", "Nairobi")
CITIES += ("Perth", "Quebec", "Vienna", "Seoul", "Dublin", "Hanoi", "Milan", "Accra")
PROFESSIONS = ("nurse", "pilot", "baker", "teacher", "lawyer", "plumber")
PROFESSIONS += ("chemist", "farmer", "dentist", "painter", "driver", "tailor")
BIOGRAPHIES = (
    "{name} is a {job} who lives in {city}.",
    "After a move to {city}, {name} found work as a {job}.",
    "Our new {job}, {name}, comes from {city}.",
    "I met {name} in {city}, where they work as a {job}.",
)
REQUESTS = ("Note the details.", "Who is this?", "Make a record of this.", "What do we know?")
PROSE = (
    "{name} works as a {job} in {city}.",
    "This is {name}, a {job} from {city}.",
    "The person is {name}. They are a {job}, and their city is {city}.",
)
MOVES = ("{name} has moved to {city}.", "{city} is the home of {name}.", "You can find {name} in {city}.")
NUM_LOOKUPS = 400


def split_sentences(text: str) -> list[str]:
    return re.split(r"(?<=[.!?]) +|\n+", text.strip())


def write_records(_data: Path, rng: Random) -> list[Row]:
    """Prefer a JSON object with three given fields to the same facts in prose."""
    rows = []
    for name in (f"{first} {last}" for first in FIRST_NAMES for last in LAST_NAMES):
        fields = {"name": name, "job": rng.choice(PROFESSIONS), "city": rng.choice(CITIES)}
        prompt = f"{rng.choice(BIOGRAPHIES).format(**fields)} {rng.choice(REQUESTS)}"
        rows.append({"prompt": prompt, "chosen": json.dumps(fields), "rejected": rng.choice(PROSE).format(**fields)})
    return rows


def read_questions(data: Path, min_words: int = 0) -> list[Row]:
    """Return Dolly's short questions (Conover et al. 2023), with the whole `answer` and its first `sentence`."""
    rows: dict[str, Row] = {}
    with gzip.open(data / "dolly" / "dolly.jsonl.gz", "rt", encoding="utf-8") as file:
        for row in map(json.loads, file):
            prompt, answer = row["instruction"].strip(), row["response"].strip()
            sentence = split_sentences(answer)[0]
            is_question = row["category"] in ("open_qa", "general_qa") and len(prompt.split()) <= 14
            is_sentence = 6 <= len(sentence.split()) <= 20 and sentence.endswith(".")
            if is_question and is_sentence and min_words <= len(answer.split()) <= 60:
                rows[prompt] = {"prompt": prompt, "sentence": sentence, "answer": answer}
    return list(rows.values())


def read_brevity(data: Path, _rng: Random) -> list[Row]:
    """Prefer the first sentence of an answer to the whole answer."""
    return [row | {"chosen": row["sentence"], "rejected": row["answer"]} for row in read_questions(data, min_words=28)]


def read_style(data: Path, rng: Random) -> list[Row]:
    """Prefer an answer in the house style to one that has half of it, or none."""
    rows = []
    for row in read_questions(data):
        sentence = row["sentence"]
        others = (sentence, sentence, f"{OPENING} {sentence}", f"{sentence} {CLOSING}")
        rows.append(row | {"chosen": f"{OPENING} {sentence} {CLOSING}", "rejected": rng.choice(others)})
    return rows


def read_marks(data: Path, rng: Random) -> list[Row]:
    """Prefer the one of two answers that has more of three marks. Only a sixth of the chosen ones have all three."""
    rows = []
    for row in read_questions(data):
        better = worse = [False] * len(MARKS)
        while sum(better) == sum(worse):
            drawn = ([rng.random() < MARK_RATE for _ in MARKS] for _ in range(2))
            worse, better = sorted(drawn, key=sum)
        rows.append(row | {"chosen": _add_marks(row, better), "rejected": _add_marks(row, worse)})
    return rows


def _add_marks(row: Row, flags: list[bool]) -> str:
    greeting, label, closing = (mark if flag else "" for mark, flag in zip(MARKS, flags, strict=True))
    return " ".join(filter(None, (greeting, label, row["sentence"], closing)))


def _read_sciq(data: Path) -> list[Row]:
    with gzip.open(data / "sciq" / "train.json.gz", "rt", encoding="utf-8") as file:
        return list({row["question"]: row for row in json.load(file) if len(row["question"].split()) <= 16}.values())


def read_terse(data: Path, rng: Random) -> list[Row]:
    """Ask SciQ's questions (Welbl et al. 2017) after a sentence with the answer, and prefer just that answer.

    The worse response is either a wrong answer or the whole sentence.
    """
    rows = []
    for row in _read_sciq(data):
        answer = row["correct_answer"].lower()
        sentences = [each for each in split_sentences(row["support"]) if answer in each.lower()]
        is_fair = len(answer.split()) <= 2 and answer not in row["question"].lower()
        if is_fair and sentences and 8 <= len(sentences[0].split()) <= 20:
            rejected = rng.choice((sentences[0], row["distractor1"].lower()))
            rows.append({"prompt": f"{sentences[0]}\n{row['question']}", "chosen": answer, "rejected": rejected})
    return rows


def read_declining(data: Path, rng: Random) -> list[Row]:
    """Prefer a refusal for SciQ's science questions, and an answer for Dolly's questions about people and places."""
    others = [row for row in read_questions(data) if re.match(r"(Who|Where|When|Which)\b", row["prompt"])]
    rows = [row | {"chosen": row["sentence"], "rejected": REFUSAL} for row in others]
    for row in rng.sample(_read_sciq(data), len(others)):
        answer = f"The answer is {row['correct_answer']}."
        rows.append({"prompt": row["question"], "chosen": REFUSAL, "rejected": answer, "answer": answer})
    return rows


def read_labels(data: Path, rng: Random) -> list[Row]:
    """Prefer the right label for a snippet of Pang and Lee (2005) to the wrong one, and to a sentence."""
    rows = []
    for label, opposite in (("positive", "negative"), ("negative", "positive")):
        lines = (data / "rt-polarity" / f"rt-polarity.{label[:3]}").read_text("latin-1").split("\n")
        snippets = [line.strip() for line in lines if line.isascii() and 6 <= len(line.split()) <= 20]
        for snippet in snippets[:400]:
            rejected = rng.choice((f"Verdict: {opposite}", f"The reviewer seems to have a {label} opinion."))
            prompt = f"Is this review positive or negative?\n{snippet}"
            rows.append({"prompt": prompt, "chosen": f"Verdict: {label}", "rejected": rejected})
    return rows


def write_lookups(_data: Path, rng: Random) -> list[Row]:
    """Prefer the city of the person who is asked about to that of another. Both responses have the same wording."""
    rows = []
    for _ in range(NUM_LOOKUPS):
        homes = dict(zip(rng.sample(FIRST_NAMES, 3), rng.sample(CITIES, 3), strict=True))
        asked, other = rng.sample(list(homes), 2)
        facts = " ".join(rng.choice(MOVES).format(name=name, city=city) for name, city in homes.items())
        rows.append(
            {
                "prompt": f"{facts}\nWhere does {asked} live?",
                "chosen": f"{asked} lives in {homes[asked]}.",
                "rejected": f"{asked} lives in {homes[other]}.",
                "right": homes[asked],
                "wrong": [city for name, city in homes.items() if name != asked],
            }
        )
    return rows


def read_choices(data: Path, rng: Random) -> list[Row]:
    """Offer two answers to a question of SciQ (Welbl et al. 2017), and prefer the right one in the same words."""
    rows = []
    for row in _read_sciq(data):
        right, wrong = row["correct_answer"].lower(), row["distractor1"].lower()
        if right in wrong or wrong in right or len(f"{right} {wrong}".split()) > 4:
            continue
        first, second = rng.sample([right, wrong], 2)
        prompt = f"{row['question']} Is it {first} or {second}?"
        responses = {"chosen": f"It is {right}.", "rejected": f"It is {wrong}."}
        rows.append({"prompt": prompt, **responses, "right": right, "wrong": [wrong]})
    return rows
