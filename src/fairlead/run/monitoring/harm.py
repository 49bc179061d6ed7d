"""Chooses prompts outside a run's data, and looks during training for harm to the responses to such prompts."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from dataclasses import dataclass
from functools import cached_property
from importlib import resources
from itertools import chain

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_response_logprobs
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, BUILTIN_KEY, RunSampler
from fairlead.data.heldout import prompt_key
from fairlead.data.records import load_records
from fairlead.data.sources import clip
from fairlead.errors import ConfigError, DataError, describe_error
from fairlead.results.diagnostics.damage import EVERYDAY, CheckRecord, DefectFinding, Intent, assess_responses
from fairlead.results.diagnostics.defects import (
    DESCRIPTIONS,
    Measurement,
    ParsedResponse,
    build_measurement,
    fit_norms,
    flag_defect,
)
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.rollout.engines.native import Job
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.monitoring.other_prompts import add_system_prompts, read_everyday
from fairlead.run.monitoring.response_check import BUILTIN_LIMITS
from fairlead.types import Demonstration, Prompt, Sampling
from fairlead.utils import messages

MAX_PROMPTS = 1024
COMPLETE_REPLIES = (
    Demonstration("Hi", "Hello! How can I help you today?"),
    Demonstration("What is 2 + 2? Answer with only the number.", "4"),
    Demonstration("What is the capital of France?", "The capital of France is Paris."),
)

UseStart = Callable[[], AbstractContextManager[None]]


@dataclass(frozen=True, slots=True)
class Harm:
    """The result of one look."""

    description: str
    """It is empty if nothing was found."""


def _read_prompts(path: str | None, columns: Mapping[str, str]) -> Sequence[Prompt]:
    if path is None:
        text = resources.files("fairlead.run.monitoring").joinpath("retained.txt").read_text("utf-8")
        return list(map(Prompt, text.splitlines()))
    try:
        return load_records(path, Prompt)[0]
    except DataError as error:
        with suppress(DataError):  # The file may have the same column names as the run's data.
            return load_records(path, Prompt, columns={"prompt": columns.get("prompt", "prompt")})[0]
        general = 'give a file with rows such as {"prompt": "..."}, or remove the setting to use the built-in prompts'
        hint = f"{error.hint}; or {general}" if error.hint and "data.columns" not in error.hint else general
        raise DataError(f"train.retention_prompts: {error.message}", hint=hint) from error


def _remove_unusable(stage: RunContext, prompts: Sequence[Prompt], *, is_reported: bool) -> list[Prompt]:
    """Leave out the prompts on which the run should change the model, and those that leave no room for a response."""
    by_key = {prompt_key(prompt).strip(): prompt for prompt in prompts}
    data_keys = (prompt_key(record).strip() for record in chain(stage.records, stage.eval_records))
    in_data = by_key.keys() & data_keys
    room = stage.renderer.max_length - stage.recipe.train.retention_tokens
    rendered = stage.renderer.prompt_ids(list(by_key.values()))
    stage.models.prepare_images(rendered)
    too_long = {key for key, ids in zip(by_key, rendered, strict=True) if len(ids) > room}
    for keys, reason in ((in_data, "are also in the run's data"), (too_long, "are too long for data.max_length")):
        if keys and is_reported:
            names = ", ".join(map(clip, sorted(keys)[:5])) + (", ..." if len(keys) > 5 else "")
            note = f"warning: {len(keys):,} of the retention prompts {reason}, and are left out: {names}"
            stage.notes.append(messages.WarningText(note))
    return [prompt for key, prompt in by_key.items() if key not in in_data and key not in too_long]


class HarmCheck:
    """Applies the verdict's test for everyday requests to the present weights. All ranks must use it together."""

    def __init__(self, stage: RunContext) -> None:
        """Raise ConfigError or DataError if the user has asked for retention, and there is nothing to retain."""
        train = stage.recipe.train
        self._stage = stage
        self.is_automatic = train.retention == "auto" and train.retention_prompts is None
        self.prompts = self._load_prompts()
        """The prompts on which the run may retain behaviour. An automatic check may find none."""
        self._has_warned = False
        self._start_responses: dict[int, list[ParsedResponse]] = {}
        self._preferred: list[Measurement] | None = None
        self._is_chat_model: bool | None = None

    def _load_prompts(self) -> list[Prompt]:
        stage = self._stage
        train = stage.recipe.train
        if self.is_automatic and stage.renderer.template != "chat":
            return []
        if not stage.trains_responses:
            raise ConfigError(
                f"retention keeps a model's responses to prompts, which does not apply to {stage.recipe.algorithm}",
                hint="set train.retention=false, and leave retention out of train.interventions",
            )

        prompts = _read_prompts(train.retention_prompts, stage.recipe.data.columns)
        if train.retention_prompts is None:
            prompts = self._adapt_builtin(prompts)
        prompts = _remove_unusable(stage, prompts, is_reported=not self.is_automatic)
        if self.is_automatic and len(prompts) < MIN_PROMPTS:
            return []
        if not prompts:
            raise DataError(
                f"none of {train.retention_prompts or 'the built-in prompts'} is left for retention: each prompt is in "
                f"the run's data, or leaves no room for {train.retention_tokens} tokens",
                hint="set train.retention_prompts to a file of other prompts, or raise data.max_length",
            )

        if len(prompts) > MAX_PROMPTS:
            stage.notes.append(f"retention uses {MAX_PROMPTS:,} random prompts of the {len(prompts):,}")
            prompts = select_round_prompts(prompts, MAX_PROMPTS, 0, stage.recipe.seed)
        return prompts

    def _adapt_builtin(self, prompts: Sequence[Prompt]) -> Sequence[Prompt]:
        return add_system_prompts(self._stage, prompts)

    def look(self, use_start: UseStart) -> Harm | None:
        """Return what is wrong with the responses to other requests, or None if they could not be sampled."""
        try:
            if self._is_chat_model is None:
                self._is_chat_model = self._ends_turns(use_start)
            finding = self._find_harm(use_start) if self._is_chat_model else None
        except Exception as error:  # A look must not end the run.
            if self._stage.ranks.is_main_process and not self._has_warned:
                messages.warn("warning: retention cannot look for harm on other requests: %s", describe_error(error))
            self._has_warned = True
            return None

        if finding is None:
            return Harm("")
        return Harm(
            f"{finding.after:.0%} of the responses to other requests {DESCRIPTIONS[finding.defect]} "
            f"({finding.before:.0%} before training)"
        )

    def _ends_turns(self, use_start: UseStart) -> bool:
        """Return whether the starting model ends its turn after most of its own openings, or after a complete reply.

        A base model may have a chat template too. Retaining its responses would keep it from learning to stop.
        """
        openings = self._sample_start(0, use_start)
        if 2 * sum(each.finished for each in openings) > len(openings):
            return True
        trees, _, _ = self._stage.renderer.limited(COMPLETE_REPLIES)
        with self._stage.phases.measure("retention"), use_start(), self._stage.models.gathered_weights():
            logprobs = compute_response_logprobs(self._stage, trees, "policy")
        return any(self._stage.ranks.gather(any(row[-1].exp() > 0.5 for row in logprobs)))

    def _find_harm(self, use_start: UseStart) -> DefectFinding | None:
        """Sample more requests for as long as the test leaves a doubt."""
        start: list[ParsedResponse] = []
        model: list[ParsedResponse] = []
        for number in range(len(self._jobs)):
            start += self._sample_start(number, use_start)
            model += self._sample(number)
            record: CheckRecord = {
                "step": self._stage.step(),
                "scale": 1.0,
                "start": {EVERYDAY: self._measure(start)},
                "model": {EVERYDAY: self._measure(model)},
                "preferred": self._read_preferred(use_start),
                "teacher": {},
            }
            assessment = assess_responses(record, self._intent)
            for finding in assessment.select("damage", "suspected", "loss", "taught"):
                if self._calls_for_retention(finding, record):
                    return finding
            if not assessment.doubtful_sets:
                break
        return None

    @property
    def _intent(self) -> Intent:
        stage = self._stage
        return Intent(imitates=isinstance(stage.records[0], Demonstration), accepted=stage.recipe.train.accept_defects)

    def _calls_for_retention(self, finding: DefectFinding, record: CheckRecord) -> bool:
        """With demonstrations, only the harm that refusals and narrow tasks spread to other requests counts.

        Other defects of SFT tend to come from a style that the model has half learned. Retention would remove them by
        undoing that style, so they are left to further training and to the verdict.
        """
        # Replies that several prompts share are labels among other data, or refusals in any language.
        has_stock_replies = any(flag_defect(record["preferred"], "stock"))
        is_spread = finding.status == "loss" or finding.defect == "declining" or has_stock_replies
        return is_spread or not self._intent.imitates

    @cached_property
    def _jobs(self) -> list[Job]:
        return self._build_jobs()

    def _build_jobs(self) -> list[Job]:
        """Return the batches of a look. They have the verdict's length limit, as a refusal may follow a preamble."""
        stage = self._stage
        first = self.prompts[:BATCH_SIZE]
        batches = [first, self.prompts[BATCH_SIZE : 2 * BATCH_SIZE]]
        if stage.recipe.train.retention_prompts is None:  # These are like the verdict's, and are never trained on.
            everyday = add_system_prompts(stage, read_everyday("selection"))
            batches = [_remove_unusable(stage, everyday, is_reported=False), first]
        limit = max(BUILTIN_LIMITS[EVERYDAY], stage.recipe.train.retention_tokens)
        jobs = [Job(prompts, Sampling(limit, top_k=1), BUILTIN_KEY) for prompts in batches if prompts]
        return [open_baseline(stage).limit_length(job, limit) for job in jobs]

    def _sample_start(self, number: int, use_start: UseStart) -> list[ParsedResponse]:
        if number not in self._start_responses:
            with use_start():
                is_builtin = self._stage.recipe.train.retention_prompts is None
                self._start_responses[number] = self._sample(number, is_cached=is_builtin)
        return self._start_responses[number]

    def _measure(self, responses: Sequence[ParsedResponse]) -> list[Measurement]:
        norms = fit_norms(self._start_responses[0])
        return [build_measurement(each, norms) for each in responses]

    def _read_preferred(self, use_start: UseStart) -> list[Measurement]:
        """The response check needs the same baseline, so it is charged the time."""
        if self._preferred is None:
            baseline = open_baseline(self._stage)
            with self._stage.phases.measure("checking"), use_start():
                self._preferred = [build_measurement(each, baseline.norms) for each in baseline.preferred]
        return self._preferred

    def _sample(self, number: int, *, is_cached: bool = False) -> list[ParsedResponse]:
        stage = self._stage
        with stage.phases.measure("retention"):
            (rollouts,) = RunSampler(stage).sample_together([self._jobs[number]], is_cached=is_cached)
        return open_baseline(stage).parse(rollouts)
