"""An LLM judge as a reward: a model at an OpenAI-compatible URL scores each response against a rubric."""

from __future__ import annotations

import os
import re
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from fairlead.data.rendering.parts import split_response
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.endpoint import Endpoint, Failure
from fairlead.rollout.rewards.settings import JudgeSource
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.types import Rollout, Scores
from fairlead.utils import messages
from fairlead.utils.label_parsing import parse_judge_score

QUESTION = """\
Rate the response by this rubric: {rubric}

<request>
{prompt}
</request>

<response>
{response}
</response>

How well does the response meet the rubric, from 1 (not at all) to {highest} (fully)? Reply with the number only."""
REPLY_TOKENS = 64
"""The initial token limit of a reply. It is raised for judges that reason first."""
MAX_FAILED = 0.5
"""The run stops if a larger fraction of a batch gets no score."""

_DELIMITER = re.compile(r"<(?=\s*/?\s*(?:request|response)\s*>)", re.I)


def read_rubric(rubric: str | os.PathLike[str]) -> str:
    """Return the text of a rubric, which is given either directly or as the path of a file."""
    text = os.fspath(rubric)
    if not isinstance(rubric, str) or os.path.isfile(text) or re.fullmatch(r"\S+\.(txt|md)", text):
        try:
            text = Path(text).expanduser().read_text("utf-8-sig")
        except (OSError, UnicodeDecodeError) as error:
            raise ConfigError(
                f"cannot read the rubric {rubric}: {error}", hint="pass a UTF-8 text file, or the rubric itself"
            ) from error
    if not text.strip():
        raise ConfigError(f"the rubric {os.fspath(rubric)!r} is empty", hint="describe what makes a response good")
    return text.strip()


def describe_cost(source: JudgeSource, num_responses: int, tokens_per_sample: int) -> str:
    """Return a sentence that estimates the requests and input tokens of a run, at four characters per token."""
    tokens = (len(QUESTION) + len(read_rubric(source.rubric))) // 4 + tokens_per_sample
    return (
        f"the judge will get up to {num_responses:,} requests, with about {num_responses * tokens:,} input tokens in "
        "total; repeated responses are cached"
    )


class JudgeReward:
    """Scores responses from 1 to `max_score`. The judge sees the final answer, but not the policy's reasoning.

    A response that the judge fails to score is listed in `Scores.missing` and gets the mean score of its prompt.
    """

    def __init__(self, source: JudgeSource, renderer: Renderer) -> None:
        self.name = source.called
        self._max_score = source.max_score
        self._renderer = renderer
        self._rubric = read_rubric(source.rubric)
        self._endpoint = Endpoint(source.judge, source.model, concurrency=source.concurrency)

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        questions = [self._build_question(rollout) for rollout in rollouts]
        replies = self._ask(questions)
        scores = [self._parse(reply) for reply in replies]
        if missing := tuple(index for index, score in enumerate(scores) if score is None):
            reasons = self._endpoint.describe_failures([replies[index] for index in missing])
            problem = f"the judge did not score {len(missing)} of {len(scores)} responses ({reasons})"
            # One filtered prompt can fill a small batch. Stopping would not help, because it is filtered every time.
            is_one_rejected_prompt = all(
                self._endpoint.failures.get(questions[index]) is Failure.REJECTED
                and rollouts[index].prompt.prompt == rollouts[missing[0]].prompt.prompt
                for index in missing
            )
            if len(missing) > MAX_FAILED * len(scores) and not is_one_rejected_prompt:
                raise TrainingError(problem, hint="check the judge's server, or use a larger judge or a simpler rubric")
            messages.warn(f"warning: {problem}; they count as average")
        midpoint = (1 + self._max_score) / 2  # This remains only if the whole batch is unscored.
        values = tuple(midpoint if score is None else score for score in scores)
        failed = tuple(float(score is None) for score in scores)
        return fill_missing(Scores(values, parts={"failed": failed}, missing=missing), rollouts)

    def prepare_prefetch(self, rollouts: Sequence[Rollout]) -> Callable[[], object]:
        """Return a function that caches the replies for ``rollouts``. Another thread may call it, as it uses no
        tokenizer.
        """
        return partial(self._ask, [self._build_question(rollout) for rollout in rollouts])

    def _ask(self, questions: Sequence[str]) -> list[str]:
        return self._endpoint.replies(
            questions, longest=REPLY_TOKENS, is_usable=lambda reply: self._parse(reply) is not None
        )

    def _parse(self, reply: str) -> float | None:
        return parse_judge_score(reply, self._max_score)

    def _build_question(self, rollout: Rollout) -> str:
        prompt = rollout.prompt.prompt
        if not isinstance(prompt, str):
            prompt = "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
        response = split_response(rollout, self._renderer).reply
        response = _DELIMITER.sub("&lt;", response)  # A policy must not learn to write outside its block.
        return QUESTION.format(rubric=self._rubric, prompt=prompt, response=response, highest=self._max_score)
