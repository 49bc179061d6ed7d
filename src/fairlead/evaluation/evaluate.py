"""`fairlead evaluate`: measures policies on held-out prompts, and reward models on held-out pairs.

What is measured depends on a model's role, not on the algorithm that trained it.
"""

from __future__ import annotations

import os
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import nullcontext
from pathlib import Path
from typing import Any

from fairlead.config.files import suggest
from fairlead.errors import ConfigError, FairleadError, ModelError
from fairlead.evaluation.alike import apply_settings, ask_like, choose_prompting, describe_instructions
from fairlead.evaluation.data import Data, DataSources, read_agent_rows
from fairlead.evaluation.judged import measure_judge_accuracy
from fairlead.evaluation.metric import add_metric, keep_applicable
from fairlead.evaluation.opening import (
    find_common_starting_model,
    list_paths,
    open_model,
    open_runs,
    write_origin,
)
from fairlead.evaluation.policies import evaluate_best_of, evaluate_policy, evaluate_reference, serialize_estimates
from fairlead.evaluation.prompting import METRIC
from fairlead.evaluation.responses import (
    NUM_PROMPTS,
    TEMPERATURE,
    TOP_P,
    EvaluatedRun,
    EvaluationPlan,
    ScoreSource,
)
from fairlead.evaluation.reward_models import evaluate_reward_model, select_label
from fairlead.evaluation.tasks import find_harness
from fairlead.results.tracking import ProgressLines
from fairlead.rollout.engines import Engine, require_engine
from fairlead.rollout.pairwise_judge import Judge, create_judge
from fairlead.rollout.reply_cache import keep_replies_until_done
from fairlead.rollout.rewards.environment import list_own_rewards
from fairlead.rollout.settings import TOOL_TIMEOUT
from fairlead.run.arguments import AgentFunction, EnvironmentFactory, Location, read_settings
from fairlead.utils import messages
from fairlead.utils.devices import pick_device

RESERVED_NAMES = (
    "distinct_1",
    "distinct_2",
    "finished",
    "judge_consistency",
    "judge_lc_win_rate",
    "judge_win_rate",
    "kl",
    "lc_win_rate",
    "length",
    "perplexity",
    "win_rate",
)
"""The names of a policy's metrics, which cannot be used as reward names."""
BEGINNING = "beginning"
"""The value of ``reference`` that means the model that training started from."""

PAIRS_UNUSED = messages.WarningText(
    "warning: the pairs are ignored, because measuring a policy on pairs needs a reference; pass --reference MODEL"
)


