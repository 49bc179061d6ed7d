"""Plans the memory of a run by building its models on the meta device, without reading any weights.

The caller passes in the function that training uses to build the models, so the plan has the same modules as the
run.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping, Sequence
from dataclasses import asdict, dataclass, field, replace
from functools import partial
from typing import Any

import torch
from torch import nn

from fairlead.config import Recipe
from fairlead.config.automatic import is_pending
from fairlead.config.schema import DEFAULT_TOKENS
from fairlead.data.rendering.render import Tree
from fairlead.errors import describe_error
from fairlead.models.loading.load import Base
from fairlead.models.roles import Models
from fairlead.rollout.sampling.products import count_merged_bytes
from fairlead.run.memory import sizes as memory
from fairlead.run.memory.decoding import MAX_GPU_ROWS, MIN_ROWS, Decoding, choose_rows, plan_decoding
from fairlead.run.memory.gathering import GatheredBytes, count_gathered_bytes
from fairlead.run.memory.gpu import CUDA_OVERHEAD_BYTES
from fairlead.run.memory.meta import META, build_meta_base, count_resident_bytes
from fairlead.run.memory.other_models import VLLM, count_other_model_bytes, count_vllm_bytes
from fairlead.run.memory.sizes import Part
from fairlead.run.memory.step import Step, StepPlanner, count_autocast_bytes
from fairlead.run.memory.tree import Node, build_tree
from fairlead.training.launch import count_shards
from fairlead.types import Algorithm, RoundSizes
from fairlead.utils import devices
from fairlead.utils.devices import pick_device

MAX_PASS_TOKENS = 65536
"""The maximum number of tokens per forward pass. Larger passes are not faster."""
CPU_TOKENS_PER_THREAD = 256
"""On a CPU, a larger forward pass takes more memory and is no faster."""
MAX_MEMORY_FRACTION = 0.8
"""The fraction of the free memory that automatic settings may use."""

_TOKEN_ID_BYTES = 8
_FLOATS_PER_GENERATED_TOKEN = 7


@dataclass(frozen=True, slots=True)
class SettingTrial:
    """An additional setting, and the peak memory of the run with it."""

    setting: str
    worst: int
    """The peak memory in bytes."""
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
    """The reason why the working memory is only a cautious estimate, if any."""
    free: int
    size: int
    """The total memory of the device."""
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
    """Defaults that were changed to fit in memory. They affect speed, and results only by rounding."""
    generation_batch_size: int | None = None
    """The generation batch size that was chosen, if the recipe sets it to `auto`."""
    gathered: int = 0
    """The size of the weights that each rank has gathered during sampling, evaluation and saving.

    It is zero unless the weights are sharded, in which case `parts` describes one rank's shards.
    """
    sampling_slots: int | None = None
    """How many responses fit in memory together, if that may be fewer than the run asks for."""
    layer_bytes: int = 0
    """The size of all gathered layers of a sharded run."""
    gathers_layers: bool = False
    """Whether a sharded run has room to keep all layers while it samples. `gathered` then includes them."""
    may_merge: bool = True
    """False if sampling has no room for a copy of the weights with their adapters merged in."""
    tiles: bool = False
    """Whether MLPs and norms are computed in tiles along the sequence."""
    offloading: bool = False
    host_free: int | None = None
    """This rank's share of the free host memory. It is unknown if the plan is for another machine."""
    awake_vllm: int = 0
    """The memory that vLLM takes only while it samples."""

    @property
    def offloaded_bytes(self) -> int:
        return self.step.peaks.offloaded if self.step else 0

    @property
    def inference(self) -> int:
        """The minimum memory for `evaluate` and `chat`, with a shared base model and one prompt per batch."""
        row = self.decoding.bytes // max(1, self.decoding.rows) if self.decoding else 0
        others = sum(size for name, size in self.others.items() if name != VLLM)
        return memory.total(self.parts)["weights"] + self.buffers + others + row

    @property
    def static_bytes(self) -> int:
        """The device memory that stays allocated for the whole run."""
        totals = memory.total(self.parts)
        rollouts = self.rollouts if self.device == "cpu" else 0
        return totals["weights"] + totals["optimizer"] + self.buffers + sum(self.others.values()) + rollouts

    @property
    def min_peak_bytes(self) -> int:
        """A lower bound of the peak memory, which consists only of exact sizes."""
        return self.static_bytes + max(memory.total(self.parts)["gradients"], self.gathered + self.awake_vllm)

    @property
    def peak_bytes(self) -> int:
        """The peak memory, which occurs either in a training step or during generation."""
        decoding_bytes = self.decoding.bytes if self.decoding else 0
        return self.static_bytes + max(self._training_bytes, self.gathered + max(decoding_bytes, self.awake_vllm))

    @property
    def _training_bytes(self) -> int:
        copies = self.decoding.kept_copies if self.decoding else 0
        step_bytes = self.step.bytes if self.step else 0
        return memory.total(self.parts)["gradients"] + step_bytes + copies

    @property
    def fragmented_peak_bytes(self) -> int:
        """The peak memory including allocator fragmentation."""
        fragmentation = 0
        if self.step is not None and not self.reuses_freed:
            fragmentation = round((memory.GLIBC_FRAGMENTATION - 1) * self.step.bytes)
        return max(self.peak_bytes, self.static_bytes + self._training_bytes + fragmentation)

    @property
    def share(self) -> float:
        """The fraction of the parameters that are trainable."""
        return self.trainable / self.parameters

    def as_dict(self) -> dict[str, Any]:
        """Return the plan as a JSON-serialisable dictionary."""
        return {
            **asdict(self),
            "held": self.static_bytes,
            "worst": self.peak_bytes,
            "most": self.fragmented_peak_bytes,
            "fits": self.peak_bytes <= self.free,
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
    available: tuple[int, int] | None = None,
    untrained_models: Mapping[str, int] = {},
) -> Plan:
    """Return the memory plan of a recipe.

    Args:
        recipe: The resolved recipe.
        algorithm: The algorithm that the recipe names.
        build_models: The function that training uses to build the models.
        given: A model that was passed through the Python API.
        tokenizer: The tokenizer, which determines the size of resized embeddings.
        texts: The run's tokenised records. With them the plan is a forecast, and without them it is an upper bound.
        gpu: The memory in bytes of a GPU to plan for instead of this machine.
        num_ranks: The number of processes. The plan is for one of them.
        stops_early: Whether to leave out the working memory of a run that cannot fit anyway, which is faster.
        available: The free and the total memory of an earlier plan, for planning again once the weights are loaded.
        untrained_models: The bytes of further models, which cannot be read because they have yet to be trained.

    Raises the same ModelError and ConfigError as training.
    """
    device = pick_device(recipe.model.device) if gpu is None else META
    inputs = algorithm.inputs(recipe.settings)
    base = build_meta_base(recipe.model, device, given=given, tokenizer=tokenizer)
    with META:
        models = build_models(recipe, algorithm, base, device)

    num_shards = count_shards(recipe.train.shard, num_ranks)
    is_offloaded = recipe.train.offload_shards and num_shards > 1 and not devices.is_cpu(device)
    parts = tuple(memory.measure_roles(models, recipe.optim, num_shards, is_offloaded=is_offloaded))
    gathered = count_gathered_bytes(models) if num_shards > 1 else None

    network_first = sorted(models.named_children(), key=lambda child: child[0] != "network")
    roles = nn.ModuleDict(dict(network_first))
    modules = build_tree(roles, models.trainable.values(), memory.parameter_sizes(models), "models")
    buffers = sum(buffer.nbytes for buffer in models.buffers())

    if gpu:
        free, size = gpu - CUDA_OVERHEAD_BYTES, gpu
    else:
        free, size = available or _read_device_memory(device, given)

    teacher_quantize = getattr(recipe.settings, "teacher_quantize", None)
    others = count_other_model_bytes(inputs, models, device, teacher_quantize) | dict(untrained_models)
    vllm_bytes, awake_vllm_bytes = count_vllm_bytes(recipe, models, device, size)
    others |= {VLLM: vllm_bytes} if vllm_bytes else {}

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
        gathered=gathered.without_gradients if gathered else 0,
        layer_bytes=gathered.all_layers if gathered else 0,
        others=others,
        awake_vllm=awake_vllm_bytes,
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
        offloading=recipe.model.offload_activations,
        host_free=None if gpu else memory.read_host_share(),
    )

    if stops_early and plan.min_peak_bytes > plan.free:
        return plan
    if recipe.vllm_servers and recipe.common.teacher is None:
        plan = replace(plan, generation_batch_size=MAX_GPU_ROWS)  # Nothing is decoded on this device.
    elif "policy" in models.roles:
        if gathered is not None:
            plan = _gather_layers_if_they_fit(plan, gathered)
        plan = _add_decoding(plan, recipe, algorithm, models, texts, device, num_ranks)
    return _add_step(plan, recipe, algorithm, models, texts, device)


