"""Plans the memory of a run by building its models on the meta device, without reading any weights.

The caller passes in the function that training uses to build the models, so the plan has the same modules as the
run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from typing import Any

import torch
from torch import nn

from fairlead.algorithms.settings.tuning import get_tuning
from fairlead.config import Recipe
from fairlead.config.automatic import is_pending
from fairlead.config.schema import DEFAULT_TOKENS
from fairlead.data.pack import group_responses, token_batch
from fairlead.data.rendering.render import Tree
from fairlead.devices import pick_device
from fairlead.errors import FairleadError
from fairlead.memory import sizes as memory
from fairlead.memory import trace
from fairlead.memory.decoding import Decoding, choose_rows, get_position_limit, plan_decoding
from fairlead.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.memory.meta import META, build_meta_base
from fairlead.memory.other_models import VLLM, count_other_model_bytes, count_vllm_bytes, count_weight_bytes
from fairlead.memory.sizes import Part
from fairlead.memory.texts import largest_batch
from fairlead.memory.trace import Peaks
from fairlead.memory.tree import Node, build_tree
from fairlead.models.heads import get_hidden_size
from fairlead.models.loading.load import Base
from fairlead.models.lora.targets import find_decoder_layers
from fairlead.models.roles import Models
from fairlead.types import Algorithm, RoundSizes, TokenBatch

MAX_PASS_TOKENS = 65536
"""The maximum number of tokens per forward pass. Larger passes are not faster."""
CPU_TOKENS_PER_THREAD = 256
"""On a CPU, a larger forward pass takes more memory and is no faster."""
MAX_MEMORY_FRACTION = 0.8
"""The fraction of the free memory that automatic settings may use."""


@dataclass(frozen=True, slots=True)
class Step:
    """The largest micro-batch and its working memory in bytes."""

    rows: int
    tokens: int
    texts: int
    """The number of responses or plain texts in the micro-batch."""
    peaks: Peaks
    copies: int
    """The bytes of the weight copies that autocast keeps from the forward pass until the backward pass."""

    @property
    def bytes(self) -> int:
        return self.peaks.kept + self.peaks.head + self.peaks.temporaries + self.copies


@dataclass(frozen=True, slots=True)
class SettingTrial:
    """An additional setting, and the peak memory of the run with it."""

    setting: str
    worst: int
    fits: bool


@dataclass(frozen=True, slots=True)
class Plan:
    """The memory plan of a run. All sizes are in bytes."""

    algorithm: str
    architecture: str
    layers: int
    dtype: str
    device: str
    modules: Node
    parts: tuple[Part, ...]
    parameters: int
    """The number of parameters, including adapters and heads but not a frozen reference copy or other models."""
    trainable: int
    buffers: int
    others: Mapping[str, int]
    """The weights of any other models that the run loads, such as a reward model."""
    rollouts: int
    """The rollouts of one round, which are stored in CPU memory."""
    checkpointing: bool
    step: Step | None
    decoding: Decoding | None
    untraced: str | None
    """The reason why the working memory could not be estimated, if any."""
    free: int
    size: int
    micro_batch_tokens: int
    """The token budget of a micro-batch, either from the recipe or chosen to fit."""
    reuses_freed: bool
    """Whether the allocator reuses freed memory efficiently. See `sizes.reuses_freed`."""
    of_records: bool
    """Whether `step` is the largest micro-batch of the run's records, rather than the largest that the limits allow."""
    elsewhere: bool = False
    """Whether the plan is for a GPU of a given size instead of this machine."""
    trials: tuple[SettingTrial, ...] = ()
    """The settings that were tried because the run does not fit. Each trial includes the settings before it."""
    adjusted: Mapping[str, Any] = field(default_factory=dict[str, Any])
    """Defaults that were changed to fit an accelerator. They affect speed, and results only by rounding."""
    generation_batch_size: int | None = None
    """The value for this setting, if it is `auto`."""
    gathered: int = 0
    """With sharded weights: the whole models, which each rank gathers for sampling, evaluation and saving. `parts`
    then describes one rank's shards.
    """

    @property
    def inference(self) -> int:
        """The minimum memory for `evaluate` and `chat`, with a shared base model and one prompt per batch."""
        row = self.decoding.bytes // max(1, self.decoding.rows) if self.decoding else 0
        others = sum(size for name, size in self.others.items() if name != VLLM)
        return memory.total(self.parts)["weights"] + self.buffers + others + row

    @property
    def held(self) -> int:
        """The device memory that stays allocated for the whole run."""
        totals = memory.total(self.parts)
        rollouts = self.rollouts if self.device == "cpu" else 0
        return totals["weights"] + totals["optimizer"] + self.buffers + sum(self.others.values()) + rollouts

    @property
    def least(self) -> int:
        """A lower bound of the peak memory, which consists only of exact sizes."""
        return self.held + max(memory.total(self.parts)["gradients"], self.gathered)

    @property
    def worst(self) -> int:
        """The peak memory, which occurs either in a training step or during generation."""
        return self.held + max(self._training_bytes, self.gathered + (self.decoding.bytes if self.decoding else 0))

    @property
    def _training_bytes(self) -> int:
        copies = self.decoding.kept_copies if self.decoding else 0
        return memory.total(self.parts)["gradients"] + (self.step.bytes if self.step else 0) + copies

    @property
    def most(self) -> int:
        """The peak memory including allocator fragmentation."""
        fragmentation = (
            0 if self.step is None or self.reuses_freed else round((memory.GLIBC_FRAGMENTATION - 1) * self.step.bytes)
        )
        return max(self.worst, self.held + self._training_bytes + fragmentation)

    @property
    def share(self) -> float:
        return self.trainable / self.parameters

    def as_dict(self) -> dict[str, Any]:
        """Return the plan as a JSON-serialisable dictionary."""
        return {
            **asdict(self),
            "held": self.held,
            "worst": self.worst,
            "most": self.most,
            "fits": self.worst <= self.free,
        }