def evaluate(
    runs: Location | Sequence[Location],
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    prompts: Data | None = None,
    pairs: Data | None = None,
    demonstrations: Data | None = None,
    scores: Mapping[str, ScoreSource] = {},
    reward: ScoreSource | None = None,
    reference: Location | None = None,
    num_samples: int = 1,
    num_prompts: int = NUM_PROMPTS,
    max_new_tokens: int | None = None,
    temperature: float | None = None,
    top_k: int = 0,
    top_p: float = TOP_P,
    seed: int = 0,
    win_score: str | None = None,
    lower_is_better: Sequence[str] = (),
    best_of: int | None = None,
    best_by: str | None = None,
    judge: Judge | str | None = None,
    judge_model: str | None = None,
    judge_prompt: str | Path | None = None,
    tasks: str | Sequence[str] = (),
    task_limit: int | None = None,
    label: str | None = None,
    tools: Sequence[Callable[..., Any] | str] = (),
    environment_factory: EnvironmentFactory | Mapping[str, EnvironmentFactory] | None = None,
    agent: AgentFunction | None = None,
    max_turns: int | None = None,
    tool_timeout: float | None = TOOL_TIMEOUT,
    generation_batch_size: int = 64,
    engine: Engine = "native",
    device: str = "auto",
    out: str | Path | None = None,
    say: Callable[[str], None] = messages.log,
) -> dict[str, dict[str, Any]]:
    """Evaluate models, write ``evaluation/`` into each run, and return the metrics by model name.

        metrics = fairlead.evaluate("runs/dpo", prompts="heldout.jsonl", reward="runs/reward", reference="beginning")

    Each metric is ``{"mean", "low", "high", "n"}``, with a 95 % interval over prompts (docs/reference/metrics.md).
    Without any data, a run's own held-out records are used. A reward model is also probed for weaknesses on
    ``num_prompts`` responses, and each ``reward/probe/NAME`` has an ``outcome``, a ``finding`` and ``advice`` as well.

    Rows are read and models are asked as in the run: with its columns, system prompt, template, tools and length limit.
    Without a reward, the run's `train.metric` scores the responses.

    Args:
        runs: one or more runs, `RunResult` objects, model folders, files or Hub IDs.
        settings: overrides those of the run, such as `data.columns`, `data.system_prompt` and `train.metric`.
        prompts: a file, a Hub ID or rows, such as a DataFrame. Each policy responds ``num_samples`` times to the first
            ``num_prompts`` prompts that fit every policy.
        pairs: preference pairs. They measure reward models, the judge, and policies against the reference.
        demonstrations: the data for perplexity. The default is the responses in ``prompts``. Without ``pairs``, a
            reward model is probed on them.
        reward: scores the responses, as the metric ``score``. For several rewards, pass ``scores`` by name.
        reference: the model to compare with, or "beginning" for the model that training started from.
        win_score: the reward that decides ``win_rate``. The default is the first.
        lower_is_better: the names of the rewards that measure something bad, such as toxicity.
        best_of: also measure best-of-N sampling from the reference, ranked by the reward ``best_by`` or the first.
        judge: the URL of an LLM judge, or a `Judge`, that compares the responses with the reference's.
        judge_model: the name of the judge's model on its server. The default is the first one listed.
        judge_prompt: a file with the judge's prompt, using the placeholders $prompt, $a and $b.
        tasks: the tasks of lm-evaluation-harness, with at most ``task_limit`` examples each.
        label: the label or attribute to use of each reward and evaluated reward model that has several.
        tools, environment_factory, agent, max_turns, tool_timeout: let the policies play episodes, as in training. The
            environment's or the agent's own score is measured too. The default is those of the run.
        max_new_tokens: the length limit of a response. The default is the run's, or else 64.
        temperature, top_k, top_p, seed: how every model samples. The default temperature is 1, or 0 for a single
            response that `train.metric` scores.
        generation_batch_size: the number of responses that are sampled at once.
        engine: what samples the responses: "native", "vllm" or transformers' "generate".
        device: where the models run, such as "cpu" or "cuda". "auto" uses a GPU if there is one.
        say: receives each progress message.
        out: the folder for the results of models that are not runs. The default is `runs/evaluated`.

    Raises:
        RunError: if a run is missing or unfinished.
        ModelError: if a path is not a model.
        ConfigError: if there is no data to evaluate on.
    """
    sizes = {"num_samples": num_samples, "num_prompts": num_prompts, "max_new_tokens": max_new_tokens}
    check_sampling(temperature, **sizes, generation_batch_size=generation_batch_size)
    require_engine(engine)
    if tasks:
        find_harness()
    judge = create_judge(judge, judge_model, judge_prompt)

    limits = {"max_new_tokens": max_new_tokens, "max_turns": max_turns}
    overrides = read_settings(settings) | {name: value for name, value in limits.items() if value is not None}
    overrides |= {} if tool_timeout == TOOL_TIMEOUT else {"tool_timeout": tool_timeout}
    opened, reference_run = _open_models(list_paths(runs), reference, overrides, out, say)
    policies = [run for run in opened if run.role == "policy"]
    prompting = choose_prompting(policies, say)

    players = {"tools": tools, "environment_factory": environment_factory, "agent": agent}
    is_held_out = prompts is None and pairs is None and demonstrations is None and not tasks
    toolbox = None
    if is_held_out or prompts is not None:
        toolbox = prompting.create_toolbox({name: value for name, value in players.items() if value})
    if toolbox is not None and toolbox.agent is not None:
        prompts = read_agent_rows(prompts, num_prompts)

    given = ({} if reward is None else {"score": reward}) | dict(scores)
    data = DataSources(prompts, pairs, demonstrations)
    if is_held_out:
        data = DataSources.from_held_out(opened, say, with_columns=bool(given) or prompting.metric is not None)
    if pairs is not None and judge is None and reference_run is None and len(policies) == len(opened):
        say(PAIRS_UNUSED)
    _require_data(opened, data, has_tasks=bool(tasks), has_reference=reference_run is not None)

    scores = given if label is None else select_label(label, given, opened)
    scores, metric = (scores, None) if data.prompts is None else add_metric(scores, prompting, say, RESERVED_NAMES)
    scores |= {each.name: each for each in list_own_rewards(toolbox, has_others=bool(scores))}
    _check_reward_names(scores, win_score=win_score, best_by=best_by)
    for name in lower_is_better:
        _check_reward_names(scores, lower_is_better=name)
    _check_comparisons(data, reference_run, judge, best_of, has_reward=bool(scores))

    loaded = data.load(opened, reference_run, prompting.max_new_tokens, num_prompts)
    if loaded["prompts"]:
        is_asked_for = given or METRIC in prompting.given or best_of or metric in (win_score, *lower_is_better)
        scores = keep_applicable(scores, None if is_asked_for else metric, policies[0], loaded["prompts"])
    metric = metric if loaded["prompts"] and metric in scores else None

    if temperature is None:  # The verdict's figure is that of the greedy responses.
        asks_for_samples = num_samples > 1 or best_of is not None or top_k > 0 or top_p != TOP_P
        temperature = TEMPERATURE if metric is None or asks_for_samples else 0.0
    with toolbox or nullcontext(), keep_replies_until_done(opened[0].directory.evaluation) as cache:
        plan = EvaluationPlan(
            **loaded,
            scores=scores,
            win_score=win_score or next(iter(scores), None),
            lower_is_better=tuple(lower_is_better),
            metric=metric,
            sampling=prompting.build_sampling(temperature, top_k, top_p),
            draws=num_samples,
            seed=seed,
            device=pick_device(device),
            progress=ProgressLines(quiet=say is not messages.log),
            judge=judge and judge.with_cache(cache),
            judge_cache=cache,
            tasks=tasks.split(",") if isinstance(tasks, str) and tasks else tasks,
            task_limit=task_limit,
            generation_batch_size=generation_batch_size,
            engine=engine,
            label=label,
            num_probed=num_prompts,
            toolbox=toolbox,
            max_turns=prompting.responses.max_turns,
        )
        return _evaluate_all(opened, reference_run, plan, best_of, best_by, say)