def _gather_layers_if_they_fit(plan: Plan, gathered: GatheredBytes) -> Plan:
    """Decide this before the generation batch is chosen. Even a small batch is faster than decoding on shards."""
    whole = gathered.outside_layers + gathered.all_layers
    # The ranks on a CPU share its memory, so none may take more than a step needs anyway.
    room = gathered.in_step if plan.device == "cpu" else MAX_MEMORY_FRACTION * (plan.free - plan.static_bytes)
    return replace(plan, gathered=whole, gathers_layers=True) if whole <= room else plan


def _read_device_memory(device: torch.device, given: Any) -> tuple[int, int]:
    """Return the free and the total memory. The plan includes the weights of a loaded model, so they count as free."""
    free, size = memory.read_available_memory(device)
    return min(size, free + count_resident_bytes(given, device)), size


def _add_decoding(
    plan: Plan,
    recipe: Recipe,
    algorithm: Algorithm[Any],
    models: Models,
    texts: Sequence[Tree],
    device: torch.device,
    num_ranks: int,
) -> Plan:
    """Trace sampling, and fit its batches to the memory that is left."""
    sampling = algorithm.inputs(recipe.settings).sampling
    try:
        decoding = plan_decoding(recipe, sampling, models, texts, device)
    except Exception as error:  # Layers that branch on their inputs fail on the meta device in many ways.
        plan = _mark_untraced(plan, error)
        decoding = plan_decoding(recipe, sampling, models, texts, device, is_traced=False)

    if decoding.rows and not plan.gathered:
        decoding = replace(decoding, casts=count_autocast_bytes(models))
    if plan.gathered:  # Gathered weights are not kept, and single layers are not prepacked.
        decoding = replace(decoding, copies=decoding.copies if plan.gathers_layers else 0, kept_copies=0)

    fit = partial(_fit_decoding, plan, recipe, algorithm, device=device, num_ranks=num_ranks)
    unmerged = fit(decoding)
    merged_bytes = 0 if devices.is_cpu(device) or plan.gathered else count_merged_bytes(models, plan.size)
    if merged_bytes <= decoding.casts:
        return unmerged

    # More rows gain more than merged weights do, so these get only the memory that the rows leave.
    merged = fit(replace(decoding, casts=merged_bytes))
    fits = merged.decoding is not None and merged.decoding.bytes <= _compute_decoding_budget(merged)
    return merged if fits and _list_rows(merged) == _list_rows(unmerged) else replace(unmerged, may_merge=False)


