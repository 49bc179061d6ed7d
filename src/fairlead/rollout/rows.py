"""Converts between rollouts and the rows of a samples file.

Online training and the `generate`, `score` and `select` commands all use this format. A row contains the ``prompt``
(with ``tools`` and ``columns`` if it has any), one ``response``, its index ``sample`` among the prompt's responses,
whether it ``finished`` before the token limit, and its ``length`` in tokens. A response that contains reasoning is
also split into ``reasoning`` and ``final_answer``, and one that ended in whitespace is repeated as ``unstripped``.
Scoring adds either ``score`` (and ``scores`` by name, if there are several rewards) or the reason why the response was
``discarded``. With tools or an environment, the ``response`` is the last turn, and ``episode`` has all of them.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

from fairlead.data.batching.loader import shuffle_indices
from fairlead.data.rendering.parts import split_response
from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import is_prefilled
from fairlead.data.sources import clip, read_rows
from fairlead.errors import DataError, TrainingError
from fairlead.images.rows import require_images
from fairlead.ops.sampling import stream_key
from fairlead.types import Episode, Prompt, Rollout, Scores

Row = dict[str, Any]

# --- prompts -------------------------------------------------------------------------------------------------------


def select_round_prompts[T](
    prompts: Sequence[T], size: int, number: int, seed: int, order: Callable[[int], Sequence[int]] | None = None
) -> list[T]:
    """Return the ``size`` prompts of round ``number``.

    Rounds cycle through the prompts, which are reshuffled every epoch unless ``order`` returns an epoch's indices.
    """
    selected = list[T]()
    offset = number * size
    while len(selected) < size:
        epoch, position = divmod(offset, len(prompts))
        indices = order(epoch) if order else shuffle_indices(stream_key(seed, "prompts", epoch), len(prompts))
        part = indices[position : position + size - len(selected)]
        selected += [prompts[int(i)] for i in part]
        offset += len(part)
    return selected


def build_prompt_rows(prompts: Sequence[Prompt]) -> list[Row]:
    """Return the prompts as rows of a prompts file, with their extra columns at the top level."""
    return [{**prompt.columns, **_build_prompt_fields(prompt)} for prompt in prompts]


def _build_prompt_fields(prompt: Prompt) -> Row:
    text = prompt.prompt if isinstance(prompt.prompt, str) else list(prompt.prompt)
    return {"prompt": text} | ({"tools": list(prompt.tools)} if prompt.tools else {})


# --- samples -------------------------------------------------------------------------------------------------------


def build_sample_rows(rollouts: Sequence[Rollout], num_samples: int, renderer: Renderer) -> list[Row]:
    """Convert rollouts, ordered by prompt, to rows.

    The plain template has no separator before the response, so there the response keeps its leading whitespace.
    """

    def build_text_fields(rollout: Rollout) -> Row:
        text = get_unstripped_text(rollout, renderer)
        response = text.rstrip() if renderer.template == "plain" else rollout.text
        return {"response": response} | ({"unstripped": text} if text != text.rstrip() else {})

    return [
        {
            **_build_prompt_fields(rollout.prompt),
            **({"columns": dict(rollout.prompt.columns)} if rollout.prompt.columns else {}),
            **({"prompt_fields": dict(rollout.prompt.prompt_fields)} if rollout.prompt.prompt_fields else {}),
            **build_text_fields(rollout),
            **build_reasoning_fields(rollout, renderer),
            **build_episode_fields(rollout),
            "sample": i % num_samples,
            "finished": rollout.finished,
            "length": len(rollout.response_ids),
        }
        for i, rollout in enumerate(rollouts)
    ]


def get_unstripped_text(rollout: Rollout, renderer: Renderer) -> str:
    """Return a response with the whitespace that the model put around it, but without a stop string."""
    text = rollout.unstripped
    if text is None:
        lead = "" if is_prefilled(rollout.prompt.prompt) else renderer.response_lead
        text = renderer.text(rollout.response_ids).removeprefix(lead)
    if text.strip() == rollout.text.strip():
        return text
    return rollout.text if rollout.text[:1].isspace() else text[: len(text) - len(text.lstrip())] + rollout.text


def build_reasoning_fields(rollout: Rollout, renderer: Renderer) -> Row:
    """Return the fields ``reasoning`` and ``final_answer``, or no fields if the response contains no reasoning."""
    parts = split_response(rollout, renderer)
    return {} if parts.reply == rollout.text else {"reasoning": parts.reasoning, "final_answer": parts.reply}


def build_episode_fields(rollout: Rollout) -> Row:
    """Return the field ``episode``, or no field for a response without tools or an environment."""
    if (episode := rollout.episode) is None:
        return {}
    counts = {name: episode.counts.get(name, 0) for name in ("calls", "failures")} if rollout.prompt.tools else {}
    score = {} if episode.score is None else {"score": episode.score}
    details = {"malformed": episode.counts.get("malformed"), "metrics": dict(episode.metrics), "error": episode.error}
    details = {name: value for name, value in details.items() if value}
    return {"episode": {"messages": list(episode.messages), "ending": episode.ending, **counts, **score, **details}}


def is_sample(row: Mapping[str, Any]) -> bool:
    return {"prompt", "response", "sample", "finished"} <= row.keys()


def read_samples(path: str | Path) -> list[Row]:
    """Read a samples file. Raises DataError, with the file and line, for a row that is not a sample."""
    samples: list[Row] = []
    for row in read_rows(path):
        data = row.data
        field_types = {"response": str, "sample": int, "finished": bool}
        if not is_sample(data):
            raise DataError(
                f"{row.place}: a sample needs the fields prompt, response, sample and finished, got {', '.join(data)}",
                hint="use a file written by `fairlead generate`",
            )
        for name, kind in field_types.items():
            if not isinstance(data[name], kind):
                raise DataError(f"{row.place}: {name} must be {kind.__name__}, got {clip(data[name])}")
        if not isinstance(data["prompt"], str | list):
            raise DataError(f"{row.place}: prompt must be a string or a list of messages, got {clip(data['prompt'])}")
        require_images(data["prompt"], row.place)
        samples.append(dict(data))
    return samples


def count_samples_per_prompt(rows: Sequence[Row]) -> list[int]:
    """Return the number of samples of each prompt, in the order of the rows."""
    counts: list[int] = []
    for i, row in enumerate(rows):
        previous = rows[i - 1] if i else {}
        if i and row["prompt"] == previous["prompt"] and row["sample"] > previous["sample"]:
            counts[-1] += 1
        else:
            counts.append(1)
    return counts


def rows_to_rollouts(rows: Sequence[Row], renderer: Renderer) -> list[Rollout]:
    """Convert rows back to rollouts for scoring.

    Responses are stripped as a sampler strips them, and tokenised by ``renderer``. The rollouts have no prompt IDs
    and no log-probabilities.
    """
    prompts = [
        Prompt(
            row["prompt"] if isinstance(row["prompt"], str) else tuple(row["prompt"]),
            row.get("columns") or {},
            tuple(row.get("tools") or ()),
            place=f"sample {number}",
            prompt_fields=row.get("prompt_fields") or {},
        )
        for number, row in enumerate(rows, start=1)
    ]
    texts = [row["response"].rstrip() if is_prefilled(row["prompt"]) else row["response"].strip() for row in rows]
    rollouts: list[Rollout] = []
    for prompt, row, text in zip(prompts, rows, texts, strict=True):
        ids = renderer.sampled_ids(prompt, text, finished=row["finished"])
        unstripped = row.get("unstripped") or row["response"]
        episode = row.get("episode") and Episode(tuple(row["episode"]["messages"]), row["episode"]["ending"], {})
        rollout = Rollout(prompt, (), ids, (), row["finished"], text, unstripped=unstripped, episode=episode)
        reply = row.get("final_answer")
        if "reasoning" in row and isinstance(reply, str) and text.endswith(reply):
            rollout = replace(rollout, reply_start=len(text) - len(reply))
        rollouts.append(rollout)
    return rollouts


# --- scores --------------------------------------------------------------------------------------------------------


def score_kept(
    reward: Callable[[Sequence[Rollout]], Scores], rollouts: Sequence[Rollout], reasons: Sequence[str | None]
) -> Scores:
    """Score the responses that were not discarded, and give the others NaN.

    Raises TrainingError if all were discarded.
    """
    kept = [i for i, reason in enumerate(reasons) if reason is None]
    if not kept:
        raise TrainingError(
            f"all {len(rollouts)} responses of the round were discarded: {dict(Counter(reasons))}; the first response "
            f"is {[rollout.text[:200] for rollout in rollouts[:1]]}",
            hint="check the discard rules and some of the policy's responses",
        )
    scores = reward([rollouts[i] for i in kept])
    if len(kept) == len(rollouts):
        return scores

    def pad_with_nan(values: Sequence[float]) -> tuple[float, ...]:
        padded = [math.nan] * len(rollouts)
        for i, value in zip(kept, values, strict=True):
            padded[i] = value
        return tuple(padded)

    parts = {name: pad_with_nan(values) for name, values in scores.parts.items()}
    return Scores(pad_with_nan(scores.values), parts=parts, missing=tuple(kept[index] for index in scores.missing))


def discard_missing(scores: Scores) -> Scores:
    """Replace the placeholders of unscored responses with NaN, so that they are treated as discarded."""
    return replace(scores, values=tuple(math.nan if i in scores.missing else v for i, v in enumerate(scores.values)))


def build_scored_rows(
    rows: Sequence[Row], rollouts: Sequence[Rollout], scores: Scores, reasons: Sequence[str | None]
) -> Iterator[Row]:
    """Yield each row with its cleaned response and either its score or the reason why it was discarded."""
    reasons = [reason or ("no score" if i in scores.missing else None) for i, reason in enumerate(reasons)]
    for i, (row, rollout) in enumerate(zip(rows, rollouts, strict=True)):
        cleaned = {"response": rollout.text, "finished": rollout.finished, "length": len(rollout.response_ids)}
        scored = row | cleaned if rollout.text not in (row["response"], row["response"].strip()) else dict(row)
        scored["score"] = None if reasons[i] else scores.values[i]
        if reasons[i]:
            scored["discarded"] = reasons[i]
        elif scores.parts:
            scored["scores"] = {name: values[i] for name, values in scores.parts.items()}
        yield scored


def compute_discard_rates(reasons: Sequence[str | None]) -> dict[str, float]:
    """Return the fraction of responses that were discarded, in total and by reason."""
    counts = Counter(reason for reason in reasons if reason is not None)
    if not counts:
        return {}
    rates = {f"discarded/{reason}": count / len(reasons) for reason, count in sorted(counts.items())}
    return {"discarded": sum(counts.values()) / len(reasons), **rates}
