"""The assembled run that an algorithm receives, with helpers for rendering, batching and evaluating records."""

from __future__ import annotations

import math
from array import array
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, field, replace
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any, Generic, Self

from pydantic import BaseModel
from typing_extensions import TypeVar

from fairlead.algorithms.shared.heldout import HeldoutCollector, HeldoutRecorder
from fairlead.algorithms.shared.online.score_hook import ScoreHook
from fairlead.algorithms.shared.position import RunPosition
from fairlead.config import Recipe
from fairlead.data.batching.loader import Collate, DatasetSource
from fairlead.data.rendering import tokenize
from fairlead.data.rendering.render import LengthCounts, Renderer, Tree
from fairlead.data.rendering.trees import GivenSplit, LengthLimit, count_tokens
from fairlead.data.sources.rows import Disputed, Feedback
from fairlead.data.splitting.conversations import find_openers
from fairlead.data.splitting.heldout import problem_key, prompt_key
from fairlead.data.splitting.splits import keyed_hash
from fairlead.data.splitting.variants import Identities, identify_prompts
from fairlead.data.storage.cache import find_data_cache
from fairlead.data.storage.lazy import select, transform
from fairlead.errors import MemoryLimitError, describe_error
from fairlead.models.architecture import get_max_positions
from fairlead.models.roles import Models
from fairlead.results.diagnostics.callers import Caller
from fairlead.results.diagnostics.causes import FEW_STEPS
from fairlead.results.diagnostics.doubts import Doubt
from fairlead.results.diagnostics.remedies import RunSettings
from fairlead.results.tracking.phases import PhaseTimer
from fairlead.rollout.episodes.toolbox import Toolbox
from fairlead.training.budget import TokenBudget
from fairlead.training.gradient import evaluate
from fairlead.training.recovery import Recovery
from fairlead.types import Outputs, Pass, Prompt, Ranks, Sampling, ShowProgress, Text, TokenBatch, no_progress
from fairlead.utils import messages
from fairlead.utils.devices import is_out_of_memory, release_memory

if TYPE_CHECKING:
    from transformers import TrainerState

MIN_LORA_LEARNING_RATE = 5e-6
"""Learning rates below this suit full fine-tuning, but barely move an adapter."""


# GPU images still have Python 3.12, which has no syntax for the default of a type parameter.
S = TypeVar("S", bound=BaseModel, default=BaseModel, infer_variance=True)


