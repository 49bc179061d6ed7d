"""Measures a policy, its reference and best-of-N sampling, and writes their files in `evaluation/`."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass
from typing import Any

from fairlead.evaluation.alike import describe_instructions
from fairlead.evaluation.judged import judge_against_reference
from fairlead.evaluation.metric import write_failures
from fairlead.evaluation.opening import load_policy
from fairlead.evaluation.preferred import measure_implicit_accuracy
from fairlead.evaluation.responses import (
    EvaluatedRun,
    EvaluationPlan,
    SampledRun,
    compute_best_of_kl,
    have_same_vocabulary,
    measure_responses,
    sample_best_of,
    sample_responses,
    warn_of_cut_responses,
    write_responses,
)
from fairlead.evaluation.tasks import run_tasks
from fairlead.models.merge.whole import get_merged_folder
from fairlead.results.diagnostics.statistics import Estimate, estimate_perplexity
from fairlead.results.tracking.results import identify_model
from fairlead.rollout.measure import measure_tokens
from fairlead.types import Record


@dataclass(frozen=True, slots=True)
class ReferenceResults:
    """The reference's responses, their per-response metrics, and the contents of each run's reference.json."""

    answers: SampledRun
    columns: Mapping[str, Sequence[float]]
    written: Mapping[str, Any]

    @property
    def run(self) -> EvaluatedRun:
        return self.answers.run


def evaluate_reference(run: EvaluatedRun, plan: EvaluationPlan) -> ReferenceResults:
    sampled = _sample(run, plan)
    metrics, columns = measure_responses(sampled, plan, None)
    metadata = {"run": run.name, "model": identify_model(run.path), **_describe_setup(plan, None)}
    metrics, counts = _add_perplexity(metrics, sampled, plan)
    metrics |= _evaluate_tasks(run, plan)
    return ReferenceResults(sampled, columns, {**metadata, "data": counts, "metrics": serialize_estimates(metrics)})


def evaluate_policy(
    run: EvaluatedRun, plan: EvaluationPlan, before: ReferenceResults | None, say: Callable[[str], None]
) -> dict[str, Any]:
    """Write the policy's metrics and responses, and those of the reference, and return the metrics."""
    base = None if before is None else before.answers
    is_base = base is not None and base.run.place == run.place
    sampled = base if base and is_base else _sample(run, plan)
    metrics, columns = measure_responses(sampled, plan, base)
    metrics, counts = _add_perplexity(metrics, sampled, plan)
    if is_base and before is not None:
        metrics |= {name: Estimate(**fields) for name, fields in before.written["metrics"].items()}
    else:
        metrics |= _evaluate_tasks(run, plan)
    if plan.judge is not None and base is not None and not is_base and plan.prompts:
        metrics |= judge_against_reference(plan.judge, sampled, base, seed=plan.seed, progress=plan.progress)
    if plan.pairs and base is not None and not is_base:
        metrics |= measure_implicit_accuracy(sampled, base, plan)
    notes = [] if base is None or is_base else _describe_differences(run, base.run)
    for note in notes:
        say(note)
    if plan.prompts:
        write_responses(run.directory, "responses.jsonl", sampled, columns)
    write_failures(sampled, plan.metric)
    if before is not None and not is_base:
        run.directory.write_json("evaluation/reference.json", before.written)
        write_responses(run.directory, "reference.jsonl", before.answers, before.columns)
    else:
        for stale in ("reference.json", "reference.jsonl"):
            (run.directory.evaluation / stale).unlink(missing_ok=True)
    metadata = _describe_setup(plan, base) | {"data": counts} | ({"notes": notes} if notes else {})
    return _write_metrics(run, metrics, metadata)


def _sample(run: EvaluatedRun, plan: EvaluationPlan) -> SampledRun:
    sampled = sample_responses(run, plan, load_policy(run, plan.device), draws=plan.draws)
    warn_of_cut_responses(run, sampled.rollouts, plan.sampling)
    return sampled


