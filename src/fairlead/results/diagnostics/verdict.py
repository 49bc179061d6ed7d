"""Turns the measurements of a model and of its start into findings: on its objective, its responses and its reward."""

from __future__ import annotations

from dataclasses import asdict, replace
from itertools import compress, cycle, islice

from fairlead.results.diagnostics.actions import explain_falling_reward
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.causes import (
    Advice,
    diagnose,
    explain_overoptimisation,
    explain_seen_prompts,
    suggest_evaluation,
)
from fairlead.results.diagnostics.changes import build_example, find_changes
from fairlead.results.diagnostics.damage import (
    EARLIER,
    GREEDY,
    SAMPLED,
    SET_NAMES,
    TOLERANCE,
    DefectFinding,
    list_ungraded,
)
from fairlead.results.diagnostics.decision import Grounds
from fairlead.results.diagnostics.defects import describe_defect
from fairlead.results.diagnostics.doubts import Doubt, compare_with_length
from fairlead.results.diagnostics.drift import list_warnings
from fairlead.results.diagnostics.evidence import Findings
from fairlead.results.diagnostics.heldout import (
    PART_PREFIX,
    compare_column,
    compare_rows,
    decide,
    find_obstacle,
    has_verifier,
)
from fairlead.results.diagnostics.likeness import LIKENESS, MIN_LIKENESS_CHANGE, Likeness
from fairlead.results.diagnostics.outcome import (
    Coverage,
    Figures,
    Learning,
    LengthBaseline,
    MetricChange,
    ModelFolder,
    Overoptimisation,
    ResponseReport,
    Result,
    Verdict,
)
from fairlead.results.diagnostics.overoptimisation import Assessment
from fairlead.results.diagnostics.remedies import Fix, RunSettings, suggest_retry
from fairlead.results.diagnostics.runs import Row, Run, as_list, as_text
from fairlead.results.diagnostics.scored_pairs import compare_pairs
from fairlead.results.diagnostics.selection import Check
from fairlead.results.diagnostics.statistics import ALPHA, MIN_PROMPTS, estimate_change, find_direction
from fairlead.results.diagnostics.voting import format_vote_command
from fairlead.utils import system


def examine_model(
    run: Run,
    first: Row | None,
    last: Row | None,
    check: Check | None,
    *,
    num_tried: int = 1,
    learning: Learning | None = None,
) -> Findings:
    """Compare a model's evaluation ``last`` and its responses with those of its start, and look at its reward.

    ``num_tried`` is the number of checkpoints that it was chosen from on the same held-out examples.
    """
    # Bonferroni's correction allows for the best of several checkpoints being lucky.
    sections = _judge_objective(run, first, last, ALPHA / num_tried)
    _add_learning(run, sections, learning)
    is_underfitted = _is_underfitted(run, sections)
    if check is not None and "likeness" in check.record:
        judge_likeness(run, sections, check.record["likeness"], check.record["step"])
    if sections.result is Result.IMPROVED and (advice := explain_seen_prompts(run)):
        sections.result = Result.TOO_LITTLE  # A gain on prompts that were trained on is no evidence.
        sections.cause, sections.next = advice
    objective = sections.result
    assert objective is not None

    doubts, minor_doubts = _list_doubts(run, check)
    grounds = Grounds.weigh(objective, None if check is None else check.assessment, is_doubted=bool(doubts))
    findings = Findings(grounds, sections, doubts=doubts)
    if check is not None:
        sections.judge = check.judgement
        _add_responses(run, findings, check, is_underfitted=is_underfitted)
    elif first and last:
        # Without a check, the logs can only warn, and a verifier's gain needs no warning.
        is_verified_gain = objective is Result.IMPROVED and not doubts and has_verifier([first, last])
        if not is_verified_gain:
            sections.warnings += list_warnings(run, last["step"])
    sections.warnings += minor_doubts

    baseline = sections.length_baseline
    if baseline is not None and baseline.raises_doubt(learning) and not _defies_length_rule(baseline, check):
        sections.warnings.insert(0, f"{baseline.describe()}.")
    if not _is_told_to_slow_down(run):
        sections.limit = RunSettings.of(run).describe_limit(Caller.of(run))
    sections.objective = list(map(as_text, as_list(run.manifest.get("objective")))) or None
    sections.warnings += explain_falling_reward(run)
    return findings