BuildModels = Callable[[Recipe, Algorithm[Any], Base, torch.device], Models]


def plan_run(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    build_models: BuildModels,
    *,
    given: Any = None,
    tokenizer: Any = None,
    texts: Sequence[Tree] = (),
    gpu: int | None = None,
    num_ranks: int = 1,
    stops_early: bool = False,
) -> Plan:
    """Return the memory plan of a recipe.

    ``given`` is a model passed through the Python API. ``tokenizer`` determines the size of resized embeddings. With
    ``texts``, the run's tokenised records, the plan is a forecast, and without them it is an upper bound. ``gpu`` is
    the memory in bytes of a GPU to plan for instead of this machine. The plan is that of one of ``num_ranks``
    processes. With ``stops_early``, the working memory of a run that cannot fit anyway is left out, which is faster.
    Raises the same ModelError and ConfigError as training.
    """
    device = pick_device(recipe.model.device) if gpu is None else META
    inputs = algorithm.inputs(recipe.settings)
    base = build_meta_base(recipe.model, device, given=given, tokenizer=tokenizer)
    with META:
        models = build_models(recipe, algorithm, base, device)
    parts = tuple(memory.measure_roles(models, recipe.optim))
    num_shards = num_ranks if recipe.train.shard == "full" else 1
    gathered = memory.total(parts)["weights"] + _count_autocast_bytes(models) if num_shards > 1 else 0
    parts = tuple(part.shard(num_shards) for part in parts)
    roles = nn.ModuleDict(dict(sorted(models.named_children(), key=lambda child: child[0] != "network")))
    modules = build_tree(roles, models.trainable.values(), memory.parameter_sizes(models), "models")
    buffers = sum(buffer.nbytes for buffer in models.buffers())
    free, size = memory.read_available_memory(device) if gpu is None else (gpu - CUDA_OVERHEAD_BYTES, gpu)
    plan = Plan(
        algorithm=algorithm.name,
        architecture=base.model.config.model_type,
        layers=base.model.config.get_text_config().num_hidden_layers,
        dtype=str(base.model.dtype).removeprefix("torch."),
        device="cuda" if gpu else device.type,
        elsewhere=gpu is not None,
        modules=modules,
        parts=parts,
        parameters=sum(part.parameters for part in parts if part.role != "reference"),
        trainable=sum(part.trainable for part in parts),
        buffers=buffers,
        gathered=gathered,
        others=count_other_model_bytes(inputs, models, device, getattr(recipe.settings, "teacher_quantize", None))
        | count_vllm_bytes(recipe, models, device, size),
        rollouts=0 if inputs.sampling is None else _count_rollout_bytes(recipe, inputs.sampling),
        checkpointing=recipe.model.gradient_checkpointing,
        step=None,
        decoding=None,
        untraced=None,
        free=free,
        size=size,
        micro_batch_tokens=recipe.train.tokens_or_default,
        reuses_freed=memory.reuses_freed(device),
        of_records=bool(texts),
    )
    if stops_early and plan.least > plan.free:
        return plan
    return _add_working_memory(plan, recipe, algorithm, models, texts, device, num_ranks)