def _evaluate_tasks(run: EvaluatedRun, plan: EvaluationPlan) -> dict[str, Estimate]:
    if not plan.tasks:
        return {}
    with plan.progress(f"{run.name}: {', '.join(plan.tasks)}"):
        return run_tasks(get_merged_folder(run.path), plan.tasks, device=str(plan.device), limit=plan.task_limit)


def _describe_differences(run: EvaluatedRun, reference: EvaluatedRun) -> list[str]:
    """Return notes for the user if the two models have different templates or tokenizers."""
    notes: list[str] = []
    ours = run.renderer()
    theirs = reference.renderer()
    has_same_instructions = describe_instructions([run, reference]) is None  # Other ones have their own notice.
    is_same_prompt = ours.prompt_text("?") == theirs.prompt_text("?") or not has_same_instructions
    if not is_same_prompt:
        notes.append(
            f"{run.name} is prompted in its own template ({ours.template}), {reference.name} in its own "
            f"({theirs.template})"
        )
    if not have_same_vocabulary(run, reference):
        sizes = " and ".join(str(len(model.tokenizer.get_vocab())) for model in (run, reference))
        notes.append(f"no KL between {run.name} and {reference.name}: their tokenizers differ ({sizes} tokens)")
    elif not is_same_prompt:
        notes[-1] += f"; KL is computed for both in the template of {run.name}"
    return notes


def _describe_setup(plan: EvaluationPlan, base: SampledRun | None) -> dict[str, Any]:
    return {
        "reference": None if base is None else base.run.name,
        "prompts": len(plan.prompts),
        "draws": plan.draws,
        "sampling": asdict(plan.sampling),
        "seed": plan.seed,
        **({"metric": plan.metric} if plan.metric else {}),
        **({"lower_is_better": list(plan.lower_is_better)} if plan.lower_is_better else {}),
    }


def evaluate_best_of(base: SampledRun, plan: EvaluationPlan, num_candidates: int, reward: str | None) -> dict[str, Any]:
    reward = reward or next(iter(plan.scores))
    sampled = sample_best_of(base, plan, num_candidates, reward)
    metrics, columns = measure_responses(sampled, plan, base)
    metrics["kl"] = compute_best_of_kl(num_candidates, len(plan.prompts))
    name = f"best_of_{num_candidates}"
    write_responses(base.run.directory, f"{name}.jsonl", sampled, columns)
    metadata = _describe_setup(plan, base) | {"draws": 1, "best_of": num_candidates, "best_by": reward}
    return _write_metrics(base.run, metrics, metadata, f"{name}.json")


def _add_perplexity(
    metrics: Mapping[str, Estimate], sampled: SampledRun, plan: EvaluationPlan
) -> tuple[dict[str, Estimate], dict[str, Any]]:
    """Return the metrics with the perplexity of the demonstrations, if there are any, and the row counts."""
    counts = {name: plan.counts[name] for name in ("prompts", "demonstrations") if name in plan.counts}
    if not plan.demonstrations:
        return dict(metrics), counts
    records: list[Record] = list(plan.demonstrations)
    trees, _, lengths = sampled.run.renderer().trees(records)
    budget = sampled.run.recipe.train.tokens_or_default
    tokens = measure_tokens(sampled.models, trees, temperature=1.0, budget=budget, progress=plan.progress)
    logprobs = tokens["behaviour_logprobs"]
    nll = [-float(row.double().sum()) for row in logprobs]
    read = counts["demonstrations"]
    read = {**read, "kept": lengths.kept, "cut": lengths.cut, "dropped": read["dropped"] | lengths.dropped}
    estimate = estimate_perplexity(nll, [len(row) for row in logprobs])
    return {**metrics, "perplexity": estimate}, counts | {"demonstrations": read}


def _write_metrics(
    run: EvaluatedRun, metrics: Mapping[str, Estimate], metadata: Mapping[str, Any], file: str = "metrics.json"
) -> dict[str, Any]:
    serialised = serialize_estimates(metrics)
    run.directory.write_json(f"evaluation/{file}", {"run": run.name, **metadata, "metrics": serialised})
    return serialised


def serialize_estimates(metrics: Mapping[str, Estimate]) -> dict[str, Any]:
    return {name: estimate.as_dict() for name, estimate in metrics.items()}