def judge_likeness(run: Run, verdict: Verdict, likeness: Likeness, step: int) -> Result:
    """Put the likeness of the responses in the place of the objective, which becomes one of the other figures."""
    # The same prompts choose between the stages, and the best of several can be lucky.
    comparison = compare_pairs(likeness["pairs"], ALPHA / run.manifest.get("num_compared", 1))
    comparison = replace(comparison, metric=LIKENESS, is_negligible=abs(comparison.change.mean) < MIN_LIKENESS_CHANGE)
    result = decide(comparison)

    # Imitation lowers its loss even if the labels are random. The other objectives show that a preference was learned.
    has_learned = verdict.result is Result.IMPROVED
    has_learned_preference = has_learned and verdict.figures is not None and verdict.figures.metric != "loss"
    is_open = result in (Result.UNCHANGED, Result.TOO_LITTLE)
    if is_open and has_learned_preference and likeness["level_after"] == "unknown":
        result = Result.UNCONFIRMED
        verdict.cause = "The training objective improved, but the responses cannot confirm that by themselves."
    elif has_learned and result is Result.UNCHANGED:
        verdict.cause = "The training objective improved, but the responses are not measurably more like the good ones."
        verdict.next = format_vote_command(run.path)
    elif has_learned or not is_open:  # Otherwise, the failed objective is the better explanation.
        verdict.cause, verdict.next = diagnose(run, result, comparison)
    verdict.result = result

    others: list[MetricChange] = []
    if (own := verdict.figures) is not None:
        others = [MetricChange(own.metric, own.before, own.after, own.change), *own.other_metrics]
    verdict.figures = Figures(LIKENESS, comparison.before, comparison.after, comparison.change, step, others)
    return result


def _defies_length_rule(baseline: LengthBaseline, check: Check | None) -> bool:
    """Return whether the responses have changed, but their length has not moved as the rule would have it."""
    if check is None or GREEDY not in check.record["model"]:
        return False
    before, after = ([each["length"] for each in check.record[side][GREEDY]] for side in ("start", "model"))
    favoured_direction = 1 if baseline.rule == "longer wins" else -1
    follows_rule = find_direction(estimate_change(before, after)) == favoured_direction
    return not follows_rule and any(change.responses == GREEDY for change in find_changes(check.record))


def _is_told_to_slow_down(run: Run) -> bool:
    """Return whether an alarm advises a smaller KL budget, which advice to move further would contradict."""
    fixes = (as_text(setting) for alarm in run.alarms for setting in as_list(alarm.get("fix")))
    return any(setting.startswith("optim.kl_budget=") for setting in fixes)


def _list_doubts(run: Run, check: Check | None) -> tuple[list[Advice], list[str]]:
    """Return the reasons why a gain of the objective may not be real, and those that are worth only a warning."""
    doubts: list[Advice] = []
    minor: list[str] = []

    same = [] if check is None else check.record.get("same_with_other_image", [])
    if len(same) >= MIN_PROMPTS and sum(same) >= (1 - TOLERANCE) * len(same):
        cause = (
            f"The model seems to ignore its images: {sum(same)} of {len(same)} greedy responses stay the same when "
            "it is shown another image."
        )
        doubts.append((cause, suggest_evaluation(run)))

    # A judge that confirms the gain is independent of the reward.
    is_confirmed = check is not None and check.judged_result is Result.IMPROVED
    if check is not None and check.assessment.has_moved_away:
        cause = "The greedy responses became less like those that the data prefer for similar prompts."
        if is_confirmed:
            minor.append(cause)
        else:
            doubts.append((cause, suggest_retry(run, RunSettings.of(run).slow_down())))

    # Loops that hide damage leave the reward as the only evidence, so any doubt about the reward is decisive.
    is_looping = check is not None and any(map(_is_still_looping, check.assessment.findings))
    for doubt in (Doubt(**fields) for fields in as_list(run.manifest.get("doubts"))):
        if (doubt.is_decisive or is_looping) and not is_confirmed:
            doubts.append((doubt.text, suggest_retry(run, {f"{run.algorithm}.reward": "ANOTHER_REWARD"})))
        else:
            minor.append(doubt.text)
    return doubts, minor


def _add_learning(run: Run, verdict: Verdict, learning: Learning | None) -> None:
    """The first epoch may explain a result, but does not change it, because it measured other weights."""
    verdict.learning = learning
    is_open = verdict.result in (Result.UNCHANGED, Result.TOO_LITTLE) and verdict.figures is not None
    has_moved = not any(alarm.get("alarm") == "not_moving" for alarm in run.alarms)
    if learning is not None and learning.is_learned and is_open and has_moved:
        verdict.cause = "The labels are not random, but the held-out rows do not confirm a gain of the saved model."
        verdict.next = f"fairlead evaluate {system.quote(str(run.path))} --pairs MORE_PAIRS.jsonl"


