"""`fairlead compare`: responses of several models side by side, with win rates and Bradley-Terry strengths."""

from __future__ import annotations

import hashlib
import itertools
import json
from collections.abc import Mapping, Sequence
from contextlib import nullcontext
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np

from fairlead.errors import ConfigError, ModelError
from fairlead.evaluation.alike import apply_settings, ask_like, choose_prompting, describe_instructions
from fairlead.evaluation.data import Data, load_prompts, read_agent_rows
from fairlead.evaluation.evaluate import check_sampling
from fairlead.evaluation.judged import list_outcomes
from fairlead.evaluation.metric import add_metric, keep_applicable
from fairlead.evaluation.opening import get_starting_model, list_paths, load_policy, open_model, open_runs
from fairlead.evaluation.prompting import METRIC
from fairlead.evaluation.responses import (
    NUM_PROMPTS,
    TEMPERATURE,
    TOP_P,
    EvaluatedRun,
    EvaluationPlan,
    ScoreSource,
    as_text,
    sample_responses,
    score_responses,
    warn_of_cut_responses,
)
from fairlead.images.processor import SIZE_KEY
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.diagnostics.strengths import estimate_strengths
from fairlead.results.diagnostics.win_rates import (
    Outcome,
    compare_by_score,
    estimate_controlled_win_rate,
    estimate_win_rate,
)
from fairlead.results.report.page import render, write
from fairlead.results.tracking import ProgressLines
from fairlead.results.tracking.results import RESULTS_FOLDER
from fairlead.rollout.pairwise_judge import Contest, Judge, create_judge
from fairlead.rollout.reply_cache import keep_replies_until_done
from fairlead.rollout.rewards.settings import describe_reward
from fairlead.run.arguments import Location, read_settings
from fairlead.types import Rollout
from fairlead.utils import messages
from fairlead.utils.devices import pick_device
from fairlead.utils.files import atomic_write, is_own_page, refuse_overwrite

SCORE = "reward"


@dataclass(frozen=True, slots=True)
class Comparison:
    """The responses of several models, and their win rates against each other."""

    models: tuple[str, ...]
    prompts: tuple[str, ...]
    answers: tuple[tuple[str, ...], ...]
    """For each model, one response per prompt."""
    decided_by: str | None
    """The name of the judge or reward, or None if the responses were not scored."""
    scores: tuple[tuple[float, ...], ...] | None
    """For each response, its reward score or, with a judge, the fraction of its comparisons that it won."""
    wins: dict[tuple[int, int], Estimate]
    """The win rate of model a against model b, by (a, b). A tie counts as half."""
    strength: tuple[Estimate, ...]
    """Each model's mean win probability against the others, under a Bradley-Terry model."""
    folder: Path
    lc_wins: dict[tuple[int, int], Estimate] = field(default_factory=dict[tuple[int, int], Estimate])
    """The length-controlled form of ``wins``."""
    lc_strength: dict[int, Estimate] = field(default_factory=dict[int, Estimate])
    """The mean of each model's length-controlled win rates, by its index."""

    def as_dict(self) -> dict[str, Any]:
        """Return the contents of comparison.json, in which win rates are keyed as "A > B"."""
        names = self.models
        wins, lc_wins = (
            {f"{names[a]} > {names[b]}": estimate.as_dict() for (a, b), estimate in rates.items()}
            for rates in (self.wins, self.lc_wins)
        )
        rows = [
            {
                "prompt": prompt,
                "answers": {name: self.answers[m][i] for m, name in enumerate(names)},
                **({"scores": {name: self.scores[m][i] for m, name in enumerate(names)}} if self.scores else {}),
            }
            for i, prompt in enumerate(self.prompts)
        ]
        strength = {name: rate.as_dict() for name, rate in zip(names, self.strength, strict=False)}
        lc_strength = {names[a]: rate.as_dict() for a, rate in self.lc_strength.items()}
        rates = {"strength": strength, "lc_strength": lc_strength, "wins": wins, "lc_wins": lc_wins}
        return {"decided_by": self.decided_by, **rates, "rows": rows}