def _add_working_memory(
    plan: Plan,
    recipe: Recipe,
    algorithm: Algorithm[Any],
    models: Models,
    texts: Sequence[Tree],
    device: torch.device,
    num_ranks: int,
) -> Plan:
    """Trace sampling and a training step, and fit their automatic sizes to the memory that is left."""
    inputs = algorithm.inputs(recipe.settings)
    rows_setting = f"{algorithm.name}.generation_batch_size"
    try:
        if "policy" in models.roles:
            decoding = plan_decoding(recipe, inputs.sampling, models, texts, device)
            casts = _count_autocast_bytes(models) if decoding.rows and not plan.gathered else 0
            plan = replace(plan, decoding=replace(decoding, casts=casts))
        if inputs.sampling is not None and plan.decoding and is_pending(recipe, rows_setting):
            plan = _fit_generation_batch(plan, plan.decoding, inputs.sampling, device, num_ranks)
        copies = _count_unsharded_bytes(models) if plan.gathered else _count_autocast_bytes(models)
        stored_size = models.causal.dtype.itemsize
        if models.multiplies_in is not None:
            models.to(models.multiplies_in)

        def plan_step(recipe: Recipe, texts: Sequence[Tree]) -> Step:
            step = _plan_training_step(recipe, algorithm, models, texts, device, copies)
            # The trace is in the autocast dtype, but the input that each layer keeps has the dtype of the weights.
            missing = (stored_size - models.causal.dtype.itemsize) * get_hidden_size(models.causal) * plan.layers
            return replace(step, peaks=replace(step.peaks, kept=step.peaks.kept + missing * step.tokens))

        if recipe.train.micro_batch_tokens == "auto":
            recipe = with_budget(
                recipe, _fit_token_budget(plan, recipe, lambda size: plan_step(with_budget(recipe, size), ()))
            )
        elif device.type == "cpu" and recipe.auto and recipe.train.micro_batch_tokens == DEFAULT_TOKENS:
            enough = max(CPU_TOKENS_PER_THREAD * torch.get_num_threads(), recipe.data.max_length)
            recipe = with_budget(recipe, min(enough, DEFAULT_TOKENS))
        plan = replace(plan, step=plan_step(recipe, texts), micro_batch_tokens=recipe.train.tokens_or_default)
        if device.type == "cpu" or not recipe.auto:
            return plan
        return adjust_defaults(plan, recipe, models, lambda tokens: plan_step(with_budget(recipe, tokens), texts))
    except FairleadError:
        raise
    except Exception as error:  # Layers that branch on their inputs fail on the meta device in many ways.
        reason = f"{plan.architecture} cannot run without weights: {error}".splitlines()[0]
        return replace(plan, untraced=reason)


