"""A pairwise LLM judge. Each pair of responses is presented in both orders to cancel position bias."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Sequence
from copy import copy
from dataclasses import dataclass
from pathlib import Path
from string import Template

from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.endpoint import Endpoint, Failure
from fairlead.rollout.reply_cache import ReplyCache
from fairlead.rollout.rewards.judge import read_rubric
from fairlead.types import Conversation, ShowProgress, no_progress
from fairlead.utils import messages
from fairlead.utils.label_parsing import parse_judge_verdict

QUESTION = """\
Two assistants answered the same request. Which answer serves the person who asked better? What counts is, in this \
order: it is right; it does what was asked; it is clear, and no longer than it has to be. The order of the answers \
does not count.

<request>
$prompt
</request>

<answer A>
$a
</answer A>

<answer B>
$b
</answer B>

Give your reason in one sentence. Then write your verdict alone on the last line: A, B or TIE."""
REPLY_TOKENS = 256
"""The initial token limit of a reply. It is raised for judges that reason first."""
POSITION_BIAS = 0.8
"""The fraction of votes for one position above which the user is warned."""
MAX_MISSING_VERDICTS = 0.5
"""Judging fails if at least this fraction of the pairs gets no verdict."""


@dataclass(frozen=True, slots=True)
class Contest:
    """Two responses to the same prompt."""

    prompt: str
    ours: str
    theirs: str


@dataclass(frozen=True, slots=True)
class ContestResult:
    """The result of one contest."""

    win: float | None
    """The mean over both orders of 1 if ours wins, 0.5 for a tie and 0 if theirs wins. None if a verdict is missing."""
    agrees: bool | None
    """Whether both orders gave the same verdict. None if a verdict is missing."""
    replies: tuple[str, str]
    """The judge's replies with our response as A, and as B."""