def _is_underfitted(run: Run, verdict: Verdict) -> bool:
    """Return whether imitation was still lowering its held-out loss at the end, without a sign of too large steps."""
    is_imitation = verdict.figures is not None and verdict.figures.metric == "loss"
    losses = [loss for _, loss in run.points("eval/perplexity")]
    has_spiked = any(alarm.get("alarm") == "loss_spike" for alarm in run.alarms)
    is_falling = verdict.result is Result.IMPROVED and bool(losses) and losses[-1] == min(losses)
    return is_imitation and is_falling and not has_spiked


def _judge_objective(run: Run, first: Row | None, last: Row | None, alpha: float) -> Verdict:
    is_evaluated = any(name.startswith("eval/") for row in run.metrics for name in row)
    obstacle = find_obstacle(first, last) if is_evaluated else None
    if obstacle:
        return Verdict(Result.TOO_LITTLE, obstacle, suggest_evaluation(run))
    if not first or not last:
        return Verdict(Result.TOO_LITTLE, *diagnose(run, Result.TOO_LITTLE, None))

    comparison = compare_rows(first, last, alpha=alpha)
    result = decide(comparison)
    verdict = Verdict(result, *diagnose(run, result, comparison))
    if result == Result.UNCHANGED and run.points("loss/retention"):
        verdict.add_cause("Retention may have held back learning; a lower train.retention_weight risks more harm.")

    if comparison.extremes is not None:
        low, high = comparison.extremes.limits
        verdict.add_cause(f"{comparison.extremes.describe()}, so the figures count them as {low:.4g} or {high:.4g}.")

    other_metrics = _compare_parts(verdict, first, last)
    for name in ("kl", "length", "finished"):
        if name in first and name in last:
            other = compare_column(first, last, name, name)
            other_metrics.append(MetricChange(name, other.before, other.after, other.change))
    verdict.figures = Figures(
        comparison.metric, comparison.before, comparison.after, comparison.change, last["step"], other_metrics
    )

    verdict.length_baseline = compare_with_length(first, last)
    return verdict


def _compare_parts(verdict: Verdict, first: Row, last: Row) -> list[MetricChange]:
    """Return the change of each part of a combined reward, and name one that has fallen."""
    changes: list[MetricChange] = []
    for column in (name for name in last if name.startswith(PART_PREFIX) and name in first):
        # A function may leave some responses unscored.
        is_scored = [None not in pair for pair in zip(first[column], last[column], strict=True)]
        if not any(is_scored):
            continue
        rows = [{name: list(compress(row[name], is_scored)) for name in (column, "prompts")} for row in (first, last)]
        part = compare_column(rows[0], rows[1], column, column)
        changes.append(MetricChange(column, part.before, part.after, part.change))
        if part.change.is_below(0):
            verdict.add_cause(
                f"The {column} fell from {part.before:.3g} to {part.after:.3g}. Unless its weight is negative, the "
                "policy has given it up for the other parts, which a higher weight would prevent."
            )
    return changes


def _add_responses(run: Run, findings: Findings, check: Check, *, is_underfitted: bool) -> None:
    assessment = check.assessment
    findings.sections.responses = _describe_responses(check)

    if assessment.damage:
        remedy = choose_remedy(run, assessment.damage, is_underfitted=is_underfitted)
        findings.damage = (_describe_largest(assessment.damage), suggest_retry(run, remedy))

    if losses := assessment.select("specialised"):
        retention = Caller.of(run).format_change(RunSettings.of(run).retain())
        advice = f"Use the model only for its task, or train it again with {retention}."
        findings.side_effects = " ".join(filter(None, [losses[0].reason, _describe_largest(losses), advice]))

    if uncertain := assessment.select("unconfirmed"):
        defects = ",".join(sorted({finding.defect for finding in uncertain}))
        sentences = [
            _describe_largest(uncertain),
            *dict.fromkeys(finding.reason for finding in uncertain),
            f"Read the responses. If they are right, name the defect in train.accept_defects=[{defects}].",
        ]
        findings.odd_responses = " ".join(sentences)

    if tolerated := assessment.select("warning"):
        findings.sections.warnings.append(_describe_largest(tolerated))