def _list_rows(plan: Plan) -> tuple[int | None, int]:
    """Return the rows of a generation batch, and those of the response check."""
    return plan.decoding and plan.decoding.rows, min(plan.sampling_slots or MIN_ROWS, MIN_ROWS)


def _fit_decoding(
    plan: Plan, recipe: Recipe, algorithm: Algorithm[Any], decoding: Decoding, *, device: torch.device, num_ranks: int
) -> Plan:
    sampling = algorithm.inputs(recipe.settings).sampling
    plan = replace(plan, decoding=decoding)
    if sampling is not None and is_pending(recipe, f"{algorithm.name}.generation_batch_size"):
        return _fit_generation_batch(plan, decoding, sampling, device, num_ranks)

    room = _compute_decoding_budget(plan)
    if sampling is None and not devices.is_cpu(device) and decoding.rows and room > 0:
        # The response check samples longer responses than the previews do. A CPU touches only the cache that it uses.
        length = max(decoding.length, recipe.data.max_length)
        response_check = replace(decoding, cache=decoding.cache * length // decoding.length)
        plan = replace(plan, sampling_slots=response_check.count_fitting_rows(room))

    if decoding.rows < 2 or not 0 < room < decoding.bytes:
        return plan
    rows = plan.sampling_slots or decoding.count_fitting_rows(room)
    return replace(plan, decoding=decoding.with_rows(rows), sampling_slots=rows, adjusted={decoding.setting: rows})


def _compute_decoding_budget(plan: Plan) -> float:
    """Return the bytes that a generation batch may use."""
    return MAX_MEMORY_FRACTION * (plan.free - plan.static_bytes - plan.gathered)


def _add_step(
    plan: Plan, recipe: Recipe, algorithm: Algorithm[Any], models: Models, texts: Sequence[Tree], device: torch.device
) -> Plan:
    """Trace a training step, and fit it to the memory that is left."""
    planner = StepPlanner(algorithm, models, device, is_sharded=bool(plan.gathered))

    def plan_step(tokens: int, texts: Sequence[Tree] = texts) -> Step:
        return planner.plan(with_budget(recipe, tokens), texts)

    tokens = recipe.train.micro_batch_tokens
    if tokens == "auto":
        tokens = _fit_token_budget(plan, recipe, lambda size: plan_step(size, ()))
    elif devices.is_cpu(device) and recipe.auto and tokens == DEFAULT_TOKENS:
        # A recipe with automatic settings, such as a generic one, leaves this choice to Fairlead too.
        tokens = min(tokens, max(CPU_TOKENS_PER_THREAD * torch.get_num_threads(), recipe.data.max_length))

    plan = replace(plan, step=plan_step(tokens), micro_batch_tokens=tokens)
    plan = adjust_defaults(plan, recipe, models, plan_step)
    if planner.failure is not None:
        plan = _mark_untraced(plan, planner.failure)
    return plan


def _mark_untraced(plan: Plan, error: Exception) -> Plan:
    return replace(plan, untraced=f"{plan.architecture} cannot run without weights: {describe_error(error)}")


def _fit_generation_batch(
    plan: Plan, decoding: Decoding, sizes: RoundSizes, device: torch.device, num_ranks: int = 1
) -> Plan:
    """Choose the value of `generation_batch_size=auto`."""
    num_responses = None
    if sizes.prompts != "all":
        num_responses = math.ceil(sizes.prompts / num_ranks) * sizes.num_samples

    batch_size = choose_rows(decoding, _compute_decoding_budget(plan), num_responses, device)
    rows = min(batch_size, num_responses or batch_size)
    return replace(plan, decoding=decoding.with_rows(rows), generation_batch_size=batch_size)


def adjust_defaults(plan: Plan, recipe: Recipe, models: Models, step_of: Callable[[int], Step]) -> Plan:
    """Shrink the default micro-batch until it fits. One that the user chose keeps its size.

    If even the smallest micro-batch would not fit, the run keeps fewer activations.
    """
    room = MAX_MEMORY_FRACTION * (plan.free - plan.static_bytes - memory.total(plan.parts)["gradients"])
    step = plan.step
    if step is None or not 0 < room < step.bytes:
        return plan

    tokens = plan.micro_batch_tokens
    min_tokens = tokens
    if recipe.train.micro_batch_tokens == DEFAULT_TOKENS:
        min_tokens = min(recipe.data.max_length, tokens)

    saving = _keep_fewer_activations(plan, models, partial(step_of, min_tokens), room)
    if saving is not plan:
        plan = saving
        step = step_of(tokens)

    adjusted = dict(plan.adjusted)
    while step.bytes > room and tokens > min_tokens:
        tokens = max(min_tokens, tokens // 2)
        adjusted["train.micro_batch_tokens"] = tokens
        step = step_of(tokens)
    return replace(plan, step=step, micro_batch_tokens=tokens, adjusted=adjusted)


def _keep_fewer_activations(plan: Plan, models: Models, plan_step: Callable[[], Step], room: float) -> Plan:
    """Enable gradient checkpointing, tiles and offloading, in the order of their cost, until the step fits."""
    step = plan_step()
    if step.bytes > room and models.can_start_checkpointing:
        models.enable_checkpointing()
        plan = replace(plan, checkpointing=True, adjusted={**plan.adjusted, "model.gradient_checkpointing": True})
        step = plan_step()

    if step.bytes > room and models.can_start_tiling(step.tokens):
        models.enable_tiling()
        tiled = plan_step()
        if tiled.bytes < step.bytes:
            plan = replace(plan, tiles=True)
            step = tiled
        else:
            models.disable_tiling()

    if step.bytes > room and not plan.offloading and devices.has_own_memory(torch.device(plan.device)):
        models.enable_offloading()
        offloaded = plan_step().peaks.offloaded
        # The system would end a process that pins too much, without a message.
        if offloaded and (plan.host_free is None or offloaded <= MAX_MEMORY_FRACTION * plan.host_free):
            return replace(plan, offloading=True, adjusted={**plan.adjusted, "model.offload_activations": True})
        models.offloads_activations = False
    return plan


def _fit_token_budget(plan: Plan, recipe: Recipe, plan_step: Callable[[int], Step]) -> int:
    """Return the largest token budget that leaves a fifth of the free memory unused.

    The memory is extrapolated linearly from two micro-batch sizes. The result is at least one row and at most
    MAX_PASS_TOKENS.
    """
    row_length = min(recipe.data.max_length, MAX_PASS_TOKENS)
    one_row = plan_step(row_length)
    two_rows = plan_step(2 * row_length)

    bytes_per_token = (two_rows.bytes - one_row.bytes) / max(1, two_rows.tokens - one_row.tokens)
    one_row_peak = plan.static_bytes + memory.total(plan.parts)["gradients"] + one_row.bytes
    fixed_bytes = one_row_peak - bytes_per_token * one_row.tokens

    max_tokens = MAX_PASS_TOKENS
    if bytes_per_token > 0:
        room = MAX_MEMORY_FRACTION * plan.free - fixed_bytes
        max_tokens = min(max_tokens, int(room / bytes_per_token))
    num_rows = max(1, max_tokens // row_length)
    return num_rows * row_length


def with_budget(recipe: Recipe, tokens: int) -> Recipe:
    """Return a copy of the recipe with `train.micro_batch_tokens` set to ``tokens``."""
    train = recipe.train.model_copy(update={"micro_batch_tokens": tokens})
    return recipe.model_copy(update={"train": train})


def _count_rollout_bytes(recipe: Recipe, sampling: RoundSizes) -> int:
    """Return the bytes of one round of rollouts.

    Each token has an 8-byte id. Each generated token also has seven fp32 values: the log-probabilities of the
    sampler, policy and reference, and the entropy, value, advantage and return.
    """
    new_tokens = sampling.max_new_tokens
    prompt_length = recipe.data.max_prompt_length or recipe.data.max_length - new_tokens
    num_prompts = (recipe.data.limit or 0) if sampling.prompts == "all" else sampling.prompts

    prompt_bytes = _TOKEN_ID_BYTES * prompt_length
    response_bytes = (_TOKEN_ID_BYTES + _FLOATS_PER_GENERATED_TOKEN * torch.float32.itemsize) * new_tokens
    return num_prompts * (prompt_bytes + sampling.num_samples * response_bytes)
