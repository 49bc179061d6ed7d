"""The feedback loop of a labelling task: train on all its labels, then compare the new model with the previous one.

Every round starts again from the first model. Keeping all pairs and restarting does better than continuing the policy
on the newest pairs (Wolf et al. 2025, "Reward Model Overoptimisation in Iterated RLHF").
"""

from __future__ import annotations

import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any

from fairlead.apps.studio import sampling
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.workspace import Workspace
from fairlead.config.files import parse_override
from fairlead.data.heldout import prompt_key
from fairlead.data.records import load_records
from fairlead.data.sources import write_jsonl
from fairlead.data.sources.labels import OTHER_CHOICES, SKIP
from fairlead.errors import ConfigError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.diagnostics.statistics import MIN_PROMPTS, Estimate
from fairlead.results.diagnostics.win_rates import Outcome, estimate_win_rate
from fairlead.types import Prompt

DEFAULT_GENERATION = ("data.limit=100", "max_new_tokens=256", "temperature=0.7")
"""The sampling settings of a task whose responses were all uploaded."""
MAX_FURTHER_VOTES = 1000
"""Two models that would need more votes than this to be told apart count as about equal."""


def start_round(workspace: Workspace, task: str, start: str, settings: str = "") -> str:
    """Start DPO on all labels, followed by new comparisons for the task. Return the name of the new run.

    ``start`` is the model to train, and ``settings`` are those of the training.
    """
    labels = workspace.labels
    if not start:
        raise ConfigError("the round has no model to start from", hint="name the model that wrote the responses")
    rounds = [name for name in labels.read_note(task, "rounds", []) if (workspace.folder / name / "model").is_dir()]
    request = {"stage": "dpo", "task": task, "model": start, "settings": settings}
    name, arguments = workspace.build_train_command(request, f"{task}-round-{len(rounds) + 1}")
    prompts, generation = _choose_prompts(labels, task)
    write_jsonl(file := workspace.samples_folder / f"{name}-prompts.jsonl", [{"prompt": each} for each in prompts])
    usable = [each for each in rounds if read_verdict(workspace.folder / each).is_usable]
    previous = usable[-1] if usable else start
    models = {previous: workspace.resolve_model(previous), name: str(workspace.folder / name)}
    training = [(arguments, str(workspace.folder / name / "model"))]
    sampling.sample(
        workspace.commands, labels, task, models, str(file), generation, folder=workspace.samples_folder, first=training
    )
    labels.write_note(task, "start", start)
    labels.write_note(task, "rounds", [*rounds, name])
    return name


def _choose_prompts(labels: Labels, task: str) -> tuple[list[Any], list[str]]:
    """Return the prompts of a round, and its sampling settings. Prompts that the task has not used yet come first."""
    used = {_get_key(prompt): prompt for _, prompt, _ in labels.items(task)}
    used |= {_get_key(prompt): prompt for prompt, _ in labels.read_note(task, "identical", [])}
    file, settings = labels.read_note(task, "generation", (None, DEFAULT_GENERATION))
    values = dict(parse_override(each) for each in settings if "=" in each)
    prompts = list(used.values())
    if file is not None:
        records = load_records(
            file, Prompt, format=values.get("data.format", "auto"), columns=values.get("data.columns")
        )[0]
        prompts = [each.prompt for each in records if prompt_key(each) not in used] or prompts
    others = [each for each in settings if each.partition("=")[0] not in ("data.limit", "data.format", "data.columns")]
    return prompts[: values.get("data.limit")], others


def _get_key(prompt: Any) -> str:
    return prompt_key(Prompt(prompt))


def measure_win_rates(labels: Labels, task: str, get_age: Callable[[str], float]) -> list[dict[str, Any]]:
    """Return the win rate of the newer model for each pair of models in a task, the most recent pair first.

    A tie, "both are bad" and identical responses count as half a win. ``get_age`` returns when a model was trained.
    """
    first_pairs: dict[str, frozenset[str]] = {}
    for _, prompt, answers in labels.items(task):
        first_pairs.setdefault(_get_key(prompt), frozenset(str(answer.get("model")) for answer in answers))
    numbers: dict[str, int] = {}
    by_pair = defaultdict[tuple[str, str], list[tuple[str, float, bool]]](list)

    def add(prompt: Any, models: Sequence[str], winner: str | None, *, is_vote: bool) -> None:
        if len(models) == 2 and all(models) and models[0] != models[1]:
            known = next((pair for pair in by_pair if {*pair} == {*models}), None)
            old, new = known or sorted(models, key=get_age)
            by_pair[old, new].append((_get_key(prompt), 0.5 if winner is None else float(winner == new), is_vote))

    for vote in {(vote["item"], vote["person"]): vote for vote in labels.votes(task)}.values():
        models = [answer.get("model") for answer in vote["answers"]]
        if vote["choice"] != SKIP:
            winner = None if vote["choice"] in OTHER_CHOICES else models[int(vote["choice"])]
            add(vote["prompt"], models, winner, is_vote=True)
    for prompt, models in labels.read_note(task, "identical", []):
        add(prompt, models, None, is_vote=False)
    results: list[dict[str, Any]] = []
    for (old, new), rows in sorted(by_pair.items(), key=lambda item: get_age(item[0][1]), reverse=True):
        rate = estimate_win_rate([Outcome(numbers.setdefault(key, len(numbers)), win, 0) for key, win, _ in rows])
        reused = {key for key, *_ in rows if first_pairs.get(key, {old, new}) != {old, new}}
        counts = {"votes": sum(is_vote for *_, is_vote in rows), "reused_prompts": len(reused)}
        counts["identical"] = len(rows) - counts["votes"]
        results.append({"new": new, "old": old, "rate": rate.as_dict(), **counts, **_conclude(rate)})
    return results


def _conclude(rate: Estimate) -> Mapping[str, Any]:
    """Return the `result`, and the `further_votes` on other prompts that would settle it if the rate stays as it is."""
    count = rate.n or 0
    lead = abs(rate.mean - 0.5)
    if count >= MIN_PROMPTS and (rate.is_above(0.5) or rate.is_below(0.5)):
        return {"result": "better" if rate.mean > 0.5 else "worse", "further_votes": 0}
    if count < MIN_PROMPTS or rate.low is None or rate.high is None:
        return {"result": "too few votes", "further_votes": MIN_PROMPTS - count}
    margin = rate.mean - rate.low if rate.mean > 0.5 else rate.high - rate.mean
    further = max(1, math.ceil(count * (margin / lead) ** 2) - count) if lead else math.inf
    if further > MAX_FURTHER_VOTES:
        return {"result": "no difference so far", "further_votes": None}
    return {"result": "not settled", "further_votes": further}
