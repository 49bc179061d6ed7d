"""Decides on which prompts, and from which step, a run keeps the behaviour of its starting model.

A preference for a tone or a format should carry over to other requests, and the retention term would prevent that. So
with `train.retention=auto`, the term begins only when the verdict's measures find harm on other requests.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import AbstractContextManager, suppress
from functools import cached_property, partial
from importlib import resources
from itertools import chain
from typing import Any

from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.baseline import open_baseline
from fairlead.algorithms.shared.measurement.logprobs import compute_response_logprobs
from fairlead.algorithms.shared.measurement.sampling import BATCH_SIZE, BUILTIN_KEY, RunSampler, get_probe_key
from fairlead.algorithms.shared.retention import RetentionSource, build_retention_pass
from fairlead.data.heldout import prompt_key
from fairlead.data.records import load_records
from fairlead.data.rendering.render import Tree
from fairlead.data.sources import clip
from fairlead.errors import ConfigError, DataError, describe_error
from fairlead.results.diagnostics.damage import EVERYDAY, CheckRecord, DefectFinding, Intent, assess_responses
from fairlead.results.diagnostics.defects import (
    DESCRIPTIONS,
    Measurement,
    Norms,
    ParsedResponse,
    build_measurement,
    fit_norms,
    flag_defect,
)
from fairlead.results.diagnostics.repetition import RepetitionLimit
from fairlead.results.diagnostics.statistics import MIN_PROMPTS
from fairlead.rollout.engines.native import Job
from fairlead.rollout.rows import select_round_prompts
from fairlead.run.monitoring.other_prompts import add_system_prompts, read_everyday
from fairlead.run.monitoring.response_check import BUILTIN_LIMITS
from fairlead.training.gradient import AddedPass
from fairlead.types import Demonstration, Progress, Prompt, Sampling
from fairlead.utils import messages
from fairlead.utils.messages import DetailText

MAX_PROMPTS = 1024
NUM_LOOKS = 8
"""A run that has not begun retention looks for harm this many times."""
MIN_STEPS_PER_LOOK = 4
"""A short run looks less often, because a look can cost as much as a small step."""
LASTING_LOOKS = 3
"""Harm that this many looks in a row have found is not being repaired by retention."""
OPENING_NORMS = Norms(RepetitionLimit(size=2, share=0.2))
"""In a few tokens, a phrase that occurs twice is ordinary. With this limit, a loop repeats half of an opening."""
COMPLETE_REPLIES = (
    Demonstration("Hi", "Hello! How can I help you today?"),
    Demonstration("What is 2 + 2? Answer with only the number.", "4"),
    Demonstration("What is the capital of France?", "The capital of France is Paris."),
)


def load_retained_prompts(stage: RunContext) -> list[Prompt]:
    """Return the prompts on which a run may retain behaviour, and add notes on them. Without any, there is no term."""
    train = stage.recipe.train
    is_requested = train.retention is True or train.retention_prompts is not None
    if train.retention is False or not (is_requested or stage.renderer.template == "chat"):
        return []
    if not stage.trains_responses:
        raise ConfigError(
            f"train.retention keeps a model's responses to prompts, which does not apply to {stage.recipe.algorithm}",
            hint="set train.retention=false",
        )

    prompts = _read_prompts(train.retention_prompts, stage.recipe.data.columns)
    if train.retention_prompts is None and not stage.has_former_monitoring:
        prompts = add_system_prompts(stage, prompts)
    prompts = _remove_unusable(stage, prompts, is_reported=is_requested)
    if not is_requested and len(prompts) < MIN_PROMPTS:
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
    condition = "" if is_requested else "if a chat model's responses to other requests show harm, "
    stage.notes.append(
        DetailText(
            f"retention: {condition}the loss includes {train.retention_weight:g} times the KL from the starting "
            f"model on up to {len(prompts):,} other prompts (metric loss/retention; train.retention=false "
            "disables this)"
        )
    )
    return prompts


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


class Retention:
    """The `Regulariser` of a run, and the observer that starts it. All ranks must use it together.

    Checkpoints contain only what the looks for harm have found. Everything else follows from the starting weights.
    """

    def __init__(
        self,
        stage: RunContext,
        prompts: Sequence[Prompt],
        num_steps: int,
        use_start: Callable[[], AbstractContextManager[None]],
    ) -> None:
        train = stage.recipe.train
        self._stage = stage
        self._prompts = prompts
        self._num_steps = num_steps
        self._use_start = use_start
        self._is_requested = train.retention is True or train.retention_prompts is not None
        self._harm_step: int | None = None
        self._num_harmful_looks = 0
        self._has_warned = False
        self._start_responses: dict[int, list[ParsedResponse]] = {}
        self.lasting_harm = ""
        """Describes harm that several looks in a row have found. It ends a run with `pace=heldout`."""
        self._model_pass = build_retention_pass(train.retention_weight)

    @property
    def is_active(self) -> bool:
        return self._is_requested or self._harm_step is not None

    def build_pass(self, step: int) -> AddedPass | None:
        if not self.is_active:
            return None
        measure_time = partial(self._stage.phases.measure, "retention")
        return AddedPass(self._model_pass, self._source.batches(step - 1), measure_time)

    @cached_property
    def _source(self) -> RetentionSource:
        """Sample the starting model's responses. Each step retains as many prompts as it trains on, up to a batch."""
        stage = self._stage
        train = stage.recipe.train
        batch_size = min(train.batch_size, BATCH_SIZE)
        num_prompts = min(batch_size * self._num_steps, len(self._prompts))
        prompts = select_round_prompts(self._prompts, num_prompts, 0, stage.recipe.seed)
        with stage.phases.measure("retention"), stage.progress("preparing retention"), self._use_start():
            job = Job(prompts, Sampling(train.retention_tokens), get_probe_key(stage))
            rollouts = RunSampler(stage, has_tools=False).sample(job)
            gathered = stage.ranks.gather([(each.prompt_ids, each.response_ids) for each in rollouts])
            trees = [Tree(prompt, [response]) for part in gathered for prompt, response in part]
            return RetentionSource(stage, trees, batch_size)

    def after_step(self, progress: Progress) -> None:
        stage = self._stage
        num_looks = min(NUM_LOOKS, self._num_steps // MIN_STEPS_PER_LOOK)
        steps = {look * self._num_steps // num_looks for look in range(num_looks)}
        if progress.step not in steps or not 0 < progress.step < progress.num_steps:
            return
        if self.is_active and stage.recipe.common.pace != "heldout":
            return

        try:
            finding = self._find_harm() if self._is_chat_model else None
        except Exception as error:  # The user did not ask for these samples, so they must not end the run.
            if stage.ranks.is_main_process and not self._has_warned:
                messages.warn("warning: retention cannot look for harm on other requests: %s", describe_error(error))
            self._has_warned = True
            return

        self._num_harmful_looks = 0 if finding is None else self._num_harmful_looks + 1
        if finding is None:
            return
        harm = (
            f"{finding.after:.0%} of the responses to other requests {DESCRIPTIONS[finding.defect]} "
            f"({finding.before:.0%} before training)"
        )
        if self._num_harmful_looks >= LASTING_LOOKS:
            self.lasting_harm = harm
        if not self.is_active:
            self._harm_step = progress.step
            if stage.ranks.is_main_process:
                messages.log(f"retention begins after step {progress.step}: {harm}")

    @cached_property
    def _is_chat_model(self) -> bool:
        """Whether the starting model ends its turn after most of its own openings, or after a complete reply.

        A base model may have a chat template too. Retaining its responses would keep it from learning to stop.
        """
        openings = self._sample_start(0)
        if 2 * sum(each.finished for each in openings) > len(openings):
            return True
        trees, _, _ = self._stage.renderer.limited(COMPLETE_REPLIES)
        with self._stage.phases.measure("retention"), self._use_start(), self._stage.models.gathered_weights():
            logprobs = compute_response_logprobs(self._stage, trees, "policy")
        return any(self._stage.ranks.gather(any(row[-1].exp() > 0.5 for row in logprobs)))

    def _find_harm(self) -> DefectFinding | None:
        """Apply the verdict's test for everyday requests, with more of them while it leaves a doubt."""
        stage = self._stage
        intent = Intent(
            imitates=isinstance(stage.records[0], Demonstration), accepted=stage.recipe.train.accept_defects
        )
        start: list[ParsedResponse] = []
        model: list[ParsedResponse] = []
        for number in range(len(self._jobs)):
            start += self._sample_start(number)
            model += self._sample(number)
            record: CheckRecord = {
                "step": stage.step(),
                "scale": 1.0,
                "start": {EVERYDAY: self._measure(start)},
                "model": {EVERYDAY: self._measure(model)},
                "preferred": self._preferred,
                "teacher": {},
            }
            assessment = assess_responses(record, intent)
            for finding in assessment.select("damage", "suspected", "loss"):
                if not intent.imitates or stage.has_former_monitoring or self._is_taught(finding):
                    return finding
            if not assessment.doubtful_sets:
                break
        return None

    def _is_taught(self, finding: DefectFinding) -> bool:
        """Return whether the demonstrations may teach this harm, as refusals and narrow tasks do.

        Other defects of SFT tend to come from a style that the model has half learned. Retention would remove them by
        undoing that style, so they are left to further training and to the verdict.
        """
        # Replies that several prompts share are labels among other data, or refusals in any language.
        has_stock_replies = any(flag_defect(self._preferred, "stock"))
        return finding.status == "loss" or finding.defect == "declining" or has_stock_replies

    @cached_property
    def _jobs(self) -> list[Job]:
        """The batches of a look. They have the verdict's length limit, because a refusal may follow a preamble."""
        stage = self._stage
        first = self._prompts[:BATCH_SIZE]
        if stage.has_former_monitoring:
            return [Job(first, Sampling(stage.recipe.train.retention_tokens, top_k=1), BUILTIN_KEY)]

        batches = [first, self._prompts[BATCH_SIZE : 2 * BATCH_SIZE]]
        if stage.recipe.train.retention_prompts is None:  # These are like the verdict's, and are never trained on.
            everyday = add_system_prompts(stage, read_everyday("selection"))
            batches = [_remove_unusable(stage, everyday, is_reported=False), first]
        limit = max(BUILTIN_LIMITS[EVERYDAY], stage.recipe.train.retention_tokens)
        jobs = [Job(prompts, Sampling(limit, top_k=1), BUILTIN_KEY) for prompts in batches if prompts]
        return [open_baseline(stage).limit_length(job, limit) for job in jobs]

    def _sample_start(self, number: int) -> list[ParsedResponse]:
        if number not in self._start_responses:
            with self._use_start():
                is_builtin = self._stage.recipe.train.retention_prompts is None
                self._start_responses[number] = self._sample(number, is_cached=is_builtin)
        return self._start_responses[number]

    def _measure(self, responses: Sequence[ParsedResponse]) -> list[Measurement]:
        if self._stage.has_former_monitoring:
            return _measure_openings(responses)
        norms = fit_norms(self._sample_start(0))
        return [build_measurement(each, norms) for each in responses]

    @cached_property
    def _preferred(self) -> list[Measurement]:
        """The responses that the data prefer. The response check needs the same baseline, so it is charged the time."""
        baseline = open_baseline(self._stage)
        with self._stage.phases.measure("checking"), self._use_start():
            return [build_measurement(each, baseline.norms) for each in baseline.preferred]

    def _sample(self, number: int, *, is_cached: bool = False) -> list[ParsedResponse]:
        stage = self._stage
        with stage.phases.measure("retention"):
            (rollouts,) = RunSampler(stage).sample_together([self._jobs[number]], is_cached=is_cached)
        return open_baseline(stage).parse(rollouts)

    def state_dict(self) -> dict[str, Any]:
        return {"harm_step": self._harm_step, "harmful_looks": self._num_harmful_looks, "harm": self.lasting_harm}

    def load_state_dict(self, state: Mapping[str, Any]) -> None:
        self._harm_step = state["harm_step"]
        self._num_harmful_looks = state["harmful_looks"]
        self.lasting_harm = state["harm"]

    def close(self) -> None:
        """There is nothing to release."""


def _measure_openings(responses: Sequence[ParsedResponse]) -> list[Measurement]:
    """Measure the short openings that stored runs look at.

    A response that was cut off is not curt, and is not the same as another one that merely begins like it.
    """
    measurements = [build_measurement(each, OPENING_NORMS) for each in responses]
    for index, measurement in enumerate(measurements):
        measurement["answer"] = ""  # Those runs compare only checksums.
        if not measurement["finished"]:
            measurement["defects"] = {**measurement["defects"], "curt": 0.0}
            measurement["checksum"] = index
    return measurements
