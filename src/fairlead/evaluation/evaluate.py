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
from fairlead.evaluation.data import Data, DataSources, read_agent_rows
from fairlead.evaluation.judged import measure_judge_accuracy
from fairlead.evaluation.opening import (
    find_common_starting_model,
    list_paths,
    open_model,
    open_runs,
    write_origin,
)
from fairlead.evaluation.policies import evaluate_best_of, evaluate_policy, evaluate_reference, serialize_estimates
from fairlead.evaluation.responses import (
    MAX_NEW_TOKENS,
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
from fairlead.rollout.agents.agent import Agent
from fairlead.rollout.engines import Engine, require_engine
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.rollout.pairwise_judge import Judge, create_judge
from fairlead.rollout.rewards.environment import list_own_rewards
from fairlead.rollout.settings import TOOL_TIMEOUT
from fairlead.run.arguments import AgentFunction, EnvironmentFactory, Location
from fairlead.types import Sampling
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
    *,
    prompts: Data | None = None,
    pairs: Data | None = None,
    demonstrations: Data | None = None,
    scores: Mapping[str, ScoreSource] = {},
    reward: ScoreSource | None = None,
    reference: Location | None = None,
    num_samples: int = 1,
    num_prompts: int = NUM_PROMPTS,
    max_new_tokens: int = MAX_NEW_TOKENS,
    temperature: float = TEMPERATURE,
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

    Args:
        runs: one or more runs, `RunResult` objects, model folders, files or Hub IDs.
        prompts: each policy responds ``num_samples`` times, in its own template, to the first ``num_prompts`` prompts
            that fit every policy.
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
            environment's or the agent's own score is measured too. Those of a run are used only if they are passed.
        max_new_tokens, temperature, top_k, top_p, seed: how every model samples its responses.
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
    scores = ({} if reward is None else {"score": reward}) | dict(scores)
    toolbox = _create_toolbox(tools, environment_factory, tool_timeout, agent)
    scores |= {each.name: each for each in list_own_rewards(toolbox, has_others=bool(scores))}
    _check_reward_names(scores, win_score=win_score, best_by=best_by)
    for name in lower_is_better:
        _check_reward_names(scores, lower_is_better=name)
    sizes = {"num_samples": num_samples, "num_prompts": num_prompts, "max_new_tokens": max_new_tokens}
    check_sampling(temperature, **sizes, generation_batch_size=generation_batch_size)
    require_engine(engine)
    if tasks:
        find_harness()

    opened = open_runs(list_paths(runs), out)
    reference_run = _open_reference(reference, [run for run in opened if run.role == "policy"], out, say)
    judge = create_judge(judge, judge_model, judge_prompt)
    data = DataSources(prompts if agent is None else read_agent_rows(prompts, num_prompts), pairs, demonstrations)
    if prompts is None and pairs is None and demonstrations is None and not tasks:
        data = DataSources.from_held_out(opened, say)
    elif pairs is not None and judge is None and reference_run is None and all(r.role == "policy" for r in opened):
        say(PAIRS_UNUSED)
    _check_comparisons(data, reference_run, judge, best_of, has_reward=bool(scores))
    _require_data(opened, data, has_tasks=bool(tasks), has_reference=reference_run is not None)

    sampling = Sampling(max_new_tokens, temperature, top_k, top_p) if temperature else Sampling(max_new_tokens, top_k=1)
    plan = EvaluationPlan(
        **data.load(opened, reference_run, max_new_tokens, num_prompts),
        scores=scores if label is None else select_label(label, scores, opened),
        win_score=win_score or next(iter(scores), None),
        lower_is_better=tuple(lower_is_better),
        sampling=sampling,
        draws=num_samples,
        seed=seed,
        device=pick_device(device),
        progress=ProgressLines(quiet=say is not messages.log),
        judge=judge,
        tasks=tasks.split(",") if isinstance(tasks, str) and tasks else tasks,
        task_limit=task_limit,
        generation_batch_size=generation_batch_size,
        engine=engine,
        label=label,
        num_probed=num_prompts,
        toolbox=toolbox,
        max_turns=max_turns,
    )
    with toolbox or nullcontext():
        return _evaluate_all(opened, reference_run, plan, best_of, best_by, say)


def _create_toolbox(tools: Any, factory: Any, timeout: float | None, agent: AgentFunction | None) -> Toolbox | None:
    if not (tools or factory or agent):
        return None
    return Toolbox(tools, factory, timeout, None if agent is None else Agent(agent))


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


def check_sampling(temperature: float, **counts: int) -> None:
    if temperature < 0:
        raise ConfigError(f"temperature must be at least 0, got {temperature:g}")
    for name, count in counts.items():
        if count < 1:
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
    has_policy_data = data.prompts or data.demonstrations or has_tasks or (has_reference and data.pairs is not None)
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