@dataclass(frozen=True)
class RunContext(Generic[S]):
    """The models, data and settings that an algorithm receives. ``S`` is the class of its settings.

    Its fields are never replaced, although an algorithm adds to its notes and counts. What follows from the algorithm's
    source, such as the number of steps, is in the run's `TrainingPlan`.
    """

    # --- what was loaded ---
    recipe: Recipe
    models: Models
    renderer: Renderer
    records: Sequence[Any]
    eval_records: Sequence[Any]
    folder: Path
    """The run directory."""
    budget: TokenBudget
    """The number of tokens per forward pass."""
    objects: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Objects passed through the Python API, such as a reward function, by the name of the setting they replace."""
    _: KW_ONLY
    ranks: Ranks = field(default_factory=Ranks)
    """The processes that train this run."""
    toolbox: Toolbox | None = None
    """The tools and environments of a run whose responses are episodes."""
    is_trl_script: bool = False
    """Whether a trainer of `fairlead.trl` has started the run. Its advice then uses TRL's names."""
    given_splits: Mapping[str, GivenSplit] = field(default_factory=dict[str, GivenSplit])
    """The splits that the caller rendered itself."""
    disputed: Disputed = field(default_factory=Disputed)
    feedback: Feedback | None = None
    """If there is any, the verdict is on how like its good responses the model's are, and not on the objective."""
    closes_responses: bool = False
    """Whether every response must have an end token. A reward model is read at that token when it scores, so it must
    not be trained at other tokens, or learn to prefer responses that lack one.
    """
    probes_reward: bool = True
    """Whether to probe a reward model for weaknesses. A context that only evaluates a finished run does not."""
    is_provisional: bool = False
    """Whether the model is checked again if a pipeline delivers it. Its check then reads no more in a doubt."""

    # --- what an algorithm reports while it prepares its data ---
    counts: dict[str, dict[str, Any]] = field(default_factory=dict[str, dict[str, Any]])
    """For the manifest: how many rows of each split were read, kept, truncated and dropped."""
    notes: list[str] = field(default_factory=list[str])
    """Messages for the user, such as how many records the length limits dropped."""
    doubts: list[Doubt] = field(default_factory=list[Doubt])
    """Reasons to doubt that the reward measures quality. The manifest keeps them for the verdict."""
    heldout_prompt_ids: list[int] = field(default_factory=list[int])
    """For each held-out response, a number that identifies its prompt. `trees` fills it."""
    rendered_records: dict[str, Sequence[Any]] = field(default_factory=dict[str, Sequence[Any]])
    """For each split, the record of each tree. `trees` fills it."""

    # --- what it uses while the run is under way ---
    position: RunPosition = field(default_factory=RunPosition)
    heldout: HeldoutRecorder = field(default_factory=HeldoutRecorder)
    score_hook: ScoreHook = field(default_factory=ScoreHook)
    phases: PhaseTimer = field(default_factory=PhaseTimer)
    progress: ShowProgress = no_progress
    """Displays the progress of slow phases."""

    _results: dict[object, Any] = field(default_factory=dict[object, Any], repr=False)
    """The cache of `once`."""

    def __post_init__(self) -> None:
        # A copy of the context may render other held-out records.
        object.__setattr__(self, "heldout_prompt_ids", list(self.heldout_prompt_ids))

    def once[T](self, create: Callable[[Self], T]) -> T:
        """Return ``create(self)``, which is computed only once per run.

        This lets an algorithm's source and its evaluation share an object, as in ``stage.once(Teacher)``.
        """
        if create not in self._results:
            self._results[create] = create(self)
        return self._results[create]

    def forget(self, create: Callable[[Self], object]) -> None:
        """Let `once` compute a result again."""
        self._results.pop(create, None)

    def with_limits(self, recipe: Recipe, renderer: Renderer) -> Self:
        """Return a copy with other length limits, and without the results that `once` computed under these."""
        return replace(self, recipe=recipe, renderer=renderer, _results={})

    def step(self) -> int:
        """Return the number of completed optimizer steps."""
        return self.position.clock.step

    @property
    def response_limit(self) -> int | None:
        """The present length limit of a sampled response. It may have been raised during the run."""
        return self.position.raised_limit or self.recipe.common.max_new_tokens

    def raise_response_limit(self, limit: int) -> None:
        """Allow responses of ``limit`` tokens from now on. The prompts keep the room that they have."""
        if limit != self.response_limit:
            self.renderer.max_length += limit - (self.response_limit or 0)
            self.position.raised_limit = limit

    def apply_response_limit(self, sampling: Sampling) -> Sampling:
        """Return the run's own ``sampling`` with the present length limit."""
        return replace(sampling, max_new_tokens=self.position.raised_limit or sampling.max_new_tokens)

    def get_trainer_state(self) -> TrainerState:
        return self.position.get_trainer_state(self.recipe.train, is_main_process=self.ranks.is_main_process)

    def record_heldout(self, row: dict[str, Any]) -> None:
        """Report an evaluation's value for each example, from which the verdict is computed."""
        self.heldout.record(row)

    @property
    def trains_responses(self) -> bool:
        """Whether the run trains a policy to respond to prompts, as opposed to a reward model or plain text."""
        return "policy" in self.models.roles and not isinstance(self.records[0], Text)

    @property
    def settings(self) -> S:
        """The algorithm's own settings."""
        return self.recipe.settings

    @property
    def recovery(self) -> Recovery:
        return Recovery(self.models, self.budget, self.ranks)

    @property
    def is_evaluated(self) -> bool:
        return bool(self.eval_records or self.recipe.common.eval_prompts)

    @property
    def cache(self) -> Path | None:
        """The folder from which large sequences are mapped."""
        return find_data_cache(self.recipe.data.cache)

    @property
    def context_length(self) -> int | None:
        return get_max_positions(self.models.causal.config)

    @property
    def pad_id(self) -> int:
        return self.renderer.eos

    @property
    def packed(self) -> bool:
        """Whether rows are packed. This needs an attention implementation that supports shared-prefix packing."""
        return self.recipe.data.packing != "none" and self.models.forest

    def trees(self, records: Sequence[Any], split: str) -> tuple[Sequence[Tree], Sequence[int]]:
        """Render records, and return the trees and each tree's record index. Counts are recorded under ``split``."""
        data = self.recipe.data
        if given := self.given_splits.get(split):
            trees = given.trees
            kept = range(len(trees))
            counts = given.counts
        else:
            trees, kept, counts = tokenize.tokenize_records(
                self.renderer, records, workers=data.workers, cache=data.cache, progress=self.progress
            )
        self.count(split, counts)
        if self.closes_responses:
            trees = transform(self.renderer.close_responses, trees)

        if split == "train" and len(kept) > (num_records := sum(1 for _ in groupby(kept))):
            self.notes.append(
                f"the chat template rewrites earlier turns, so {num_records:,} conversations are split into "
                f"{len(kept):,} rows; each assistant turn is trained on once"
            )

        if split == "eval":
            ids: dict[str, int] = {}
            openers = find_openers(records)
            keys = (prompt_key(openers[index]) for index, tree in zip(kept, trees, strict=True) for _ in tree.responses)
            self.heldout_prompt_ids[:] = [ids.setdefault(key, len(ids)) for key in keys]
        self.rendered_records[split] = transform(records.__getitem__, kept)
        return trees, kept

    def prompts(self, prompts: Sequence[Prompt], split: str) -> Sequence[Prompt]:
        """Return the prompts that leave room for a response. Counts are recorded under ``split``."""
        prompts = self.add_tools(prompts)
        kept = array("i")
        counts = LengthCounts()
        with self.progress("tokenizing prompts"):
            for start in range(0, len(prompts), tokenize.CHUNK):
                chunk = enumerate(self.renderer.prompt_ids(prompts[start : start + tokenize.CHUNK]), start)
                kept.extend(index for index, ids in chunk if self.renderer.check_prompt_length(ids, counts))

        counts.kept = len(kept)
        self.renderer.refuse_none(kept, counts)
        self.count(split, counts)
        return select(prompts, kept)

    def add_tools(self, prompts: Sequence[Prompt]) -> Sequence[Prompt]:
        """Give the prompts the descriptions of the run's tools."""
        if (toolbox := self.toolbox) is not None:
            prompts = transform(
                lambda each: replace(each, tools=toolbox.schemas[toolbox.find_name(each)] or each.tools), prompts
            )
        return prompts

    def count(self, split: str, lengths: LengthCounts) -> None:
        """Record how many records the length limits truncated or dropped, and add a note for each cause."""
        total = lengths.kept + lengths.dropped.total()
        counts = self.counts.setdefault(split, {"read": total, "kept": 0, "cut": 0, "dropped": {}})
        counts["kept"] = lengths.kept
        counts["cut"] = lengths.cut
        counts["dropped"] = {**counts["dropped"], **lengths.dropped}

        for reason, dropped in lengths.dropped.items():
            advice = self._format_advice(self.renderer.find_exceeded_limit(reason))
            self.notes.append(f"{dropped:,} of {total:,} {split} records are dropped: {reason}{advice}")
        if lengths.cut:
            length = self.renderer.max_length
            advice = self._format_advice(LengthLimit.TOTAL)
            self.notes.append(f"{lengths.cut:,} of {total:,} {split} records are truncated to {length} tokens{advice}")

    def drop(self, split: str, reason: str, number: int) -> None:
        """Count records that the algorithm itself drops."""
        if number:
            dropped = self.counts[split]["dropped"]
            dropped[reason] = dropped.get(reason, 0) + number
            self.notes.append(f"{number:,} {split} records are dropped: {reason}")

    def _format_advice(self, limit: LengthLimit | None) -> str:
        """Return the end of a note that names the setting behind ``limit``."""
        data = self.recipe.data
        max_new_tokens = self.recipe.common.max_new_tokens
        if limit is None:
            return ""
        if limit is LengthLimit.PROMPT and data.max_prompt_length is not None:
            return f"; raise data.max_prompt_length ({data.max_prompt_length})"
        alternative = f" or lower {self.recipe.algorithm}.max_new_tokens ({max_new_tokens})" if max_new_tokens else ""
        if data.max_length == self.context_length:
            remedy = "lower data.image_size" if self.models.images else "shorten them"
            return f"; the model reads at most {data.max_length} tokens, so {remedy}{alternative}"
        return f"; raise data.max_length ({data.max_length}){alternative}"

    def note_pace(self, number: int) -> None:
        """Add a note if a run of ``number`` steps has too few steps, or too low a learning rate, to learn much."""
        train = self.recipe.train
        rate = self.recipe.optim.learning_rate
        if (
            self.recipe.model.adapter is not None
            and rate < MIN_LORA_LEARNING_RATE
            and "optim.learning_rate" not in self.recipe.auto
        ):
            self.notes.append(f"optim.learning_rate={rate:g} is low for LoRA, which usually needs 1e-5 to 2e-4")

        if train.steps is None and number < FEW_STEPS:
            self.notes.append(
                f"{self.counts['train']['kept']:,} records give only {number} "
                f"optimizer step{'s' if number > 1 else ''} "
                f"(train.batch_size={train.batch_size}, train.epochs={train.epochs}); for more steps, lower "
                "train.batch_size or raise train.epochs"
            )

    @property
    def caller(self) -> Caller:
        return Caller(self.folder, self.is_trl_script)

    def explain_truncation(self, finished_share: float) -> tuple[str, str] | None:
        """Return a sentence and a hint if most sampled responses were cut off."""
        recipe = self.recipe
        stored = recipe.model_dump() | {recipe.algorithm: recipe.settings.model_dump()}
        truncation = RunSettings(stored, context_length=self.context_length).explain_truncation(finished_share)
        if truncation is None:
            return None
        sentence, remedy = truncation
        return sentence, f"train with {self.caller.format_change(remedy)}"

    def warn_of_truncation(self, finished_share: float) -> None:
        if self.ranks.is_main_process and (truncation := self.explain_truncation(finished_share)):
            messages.warn("warning: %s\nhint: if they need more room, %s", *truncation)

    def dataset_source(self, sizes: Sequence[int], collate: Collate) -> DatasetSource:
        train = self.recipe.train
        split = self.given_splits.get("train", GivenSplit(()))
        steps_per_epoch = math.ceil((split.epoch_size or len(sizes)) / train.batch_size)
        return DatasetSource(
            sizes,
            collate,
            batch_size=train.batch_size,
            micro_batch_tokens=lambda: self.budget.tokens,
            packed=self.packed,
            seed=self.recipe.seed,
            epochs=train.passes(steps_per_epoch),
            steps=train.steps,
            share=self.ranks.split_by_size,
            order=split.order,
            epoch_size=split.epoch_size,
        )

    def tree_source(self, trees: Sequence[Tree], collate: Collate, sizes: Sequence[int] = ()) -> DatasetSource:
        """Return a `dataset_source` with one example per tree, whose images are decoded ahead of their step."""
        source = self.dataset_source(sizes or count_tokens(trees), collate)
        if (images := self.models.images) is not None:
            source.prefetch = lambda indices: images.prefetch(trees[index].prompt for index in indices)
        return source

    def run_within_memory[T](self, activity: str, compute: Callable[[], T]) -> T:
        """Make passes without gradients on all ranks, and again with half the budget if one runs out of memory."""
        initial_tokens = self.budget.tokens
        while True:
            try:
                with self.models.gathered_weights(), self.ranks.shared_errors():
                    result = compute()
                break
            except Exception as error:
                if not is_out_of_memory(error):
                    raise
                if not self.budget.halve(self.step()):
                    raise MemoryLimitError(
                        f"out of memory while {activity} a single record: {describe_error(error)}",
                        hint="lower data.max_length, or set model.quantize=4bit",
                    ) from error
            release_memory()

        if self.budget.tokens < initial_tokens and self.ranks.is_main_process:
            notice = f"out of memory while {activity} the data: continuing with {self.recovery.describe()}"
            self.models.batch_limits.report("training", notice)
        return result

    def number_prompts(self, prompts: Sequence[Prompt]) -> list[int]:
        """Return a number for each prompt that its variants share. An environment makes each its own problem."""
        if self.has_environment:
            return list(range(len(prompts)))
        numbers: dict[int, int] = {}
        return [numbers.setdefault(each, len(numbers)) for each in self.identify(prompts).tolist()]

    @property
    def has_environment(self) -> bool:
        return self.toolbox is not None and bool(self.toolbox.environment_types)

    def identify(self, records: Iterable[Any]) -> Identities:
        """Return a hash of each record's prompt, or of the whole row if an environment or an agent reads that."""
        makes_problems = self.toolbox is not None and self.toolbox.makes_problems
        return identify_prompts(map(problem_key if makes_problems else prompt_key, records))

    def hash_evaluation(self, *settings: object) -> int:
        """Hash the held-out prompts and ``settings``. Evaluations with different hashes cannot be compared."""
        return keyed_hash(0, *map(prompt_key, self.eval_records), *map(str, settings)) >> 16

    def loss_evaluation(
        self, passes: Iterable[Pass], batches: Callable[[], Iterable[TokenBatch]], **options: bool
    ) -> Callable[[], dict[str, float]]:
        """Return a function that computes the training losses and metrics on held-out batches, prefixed with
        ``eval/``.

        ``options`` are passed to `HeldoutCollector`.
        """
        passes = tuple(passes)
        options["per_token"] = options.get("per_token") or self.recipe.common.length == "mean"

        def run() -> tuple[dict[str, float], HeldoutCollector]:
            collector = HeldoutCollector(self.ranks, **options)
            is_untrained = self.step() == 0
            heldout = list(batches())
            with self.progress("evaluation", len(heldout), "batches") as advance:

                def observe(index: int, outputs: Outputs, batch: TokenBatch) -> None:
                    collector.add(index, outputs, batch)
                    advance(self.ranks.size)

                metrics = evaluate(self.models, passes, heldout, self.ranks, observe, is_untrained=is_untrained)
            return metrics, collector

        def measure() -> dict[str, float]:
            metrics, collector = self.run_within_memory("evaluating", run)
            if row := collector.build_row(self.heldout_prompt_ids):
                self.record_heldout(row | {"setup": self.hash_evaluation()})
            return {f"eval/{name}": value for name, value in metrics.items()}

        return measure