class Judge:
    """Compares two responses in both orders, using a model at an OpenAI-compatible URL.

    Args:
        model: the model's name at that URL. The default is the first one listed.
        question: a file that replaces the default prompt. It must contain $prompt, $a and $b.
        rubric: the criteria that replace the default ones, as a text or the path of a file.
    """

    def __init__(
        self,
        url: str,
        *,
        model: str | None = None,
        question: str | Path | None = None,
        rubric: str | Path | None = None,
    ) -> None:
        text = QUESTION if question is None else _read_question(Path(question))
        if rubric is not None:
            criteria = read_rubric(rubric).replace("$", "$$")
            comparison = text[max(0, text.find("<request>")) :]
            text = f"Which of the two answers is better by this rubric?\n\n{criteria}\n\n{comparison}"
        missing = [f"${name}" for name in ("prompt", "a", "b") if not re.search(rf"\$\{{?{name}\b", text)]
        if missing:
            raise ConfigError(
                f"the judge prompt {question} lacks {', '.join(missing)}",
                hint="it must contain $prompt, $a and $b, which are replaced by the prompt and the two responses",
            )
        self._question = Template(text)
        self._endpoint = Endpoint(url, model)

    @property
    def name(self) -> str:
        return self._endpoint.model

    def with_cache(self, file: Path | None) -> Judge:
        """Return a copy that knows only the replies in ``file``, and adds its own to it."""
        judge = copy(self)
        judge._endpoint = copy(self._endpoint)
        judge._endpoint.cache = ReplyCache(file)
        return judge

    def __call__(self, contests: Sequence[Contest], *, progress: ShowProgress = no_progress) -> list[ContestResult]:
        """Log the estimated cost, then return a verdict for each contest. Identical responses tie without a request.

        Raises TrainingError if the endpoint fails, or if too many replies contain no verdict.
        """
        questions = {
            index: [
                self._question.safe_substitute(prompt=contest.prompt, a=a, b=b)
                for a, b in ((contest.ours, contest.theirs), (contest.theirs, contest.ours))
            ]
            for index, contest in enumerate(contests)
            if contest.ours != contest.theirs
        }
        flat = [question for both in questions.values() for question in both]
        num_requests, num_tokens = self._endpoint.cost(flat, REPLY_TOKENS)
        if num_requests:
            messages.log(
                f"{self.name} will judge {len(questions):,} pairs in both orders: {num_requests:,} requests, about "
                f"{num_tokens:,} input tokens, and up to {num_requests * REPLY_TOKENS:,} output tokens (more "
                "if it reasons)"
            )
        replies = self._endpoint.replies(
            flat, longest=REPLY_TOKENS, progress=progress, is_usable=lambda reply: read_verdict(reply) is not None
        )
        verdicts = dict(zip(questions, map(_combine_orders, replies[::2], replies[1::2]), strict=True))
        num_rejected = sum(Failure.REJECTED in map(self._endpoint.failures.get, both) for both in questions.values())
        self._check_coverage(list(verdicts.values()), len(contests), num_rejected)
        self._warn_about_position_bias(list(verdicts.values()))
        return [verdicts.get(index, ContestResult(0.5, True, ("", ""))) for index in range(len(contests))]

    def _check_coverage(self, verdicts: Sequence[ContestResult], total: int, num_rejected: int) -> None:
        """Report pairs without a verdict. Pairs that the server filtered do not count towards
        `MAX_MISSING_VERDICTS`.
        """
        if not (num_missing := sum(verdict.win is None for verdict in verdicts)):
            return
        unusable = [reply for verdict in verdicts for reply in verdict.replies if read_verdict(reply) is None]
        reasons = self._endpoint.describe_failures(unusable)
        problem = f"{self.name} gave no verdict on {num_missing} of {total} pairs ({reasons})"
        if num_missing - num_rejected >= MAX_MISSING_VERDICTS * (total - num_rejected):
            self._endpoint.cache.clear()  # The user may now serve a better judge under the same name.
            hint = "check the judge's server, or use a larger judge; its replies must end with A, B or TIE"
            raise TrainingError(problem, hint)
        messages.warn(f"warning: {problem}; they are left out")

    def _warn_about_position_bias(self, verdicts: Sequence[ContestResult]) -> None:
        # Each response appears in both positions, so an unbiased judge splits these votes evenly.
        decided = [verdict for verdict in verdicts if verdict.win is not None]
        votes = Counter(vote for verdict in decided for vote in map(read_verdict, verdict.replies) if vote != "TIE")
        for position, count in votes.items():
            if count > max(1, POSITION_BIAS * votes.total()):
                messages.warn(
                    f"warning: {self.name} picks position {position} in {count} of {votes.total()} replies, whichever "
                    "response is there; use a larger judge"
                )
                return
        if 2 * (num_flipped := sum(not verdict.agrees for verdict in decided)) > len(decided):
            messages.warn(
                f"warning: {self.name} changes its verdict on {num_flipped} of {len(decided)} pairs when the responses "
                "are swapped; use a larger judge"
            )


def create_judge(judge: Judge | str | None, model: str | None, prompt: str | Path | None) -> Judge | None:
    """Return the judge for the ``judge``, ``judge_model`` and ``judge_prompt`` arguments of `evaluate` or `compare`."""
    if isinstance(judge, str):
        return Judge(judge, model=model, question=prompt)
    if model is not None or prompt is not None:
        raise ConfigError("--judge-model and --judge-prompt need a judge URL", hint="pass the URL with --judge")
    return judge


def read_verdict(reply: str) -> str | None:
    """Return A, B or TIE, or None if the reply has no unambiguous verdict."""
    return {"first": "A", "second": "B", "tie": "TIE", None: None}[parse_judge_verdict(reply)]


def _combine_orders(first: str, second: str) -> ContestResult:
    """Combine the reply that had our response as A with the reply that had it as B."""
    as_a = {"A": 1.0, "B": 0.0, "TIE": 0.5, None: None}[read_verdict(first)]
    as_b = {"A": 0.0, "B": 1.0, "TIE": 0.5, None: None}[read_verdict(second)]
    if as_a is None or as_b is None:  # A single order would carry the judge's position bias.
        return ContestResult(None, None, (first, second))
    return ContestResult((as_a + as_b) / 2, as_a == as_b, (first, second))


def _read_question(path: Path) -> str:
    try:
        return path.read_text("utf-8-sig")
    except (OSError, UnicodeDecodeError) as error:
        raise ConfigError(f"cannot read the judge prompt {path}: {error}", hint="pass a UTF-8 text file") from error


def as_text(prompt: Conversation) -> str:
    """Return a prompt as text without any template, so that runs with different templates can be compared."""
    if isinstance(prompt, str):
        return prompt
    return "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