def _open_models(
    paths: Sequence[str],
    reference: Location | None,
    overrides: Mapping[str, Any],
    out: str | Path | None,
    say: Callable[[str], None],
) -> tuple[list[EvaluatedRun], EvaluatedRun | None]:
    """Open the models and the reference. A run that is evaluated is asked as it was trained, unless it is both."""
    if not paths:
        raise ConfigError("there is no model to evaluate", hint="pass a run, a model folder or a Hub ID")
    opened = open_runs(paths, out)
    runs = [apply_settings(run if run.is_run else ask_like(run, opened), overrides) for run in opened]
    policies = [run for run in runs if run.role == "policy"]

    if (base := _open_reference(reference, policies, out, say)) is not None:
        base = apply_settings(ask_like(base, policies), overrides)
        policies = [*(run for run in policies if run.place != base.place), base]
    if policies and (notice := describe_instructions(policies)):
        say(notice)
    return runs, base


def _evaluate_all(
    runs: Sequence[EvaluatedRun],
    reference: EvaluatedRun | None,
    plan: EvaluationPlan,
    best_of: int | None,
    best_by: str | None,
    say: Callable[[str], None],
) -> dict[str, dict[str, Any]]:
    has_policy = any(run.role == "policy" for run in runs)
    before = evaluate_reference(reference, plan) if reference is not None and has_policy else None
    names = Counter({run.place: run.name for run in (reference, *runs) if run is not None}.values())

    def get_unique_name(run: EvaluatedRun) -> str:
        return run.name if names[run.name] == 1 else run.path

    results: dict[str, dict[str, Any]] = {}
    if before is not None and before.run.place not in {run.place for run in runs}:
        results[get_unique_name(before.run)] = before.written["metrics"]
    if before is not None and best_of is not None:
        results[f"best_of_{best_of}"] = evaluate_best_of(before.answers, plan, best_of, best_by)
    if plan.judge is not None and plan.pairs:
        pairs = [pair for pair, _ in plan.pairs]
        results[plan.judge.name] = serialize_estimates(
            measure_judge_accuracy(plan.judge, pairs, seed=plan.seed, progress=plan.progress)
        )
    for run in runs:
        is_reward = run.role == "reward"
        metrics = _evaluate_reward(run, plan, say) if is_reward else evaluate_policy(run, plan, before, say)
        results[get_unique_name(run)] = metrics
        if not run.is_run:
            write_origin(run)
            say(f"{run.path} is not a run, so its results are in {run.directory.path}")
    return results