def choose_remedy(run: Run, damage: list[DefectFinding], *, is_underfitted: bool = False) -> Fix:
    """Smaller updates protect the run's own responses, and retention protects the others.

    Imitation moves the responses towards the demonstrations, so a model that is still learning them needs more steps.
    """
    settings = RunSettings.of(run)
    places = {finding.responses for finding in damage}
    own_responses = {GREEDY, SAMPLED}

    fix: Fix = {}
    if places & own_responses:
        fix |= {"train.steps": 3 * int(run.end["steps"])} if is_underfitted else settings.slow_down()
    if places - own_responses:
        fix |= settings.retain()
    if EARLIER in places:
        fix["train.retention_prompts"] = "THE_EARLIER_RUNS_ROWS.jsonl"
    return fix


def _is_still_looping(finding: DefectFinding) -> bool:
    """Return whether most responses to the run's prompts loop before and after training, unlike the data."""
    is_loop = finding.defect == "repetitive" and finding.responses in (GREEDY, SAMPLED)
    do_most_loop = min(finding.before, finding.after) > 0.5
    do_data_loop = (finding.preferred or 0.0) > 0.5
    return is_loop and do_most_loop and not do_data_loop


def _describe_largest(findings: list[DefectFinding]) -> str:
    """Name each defect once, with its largest finding. Only the first in each set of responses is given in full."""
    largest = {finding.defect: finding for finding in reversed(findings)}
    by_set: dict[str, list[DefectFinding]] = {}
    for finding in findings:
        if largest[finding.defect] is finding:
            by_set.setdefault(finding.responses, []).append(finding)

    sentences: list[str] = []
    for first, *others in by_set.values():
        sentences.append(first.describe())
        if others:
            shares = (f"{each.after:.0%} {describe_defect(each.defect)} ({each.before:.0%} before)" for each in others)
            sentences.append(f"Also, {', and '.join(shares)}.")
    return " ".join(sentences)


def _describe_responses(check: Check) -> ResponseReport:
    findings: list[Row] = []
    for finding in check.assessment.findings:
        fields = {name: value for name, value in asdict(finding).items() if name != "examples"}
        findings.append(fields | {"change": finding.possible_change.as_dict()})

    ungraded = dict(list_ungraded(check.record))
    for finding in filter(_is_still_looping, check.assessment.findings):
        ungraded[finding.responses] = (
            f"{finding.after:.0%} of the {SET_NAMES[finding.responses]} repeat themselves ({finding.before:.0%} before "
            "training), which can hide damage."
        )

    responses = check.record["model"]
    covered = {name: len(group) for name, group in responses.items()}
    return ResponseReport(
        prompts=len(responses.get(GREEDY) or responses[SAMPLED]),
        findings=findings,
        examples=_choose_examples(check),
        changes=list(map(asdict, find_changes(check.record))),
        ungraded=ungraded,
        coverage=Coverage(covered, is_full=covered == check.record.get("available", covered)),
    )


def _choose_examples(check: Check) -> list[Row]:
    """Return an example of each of the two largest findings, or two of the only one. Their prompts differ."""
    start = check.record["start"]
    model = check.record["model"]
    findings = check.assessment.damage or check.assessment.select("specialised", "unconfirmed")

    examples: dict[str, Row] = {}
    for finding in islice(cycle(findings), 2):
        pairs = [(start[finding.responses][index], model[finding.responses][index]) for index in finding.examples]
        # Changed answers come first. An unchanged one becomes a stock response when others copy it.
        pairs.sort(key=lambda pair: pair[0]["checksum"] == pair[1]["checksum"])
        for before, after in pairs:
            if after["prompt"] not in examples:
                examples[after["prompt"]] = build_example(before, after) | {"defect": finding.defect}
                break
    return list(examples.values())


def mark_overoptimised(
    run: Run,
    findings: Findings,
    logs: Assessment,
    folder: ModelFolder | None,
    result: Result | None,
    *,
    was_tried: bool = True,
) -> None:
    """Say that the last weights are over-optimised. ``folder`` has the earlier model, whose verdict is ``result``.

    ``was_tried`` says whether the run has tried to keep that model.
    """
    findings.overoptimisation = explain_overoptimisation(run, logs, folder, result, was_tried=was_tried)
    findings.sections.overoptimised = Overoptimisation(logs.best_step, logs.metric, folder, result)
    if folder != "model":
        findings.sections.warnings.clear()
