"""Generates addition and subtraction problems from a seed. As in GSM8K, each response ends in ``#### n``."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import accumulate, islice
from pathlib import Path
from random import Random
from typing import Annotated, Any

from pydantic import Field

from fairlead.data.prepare.kind import Say
from fairlead.data.prepare.rows import open_outputs
from fairlead.errors import ConfigError

OPERATORS = "+-"


@dataclass(frozen=True, slots=True)
class ArithmeticOptions:
    solved: Annotated[int, Field(ge=1)] = 3000
    """The number of problems with a response, for supervised fine-tuning."""
    unsolved: Annotated[int, Field(ge=1)] = 4000
    """The number of further problems with only the result, as prompts for a rule-based reward."""
    heldout: Annotated[int, Field(ge=1)] = 500
    """The number of further problems that are held out for evaluation."""
    worked: Annotated[float, Field(ge=0, le=1)] = 0.4
    """The fraction of responses that show their steps. The others contain only the result."""
    terms: Annotated[int, Field(ge=2)] = 6
    """The number of terms in each problem."""
    largest: Annotated[int, Field(ge=1)] = 5
    """The largest value of a term. Terms are integers from 0 to this value."""


@dataclass(frozen=True, slots=True)
class Problem:
    terms: tuple[int, ...]
    operators: str
    """The operator before each term except the first."""

    @property
    def prompt(self) -> str:
        return " ".join([str(self.terms[0]), *(f"{operator} {term}" for operator, term in self._steps), "="])

    @property
    def totals(self) -> list[int]:
        """The running total after each term, from left to right."""
        signed = [self.terms[0], *(term if operator == "+" else -term for operator, term in self._steps)]
        return list(accumulate(signed))

    def answer(self, *, worked: bool) -> str:
        """Return the result, preceded by one line per step if ``worked`` is true."""
        steps = zip(self.totals, self._steps, self.totals[1:], strict=False)
        lines = [f"\n{before} {operator} {term} = {after}" for before, (operator, term), after in steps]
        return "".join([*(lines if worked else ()), f"\n#### {self.totals[-1]}"])

    @property
    def _steps(self) -> list[tuple[str, int]]:
        return list(zip(self.operators, self.terms[1:], strict=True))


def generate_problems(options: ArithmeticOptions, seed: int) -> Iterator[Problem]:
    """Yield the requested number of distinct problems. Raises ConfigError if not enough of them exist."""
    size = options.largest + 1
    signs = len(OPERATORS) ** (options.terms - 1)
    num_requested = options.solved + options.unsolved + options.heldout
    num_possible = size**options.terms * signs
    if num_requested > num_possible:
        raise ConfigError(
            f"{num_requested} problems were requested, but only {num_possible} exist with {options.terms} terms up to "
            f"{options.largest}",
            "lower solved, unsolved or heldout, or raise terms or largest",
        )
    for number in Random(f"arithmetic/{seed}").sample(range(num_possible), num_requested):
        terms = list[int]()
        operators = ""
        for _ in range(options.terms):
            number, term = divmod(number, size)
            terms.append(term)
        for _ in range(options.terms - 1):
            number, sign = divmod(number, len(OPERATORS))
            operators += OPERATORS[sign]
        yield Problem(tuple(terms), operators)


def write_problems(_: Sequence[Path], folder: Path, options: ArithmeticOptions, seed: int, say: Say) -> dict[str, Any]:
    splits = {"solved": options.solved, "unsolved": options.unsolved, "heldout": options.heldout}
    generated = generate_problems(options, seed)
    rng = Random(f"worked/{seed}")
    with open_outputs(folder) as outputs:
        for split, count in splits.items():
            prefix = "heldout_" if split == "heldout" else ""
            for problem in islice(generated, count):
                if split != "unsolved":
                    answer = problem.answer(worked=rng.random() < options.worked)
                    outputs.add(f"{prefix}sft", {"prompt": problem.prompt, "response": answer})
                if split != "solved":
                    outputs.add(f"{prefix}prompts", {"prompt": problem.prompt, "answer": str(problem.totals[-1])})
    total = sum(splits.values())
    return {"read": total, "kept": total, "dropped": {}, "splits": splits}