def compare(
    models: Location | Sequence[Location],
    prompts: Data,
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    judge: Judge | str | None = None,
    judge_model: str | None = None,
    judge_prompt: str | Path | None = None,
    reward: ScoreSource | None = None,
    num_prompts: int = NUM_PROMPTS,
    max_new_tokens: int | None = None,
    temperature: float | None = None,
    top_p: float = TOP_P,
    seed: int = 0,
    device: str = "auto",
    out: str | Path | None = None,
) -> Comparison:
    """Sample a response from each model to the same prompts, and report which model wins.

        fairlead.compare(["runs/dpo", "runs/sft"], "questions.jsonl", reward="runs/reward")

    The responses and the win rates are those of `evaluate`, for every two models. Responses are saved as each model
    finishes, so an interrupted call resumes.

    Args:
        models: runs, `RunResult` objects, folders, files or Hub IDs. A single run is compared with the model that its
            training started from.
        prompts: a file, a prepared folder, a Hub ID, or rows. The first ``num_prompts`` that fit every model are used.
        settings: overrides those of the run, such as `data.columns`, `data.system_prompt` and `train.metric`.
        judge: the URL of an LLM judge, which compares every two responses to a prompt.
        judge_model: the name of the judge's model on its server. The default is the first one listed.
        judge_prompt: a file with the judge's prompt, using the placeholders $prompt, $a and $b.
        reward: a reward whose scores decide instead. With neither, the run's `train.metric` decides, if it has one.
        max_new_tokens: the length limit of a response. The default is the run's, or else 64.
        temperature, top_p, seed: how every model samples. The default temperature is 1, or 0 if `train.metric` decides.
        device: where the models run, such as "cpu" or "cuda". "auto" uses a GPU if there is one.
        out: the folder for the responses, comparison.json and comparison.html. The default is `runs/compared`.
    """
    if judge is not None and reward is not None:
        raise ConfigError("--judge and --reward are mutually exclusive", hint="pass only one of them")
    judge = create_judge(judge, judge_model, judge_prompt)
    check_sampling(temperature, num_prompts=num_prompts, max_new_tokens=max_new_tokens)
    overrides = read_settings(settings) | ({} if max_new_tokens is None else {"max_new_tokens": max_new_tokens})
    runs = _open_policies(list_paths(models), overrides)
    folder = Path(out) if out is not None else RESULTS_FOLDER.parent / "compared"
    refuse_overwrite(folder / "comparison.json", is_own=lambda _: (folder / "answers").is_dir())
    refuse_overwrite(folder / "comparison.html", is_own=is_own_page)

    prompting = choose_prompting(runs, messages.log)
    toolbox = prompting.create_toolbox()
    rows = prompts if toolbox is None or toolbox.agent is None else read_agent_rows(prompts, num_prompts)
    fitting = load_prompts(rows, runs, prompting.max_new_tokens, num_prompts, {})
    if not fitting:
        raise ConfigError("there are no prompts to compare on", hint="check --prompts and --num-prompts")

    given = {} if reward is None else {SCORE: reward}
    is_asked_for = METRIC in prompting.given and prompting.metric is not None
    if is_asked_for and (reward is not None or judge is not None):
        raise ConfigError(f"{METRIC} cannot be combined with --judge or --reward", hint="pass only one of them")
    scores, metric = add_metric(given, prompting, messages.log) if judge is None else (given, None)
    scores = keep_applicable(scores, None if given or is_asked_for else metric, runs[0], fitting)
    metric = metric if metric in scores else None

    if temperature is None:  # The verdict's figure is that of the greedy responses.
        temperature = TEMPERATURE if metric is None or top_p != TOP_P else 0.0

    with toolbox or nullcontext(), keep_replies_until_done(folder / "comparison.json") as cache:
        plan = EvaluationPlan(
            prompts=fitting,
            pairs=[],
            demonstrations=[],
            scores=scores,
            win_score=next(iter(scores), None),
            sampling=prompting.build_sampling(temperature, top_p=top_p),
            draws=1,
            seed=seed,
            device=pick_device(device),
            counts={},
            progress=ProgressLines(),
            judge=judge and judge.with_cache(cache),
            judge_cache=cache,
            toolbox=toolbox,
            max_turns=prompting.responses.max_turns,
        )
        comparison = _compare_runs(runs, plan, metric if reward is None else describe_reward(reward), folder)
    with atomic_write(folder / "comparison.json") as file:
        file.write(json.dumps(comparison.as_dict(), ensure_ascii=False, indent=1).encode("utf-8", "replace"))
    write(folder / "comparison.html", render("fairlead.evaluation", "comparison.html", {"comparison": comparison}))
    return comparison