def check_sampling(temperature: float | None, **counts: int | None) -> None:
    if temperature is not None and temperature < 0:
        raise ConfigError(f"temperature must be at least 0, got {temperature:g}")
    for name, count in counts.items():
        if count is not None and count < 1:
            raise ConfigError(f"{name} must be at least 1, got {count}")


def _check_comparisons(
    data: DataSources, reference: EvaluatedRun | None, judge: Judge | None, best_of: int | None, *, has_reward: bool
) -> None:
    if best_of is not None and (best_of < 2 or reference is None or data.prompts is None or not has_reward):
        raise ConfigError(
            f"best_of={best_of} needs a reference, prompts and a reward",
            hint="pass all three, and a best_of of at least 2",
        )
    if judge is not None and reference is None and data.pairs is None:
        raise ConfigError("the judge needs a reference model to compare with", hint="pass --reference MODEL")


def _require_data(runs: Sequence[EvaluatedRun], data: DataSources, *, has_tasks: bool, has_reference: bool) -> None:
    has_rows = data.prompts is not None or data.demonstrations is not None
    has_policy_data = has_rows or has_tasks or (has_reference and data.pairs is not None)
    for run in runs:
        if run.role == "policy" and not has_policy_data:
            needed = "prompts or demonstrations"
            hint = "pass prompts or demonstrations"
        elif run.role == "reward" and data.pairs is None and data.demonstrations is None:
            needed = "pairs"
            hint = "pass pairs, or pass demonstrations to only probe it for weaknesses"
        else:
            continue
        raise ConfigError(f"no data to evaluate {run.name} on: a {run.role} needs {needed}", hint=hint)


def _check_reward_names(scores: Mapping[str, ScoreSource], **selected: str | None) -> None:
    """Raise ConfigError if a reward has the name of a metric, or if a ``selected`` reward does not exist."""
    if clashes := sorted(name for name in scores if name in RESERVED_NAMES or name.startswith("reward/")):
        raise ConfigError(f"a reward cannot have the name of a metric: {', '.join(clashes)}", hint="rename it")
    for key, name in selected.items():
        if name is not None and name not in scores:
            raise ConfigError(f"{key}={name!r} is not one of the rewards", hint=suggest(name, scores))


def _open_reference(
    location: Location | None, policies: Sequence[EvaluatedRun], out: str | Path | None, say: Callable[[str], None]
) -> EvaluatedRun | None:
    """Open the reference. A missing starting model is skipped with a notice, but any other must exist."""
    if location is None or location == "none":
        return None
    if location != BEGINNING:
        reference = open_model(os.fspath(location), policies, out)
    elif (start := find_common_starting_model(policies)) is None:
        return None
    else:
        try:
            reference = open_model(start, policies, out)
        except FairleadError as error:
            say(f"not compared with {start}, the model that training started from: {error.message}")
            return None
        say(f"compared with {start}, the model that training started from")
    if reference.role != "policy":
        raise ModelError(f"the reference must be a policy, but {reference.name} is a reward model", "pass a policy run")
    return reference


def _evaluate_reward(run: EvaluatedRun, plan: EvaluationPlan, say: Callable[[str], None]) -> dict[str, Any]:
    metrics, metadata = evaluate_reward_model(run, plan, say)
    run.directory.write_json("evaluation/metrics.json", {"run": run.name, **metadata, "metrics": metrics})
    return metrics
