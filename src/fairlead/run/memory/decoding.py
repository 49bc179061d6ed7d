"""Plans the memory of sampling, and chooses how many responses are decoded together."""

from __future__ import annotations

import math
from collections.abc import Sequence
from dataclasses import dataclass, replace

import torch

from fairlead.config import Recipe
from fairlead.data.rendering.render import Tree
from fairlead.models.architecture import get_max_positions
from fairlead.models.lora.targets import is_linear
from fairlead.models.roles import Models
from fairlead.rollout.sampling import cpu
from fairlead.run.memory import sizes as memory
from fairlead.run.memory import trace
from fairlead.run.memory.estimate import estimate_layer_bytes
from fairlead.types import RoundSizes
from fairlead.utils import devices

SAMPLE_TOKENS = 64
"""The maximum number of new tokens in the logged samples of an offline algorithm."""
MAX_CPU_ROWS = 128
MAX_GPU_ROWS = 1024
"""With more rows than this, the matmuls are bound by arithmetic and a larger batch is no faster."""
MIN_ROWS = 64
"""A run with smaller rounds still gets this many rows if they fit, for its evaluations."""
_UNLIMITED_POSITIONS = 2**31


@dataclass(frozen=True, slots=True)
class Decoding:
    """The largest generation batch at its full length, and its working memory in bytes."""

    rows: int
    length: int
    cache: int
    prompts: int
    """The working memory of the prefill."""
    copies: int
    """The prepacked copies of the weights, which speed up small batches."""
    setting: str
    """The name of the setting that determines the number of rows."""
    kept_copies: int = 0
    """The float16 copies of frozen weights, if they are used. They stay in memory during training."""
    casts: int = 0
    """The copies of the weights that are cast to 16 bits, or merged with their adapters."""

    @property
    def bytes(self) -> int:
        return self.cache + self.casts + max(self.prompts, self.copies)

    def count_fitting_rows(self, room: float) -> int:
        """Return how many rows fit in ``room`` bytes, but at least one."""
        # The casts have the same size for any number of rows.
        room_for_rows = room - self.casts
        batch_bytes = max(1, self.bytes - self.casts)
        return max(1, int(self.rows * room_for_rows / batch_bytes))

    def with_rows(self, rows: int) -> Decoding:
        """Return a copy whose KV cache and prefill are scaled to a batch of ``rows``."""
        cache = self.cache * rows // self.rows
        prompts = self.prompts * rows // self.rows
        return replace(self, rows=rows, cache=cache, prompts=prompts)


def choose_rows(decoding: Decoding, room: float, num_responses: int | None, device: torch.device) -> int:
    """Return the largest useful power of two whose batch fits in ``room`` bytes.

    ``num_responses`` is the number of responses in a round, or None if it is unknown.
    """
    rows = MAX_CPU_ROWS if devices.is_cpu(device) else MAX_GPU_ROWS
    while rows > MIN_ROWS and num_responses is not None and rows // 2 >= num_responses:
        rows //= 2
    while rows > 1 and decoding.with_rows(rows).bytes > room:
        rows //= 2
    return rows


def get_position_limit(models: Models) -> int:
    return get_max_positions(models.causal.config) or _UNLIMITED_POSITIONS


def plan_decoding(
    recipe: Recipe,
    sampling: RoundSizes | None,
    models: Models,
    texts: Sequence[Tree],
    device: torch.device,
    *,
    is_traced: bool = True,
) -> Decoding:
    """Plan the largest generation batch: that of the rollouts, or of the logged samples for an offline algorithm."""
    num_logged = recipe.train.num_samples
    sizes = sampling or RoundSizes(num_logged, 1, SAMPLE_TOKENS, num_logged, 1)
    rows = _count_batch_rows(sizes, texts)
    new_tokens = sizes.max_new_tokens

    reserved_tokens = new_tokens if sampling else 1
    longest_prompt = recipe.data.max_prompt_length or recipe.data.max_length - reserved_tokens
    if texts:
        longest_prompt = min(longest_prompt, max(len(tree.prompt) for tree in texts))
    prompt_length = max(1, min(longest_prompt, get_position_limit(models) - new_tokens))

    cache = memory.cache_bytes(
        models.causal.config.get_text_config(),
        rows=rows,
        length=prompt_length + new_tokens,
        dtype=models.multiplies_in or models.causal.dtype,
    )

    if rows and is_traced:
        cache += rows * trace.count_state_bytes(models)

    prefill = 0
    if rows:
        measure_prefill = trace.decoding_peak if is_traced else estimate_layer_bytes
        num_prompts = math.ceil(rows / sizes.num_samples)
        prefill = measure_prefill(models, num_prompts, prompt_length)

    # Whether the weights fit float16 is unknown until they are read. If they do not, the float32 copies are made.
    float32_bytes = 0
    float16_bytes = 0
    if rows and devices.is_cpu(device):
        float32_bytes = _count_prepacked_bytes(models)
        float16_bytes = float32_bytes // 2 + _count_int8_copy_bytes(models)
    keeps_copies = models.is_peft and float16_bytes >= cpu.MIN_HALF_ELEMENTS * 4 and cpu.has_half_kernel()
    kept_copies = float16_bytes if keeps_copies else 0

    return Decoding(
        rows=rows,
        length=prompt_length + new_tokens,
        cache=cache,
        prompts=prefill,
        copies=max(float32_bytes, kept_copies),
        setting=f"{recipe.algorithm}.generation_batch_size" if sampling else "train.num_samples",
        kept_copies=kept_copies,
    )


def _count_batch_rows(sizes: RoundSizes, texts: Sequence[Tree]) -> int:
    """Return the generation batch size, limited to the number of responses in a round if that is known."""
    num_prompts = sizes.prompts
    if texts:
        num_prompts = len(texts) if num_prompts == "all" else min(num_prompts, len(texts))
    if num_prompts == "all":
        return sizes.generation_batch_size
    return min(sizes.generation_batch_size, num_prompts * sizes.num_samples)


def _count_prepacked_bytes(models: Models) -> int:
    """Return the bytes that weight prepacking copies: the linear layers of a small fp32 model."""
    is_float32 = models.causal.dtype == torch.float32 and models.full_precision and models.quantize is None
    if not is_float32 or not cpu.can_copy(models.causal):
        return 0
    return sum(module.get_parameter("weight").nbytes for module in models.causal.modules() if is_linear(module))


def _count_int8_copy_bytes(models: Models) -> int:
    """Return the bytes of the float16 copies from which a small 8-bit model decodes."""
    is_int8 = models.quantize is not None and models.quantize.bits == 8
    if not (is_int8 and models.causal.dtype == torch.float32 and cpu.can_copy(models.causal)):
        return 0
    weights = (module.get_parameter("weight") for module in models.causal.modules() if is_linear(module))
    return sum(torch.float16.itemsize * weight.numel() for weight in weights if not weight.requires_grad)