def _compare_runs(runs: Sequence[EvaluatedRun], plan: EvaluationPlan, reward: str | None, folder: Path) -> Comparison:
    """``reward`` describes the plan's reward, if it has one."""
    names = tuple(run.name if [r.name for r in runs].count(run.name) == 1 else run.path for run in runs)
    judge = plan.judge
    responses: list[list[Rollout]] = []
    scores: list[list[float]] = []
    for run in runs:
        rollouts, by_name = _respond(run, plan, folder / "answers")
        warn_of_cut_responses(run, rollouts, plan.sampling)
        responses.append(rollouts)
        scores += by_name.values()

    texts = tuple(tuple(rollout.text for rollout in rollouts) for rollouts in responses)
    prompt_texts = tuple(as_text(prompt.prompt) for prompt in plan.prompts)
    outcomes: dict[tuple[int, int], list[Outcome]] = {}
    for a, b in itertools.combinations(range(len(runs)), 2):
        if reward is not None:
            sides = ([[scored] for scored in zip(texts[model], scores[model], strict=True)] for model in (a, b))
            outcomes[a, b] = compare_by_score(*sides)
        elif judge is not None:
            contests = [*map(Contest, prompt_texts, texts[a], texts[b])]
            outcomes[a, b] = list_outcomes(contests, judge(contests, progress=plan.progress))
        else:
            return Comparison(names, prompt_texts, texts, None, None, {}, (), folder)
        outcomes[b, a] = [Outcome(prompt, 1 - win, -difference) for prompt, win, difference in outcomes[a, b]]
    outcomes = {pair: outcomes[pair] for pair in sorted(outcomes) if outcomes[pair]}
    table = np.full((len(prompt_texts), len(runs), len(runs)), np.nan)
    for (a, b), decided in outcomes.items():
        table[[each.prompt for each in decided], a, b] = [each.win for each in decided]
    if judge is not None:
        num_decided = (~np.isnan(table)).sum(2)
        scores = np.where(num_decided, np.nansum(table, 2) / np.maximum(num_decided, 1), 0.5).T.tolist()
    control = partial(estimate_controlled_win_rate, seed=plan.seed)
    return Comparison(
        names,
        prompt_texts,
        texts,
        reward or (judge and judge.name),
        tuple(map(tuple, scores)),
        {pair: estimate_win_rate(decided) for pair, decided in outcomes.items()},
        tuple(estimate_strengths(table, seed=plan.seed)),
        folder,
        {pair: control(decided) for pair, decided in outcomes.items()},
        {a: control(*(outcomes[pair] for pair in outcomes if pair[0] == a)) for a in dict(outcomes.keys())},
    )


def _open_policies(paths: Sequence[str], overrides: Mapping[str, Any]) -> list[EvaluatedRun]:
    runs = open_runs(paths)
    if reward_models := [run.name for run in runs if run.role != "policy"]:
        raise ModelError(
            f"{', '.join(reward_models)}: a reward model cannot generate responses",
            hint="pass it with --reward to score the other models",
        )
    if len(paths) == 1 and (start := get_starting_model(runs[0])) is not None:
        messages.log(f"comparing {runs[0].name} with {start}, the model that its training started from")
        runs.append(open_model(start, runs))
    if len(runs) < 2:
        raise ConfigError(
            f"compare needs at least two models, got {', '.join(run.name for run in runs) or 'none'}",
            hint="add a different run, folder or Hub ID",
        )

    for index in range(len(runs)):
        runs[index] = ask_like(runs[index], runs)
    runs = [apply_settings(run, overrides) for run in runs]
    if notice := describe_instructions(runs):
        messages.log(notice)
    return runs


def _respond(run: EvaluatedRun, plan: EvaluationPlan, folder: Path) -> tuple[list[Rollout], dict[str, list[float]]]:
    """Return the responses and their scores. Episodes are not saved, because a tool may give another result later."""
    folder.mkdir(parents=True, exist_ok=True)  # It also marks the output as this command's.
    if plan.toolbox is not None:
        sampled = sample_responses(run, plan, load_policy(run, plan.device), draws=1)
        return sampled.rollouts, sampled.scores
    rollouts = _load_or_sample(run, plan, folder)
    return rollouts, {name: list(score_responses(run, plan, name, rollouts).values) for name in plan.scores}


def _load_or_sample(run: EvaluatedRun, plan: EvaluationPlan, folder: Path) -> list[Rollout]:
    """Return one response per prompt, reusing those of an earlier call with the same model and settings.

    Scores are not saved, because a reward can change while its name stays the same.
    """
    prompts = [as_text(prompt.prompt) for prompt in plan.prompts]
    identity = [
        run.saved.fingerprint,
        run.recipe.model.model_dump(mode="json", include={"dtype", "quantize"}),
        prompts,
        run.renderer(plan.sampling.max_new_tokens).prompt_ids(plan.prompts),
        run.tokenizer.init_kwargs.get(SIZE_KEY),
        asdict(plan.sampling),
        plan.seed,
    ]
    key = hashlib.sha256(json.dumps(identity, default=str).encode("utf-8", "surrogatepass")).hexdigest()[:16]
    path = folder / f"{run.name}-{key}.jsonl"
    if path.is_file():
        return [
            Rollout(prompt, tuple(row["prompt_ids"]), tuple(row["response_ids"]), (), row["finished"], row["response"])
            for prompt, row in zip(plan.prompts, map(json.loads, path.read_bytes().splitlines()), strict=True)
        ]

    rollouts = sample_responses(run, replace(plan, scores={}), load_policy(run, plan.device), draws=1).rollouts
    rows = [
        {"prompt": text, "response": rollout.text, "finished": rollout.finished}
        | {"prompt_ids": rollout.prompt_ids, "response_ids": rollout.response_ids}
        for text, rollout in zip(prompts, rollouts, strict=True)
    ]
    with atomic_write(path) as file:
        file.write("".join(json.dumps(row, ensure_ascii=False) + "\n" for row in rows).encode("utf-8", "replace"))
    return rollouts
