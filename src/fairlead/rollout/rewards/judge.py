"""An LLM judge as a reward: a model at an OpenAI-compatible URL scores each response against a rubric."""

from __future__ import annotations

import json
import os
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any

from fairlead.data.rendering.parts import split_response
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.endpoint import Endpoint, Failure
from fairlead.rollout.rewards.settings import JudgeSource
from fairlead.rollout.rewards.validate import fill_missing
from fairlead.types import Episode, Rollout, Scores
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

_DELIMITER = re.compile(r"<(?=\s*/?\s*(?:request|response)(?:\s[^<>]*)?>)", re.I)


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
        "total; repeated responses are cached" + (", and each group of a round needs only one request" * source.rank)
    )


class JudgeReward:
    """Scores responses from 1 to `max_score`. The judge sees the final answer or the whole episode, but no reasoning.

    A response that the judge fails to score is listed in `Scores.missing` and gets the mean score of its prompt.
    """

    def __init__(self, source: JudgeSource, renderer: Renderer, cache_file: Path | None = None) -> None:
        self.name = source.called
        self.max_score = source.max_score
        self.ranks_groups = source.rank
        self._renderer = renderer
        self.rubric = read_rubric(source.rubric)
        self.endpoint = Endpoint(source.judge, source.model, concurrency=source.concurrency, cache_file=cache_file)

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        return self.score_others(rollouts, {})

    def score_others(self, rollouts: Sequence[Rollout], known: Mapping[int, float]) -> Scores:
        """Return the ``known`` scores by index, and ask for each of the others."""
        questions = {index: self._build_question(each) for index, each in enumerate(rollouts) if index not in known}
        replies = dict(zip(questions, self._ask(list(questions.values())), strict=True))
        scores = [known[index] if index in known else self._parse(replies[index]) for index in range(len(rollouts))]
        if missing := tuple(index for index, score in enumerate(scores) if score is None):
            reasons = self.endpoint.describe_failures([replies[index] for index in missing])
            problem = f"the judge did not score {len(missing)} of {len(scores)} responses ({reasons})"
            # One filtered prompt can fill a small batch. Stopping would not help, because it is filtered every time.
            is_one_rejected_prompt = all(
                self.endpoint.failures.get(questions[index]) is Failure.REJECTED
                and rollouts[index].prompt.prompt == rollouts[missing[0]].prompt.prompt
                for index in missing
            )
            if len(missing) > MAX_FAILED * len(scores) and not is_one_rejected_prompt:
                raise TrainingError(problem, hint="check the judge's server, or use a larger judge or a simpler rubric")
            messages.warn(f"warning: {problem}; they count as average")
        midpoint = (1 + self.max_score) / 2  # This remains only if the whole batch is unscored.
        values = tuple(midpoint if score is None else score for score in scores)
        failed = tuple(float(score is None) for score in scores)
        return fill_missing(Scores(values, parts={"failed": failed}, missing=missing), rollouts)

    def prepare_prefetch(self, rollouts: Sequence[Rollout]) -> Callable[[], object]:
        """Return a function that caches the replies for ``rollouts``. Another thread may call it, as it uses no
        tokenizer.
        """
        return partial(self._ask, [self._build_question(rollout) for rollout in rollouts])

    def _ask(self, questions: Sequence[str]) -> list[str]:
        return self.endpoint.replies(
            questions, longest=REPLY_TOKENS, is_usable=lambda reply: self._parse(reply) is not None
        )

    def _parse(self, reply: str) -> float | None:
        return parse_judge_score(reply, self.max_score)

    def _build_question(self, rollout: Rollout) -> str:
        prompt, response = self.describe(rollout)
        return QUESTION.format(rubric=self.rubric, prompt=prompt, response=response, highest=self.max_score)

    def describe(self, rollout: Rollout) -> tuple[str, str]:
        """Return the request and the response as the judge reads them."""
        prompt = rollout.prompt.prompt
        if not isinstance(prompt, str):
            prompt = "\n\n".join(f"{turn['role']}: {turn['content']}" for turn in prompt)
        if rollout.episode is None:
            response = split_response(rollout, self._renderer).reply
        else:
            response = _describe_episode(rollout.episode)
            if tools := [json.dumps(tool.get("function", tool), ensure_ascii=False) for tool in rollout.prompt.tools]:
                prompt += "\n\nThe assistant has these tools:\n" + "\n".join(tools)
        return prompt, _DELIMITER.sub("&lt;", response)  # A policy must not learn to write outside its block.


def _describe_episode(episode: Episode) -> str:
    """Each message is one line of JSON, so the policy cannot write text that looks like the result of a tool."""
    lines = ["The response is this whole episode, with one message per line:"]
    for message in episode.messages:
        fields: dict[str, Any] = {name: value for name in ("role", "name", "content") if (value := message.get(name))}
        if calls := message.get("tool_calls"):
            fields["tool_calls"] = [call["function"] for call in calls]
        lines.append(json.dumps(fields, ensure_ascii=False))
    if episode.ending != "answered":
        lines.append(f"The episode ended early, with the reason {episode.ending}.")
    return "\n".join(lines)