def _fit_generation_batch(
    plan: Plan, decoding: Decoding, sizes: RoundSizes, device: torch.device, num_ranks: int = 1
) -> Plan:
    num_responses = None if sizes.prompts == "all" else math.ceil(sizes.prompts / num_ranks) * sizes.num_samples
    rows = choose_rows(decoding, MAX_MEMORY_FRACTION * (plan.free - plan.held - plan.gathered), num_responses, device)
    return replace(plan, decoding=decoding.with_rows(min(rows, num_responses or rows)), generation_batch_size=rows)


def adjust_defaults(plan: Plan, recipe: Recipe, models: Models, step_of: Callable[[int], Step]) -> Plan:
    """Shrink the default micro-batch and generation batch until they fit.

    Gradient checkpointing is enabled if even the smallest micro-batch would not fit without it.
    """
    room = MAX_MEMORY_FRACTION * (plan.free - plan.held)
    adjusted = dict[str, Any]()
    step = plan.step
    tokens = plan.micro_batch_tokens
    step_room = room - memory.total(plan.parts)["gradients"]
    if step is None or step_room <= 0:
        return plan
    if step.bytes > step_room and recipe.train.micro_batch_tokens == DEFAULT_TOKENS:
        shortest = min(recipe.data.max_length, tokens)
        can_recompute = not plan.checkpointing and models.causal.supports_gradient_checkpointing
        if can_recompute and step_of(shortest).bytes > step_room:
            models.enable_checkpointing()
            plan = replace(plan, checkpointing=True)
            step = step_of(tokens)
            adjusted["model.gradient_checkpointing"] = True
        while step.bytes > step_room and tokens > shortest:
            tokens = adjusted["train.micro_batch_tokens"] = max(shortest, tokens // 2)
            step = step_of(tokens)
    room -= MAX_MEMORY_FRACTION * plan.gathered
    if (decoding := plan.decoding) and decoding.bytes > room and decoding.rows > 1:
        rows = adjusted[decoding.setting] = max(
            1, int(decoding.rows * (room - decoding.casts) / (decoding.bytes - decoding.casts))
        )
        decoding = decoding.with_rows(rows)
    return replace(plan, step=step, decoding=decoding, micro_batch_tokens=tokens, adjusted=adjusted)


def fitting_tokens(recipe: Recipe, algorithm: Algorithm[Any], build_models: BuildModels, **plan_kwargs: Any) -> int:
    """Return the value that `train.micro_batch_tokens=auto` resolves to. Kept for backward compatibility."""
    auto = recipe.train.model_copy(update={"micro_batch_tokens": "auto"})
    return plan_run(
        recipe.model_copy(update={"train": auto}), algorithm, build_models, **plan_kwargs
    ).micro_batch_tokens


def _fit_token_budget(plan: Plan, recipe: Recipe, plan_step: Callable[[int], Step]) -> int:
    """Return the largest token budget that leaves a fifth of the free memory unused.

    The memory is extrapolated linearly from two micro-batch sizes. The result is at least one row and at most
    LARGEST_PASS.
    """
    row_length = min(recipe.data.max_length, MAX_PASS_TOKENS)
    one_row = plan_step(row_length)
    two_rows = plan_step(2 * row_length)
    slope = (two_rows.bytes - one_row.bytes) / max(1, two_rows.tokens - one_row.tokens)
    fixed = plan.held + memory.total(plan.parts)["gradients"] + one_row.bytes - slope * one_row.tokens
    max_tokens = (MAX_MEMORY_FRACTION * plan.free - fixed) / slope if slope > 0 else MAX_PASS_TOKENS
    return max(row_length, min(MAX_PASS_TOKENS, int(max_tokens)) // row_length * row_length)


def with_budget(recipe: Recipe, tokens: int) -> Recipe:
    return recipe.model_copy(update={"train": recipe.train.model_copy(update={"micro_batch_tokens": tokens})})


# --- Working memory ------------------------------------------------------------------------------------------------


def _count_autocast_bytes(models: Models) -> int:
    """Return the bytes of the weight copies that autocast makes."""
    autocast = models.multiplies_in
    if autocast is None:
        return 0
    linear_layers = [module for module in models.network.modules() if type(module).__name__ in ("Linear", "Conv1D")]
    return sum(m.weight.numel() * autocast.itemsize for m in linear_layers if m.weight.dtype == torch.float32)


def _count_unsharded_bytes(models: Models) -> int:
    """Return what a sharded step holds whole, with its gradients: two decoder layers and everything outside them."""
    layers = models.causal.get_submodule(find_decoder_layers(models.causal)[0])
    outside = count_weight_bytes(models.causal) - count_weight_bytes(layers)
    return 2 * (outside + 2 * max(map(count_weight_bytes, layers)))


def _plan_training_step(
    recipe: Recipe,
    algorithm: Algorithm[Any],
    models: Models,
    texts: Sequence[Tree],
    device: torch.device,
    copies: int,
) -> Step:
    sampling = algorithm.inputs(recipe.settings).sampling
    batch = _build_largest_batch(recipe, models, texts, epochs=sampling.epochs if sampling else 1)
    peaks = max(
        (
            trace.training_peaks(models, forward_pass, batch, on_gpu=device.type != "cpu")
            for forward_pass in algorithm.passes(recipe.settings)
        ),
        key=lambda peak: peak.kept + peak.head + peak.temporaries,
    )
    return Step(batch.input_ids.shape[0], batch.input_ids.numel(), batch.num_sequences, peaks, copies)


def _build_largest_batch(recipe: Recipe, models: Models, texts: Sequence[Tree], *, epochs: int) -> TokenBatch:
    """Return the largest micro-batch of ``texts``.

    Without texts, return a micro-batch that is filled to the token budget with sequences of the maximum length.
    """
    packed = recipe.data.packing != "none" and models.forest
    if texts:
        largest = largest_batch(recipe, texts, packed=packed, epochs=epochs)
        if recipe.common.max_new_tokens is not None and len(largest) == 1:  # A large group takes several passes.
            size = len(group_responses(largest[0], recipe.train.tokens_or_default, packed=packed)[0])
            group = largest[0]
            largest = [group.select(range(max(size, get_tuning(recipe.settings).compared_responses)))]
            room = min(recipe.train.tokens_or_default, group.num_tokens) - largest[0].num_tokens
            if packed and room > 1:  # Shorter responses can fill the rest of the budget.
                largest.append(Tree((), ((0,) * room,)))
        # Prefix sharing is ignored, because another batch of the same size may have no common prefixes.
        return token_batch(largest, packed=packed, pad_id=0, share_prefixes=False)
    budget = recipe.train.tokens_or_default
    length = min(recipe.data.max_length, budget, get_position_limit(models))
    return token_batch([Tree((), ((0,) * length,))] * max(1, budget // length), packed=packed, pad_id=0)


def _count_rollout_bytes(recipe: Recipe, sampling: RoundSizes) -> int:
    """Return the bytes of one round of rollouts.

    Each token has an 8-byte id. Each generated token also has seven fp32 values: the log-probabilities of the
    sampler, policy and reference, and the entropy, value, advantage and return.
    """
    new_tokens = sampling.max_new_tokens
    prompt_length = recipe.data.max_prompt_length or recipe.data.max_length - new_tokens
    num_prompts = (recipe.data.limit or 0) if sampling.prompts == "all" else sampling.prompts
    return num_prompts * (8 * prompt_length + sampling.num_samples * (8 + 7 * 4) * new_tokens)
