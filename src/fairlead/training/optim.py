"""The optimizer wrapper and the learning-rate schedule. The schedule is a pure function of the step."""

from __future__ import annotations

import math
from collections.abc import Iterable, Mapping
from itertools import accumulate
from typing import Any, Protocol, runtime_checkable

import torch
from torch import Tensor, nn

from fairlead.config import OptimSection
from fairlead.errors import ConfigError
from fairlead.training.optimizers import AdamWBfloat16, Lion, Muon
from fairlead.training.sharded_tensors import get_local_shard
from fairlead.utils import devices


class Optimizer:
    """Wraps a torch optimizer over named parameters, and sets its learning rate from the step number.

    8-bit optimizers keep 32-bit states for ``embeddings``, because block-wise quantisation would round the row of a
    rare token to zero. With Muon, ``embeddings`` and ``heads`` are updated by AdamW.
    """

    def __init__(
        self,
        section: OptimSection,
        parameters: Mapping[str, nn.Parameter],
        num_steps: int,
        embeddings: Iterable[nn.Parameter] = (),
        heads: Iterable[nn.Parameter] = (),
    ) -> None:
        self._section = section
        self._names = list(parameters)
        self._parameters = list(parameters.values())
        self._num_steps = num_steps
        self.warmup_steps = _count_warmup_steps(section, num_steps)
        groups = [
            {"params": [p for p in self._parameters if p.ndim >= 2], "weight_decay": section.weight_decay},
            {"params": [p for p in self._parameters if p.ndim < 2], "weight_decay": 0.0},
        ]
        embeddings = {*embeddings}
        self._torch = _build_optimizer(section, [group for group in groups if group["params"]], {*embeddings, *heads})
        if isinstance(self._torch, BitsAndBytesOptimizer):
            positions = self._locate_parameters()
            self._torch.mng = _build_override_manager({positions[p]: 32 for p in embeddings & positions.keys()})

    def step(self, step: int, rate: float = 1.0) -> float:
        """Take optimizer step number ``step`` (counted from 1), and clear the gradients.

        ``rate`` multiplies the scheduled learning rate. Returns the learning rate that was used.
        """
        rate *= self._section.learning_rate * learning_rate_factor(
            step,
            self._num_steps,
            schedule=self._section.schedule,
            warmup_steps=self.warmup_steps,
            floor=self._section.min_learning_rate_ratio,
            timing=self._section.timing,
        )
        for group in self._torch.param_groups:
            group["lr"] = rate
        self._torch.step()
        # Fused and 8-bit optimizers write to the parameters without autograd noticing.
        torch.autograd.graph.increment_version(self._parameters)
        self._torch.zero_grad(set_to_none=True)
        return rate

    def reset_state(self) -> None:
        """Drop all moments, as if no step had been taken."""
        self._torch.state.clear()

    def give_up(self) -> bool:
        """Move the state to host memory, and return whether that made room. It can then be saved, but not used."""
        has_moved = False
        for state in self._torch.state.values():
            for field, value in state.items():
                if isinstance(value, Tensor) and devices.has_own_memory(value.device):
                    state[field] = value.cpu()
                    has_moved = True
        return has_moved

    def skip(self) -> float:
        """Clear the gradients without updating anything, and return a learning rate of zero."""
        self._torch.zero_grad(set_to_none=True)
        return 0.0

    def clip(self, loss_scale: float = 1.0) -> Tensor:
        """Divide the gradients by ``loss_scale``, clip them to max_grad_norm, and return their norm before clipping.

        This does not synchronise with the device. Gradients whose norm is not finite are not clipped.
        """
        gradients = [p.grad for p in self._parameters if p.grad is not None]
        if loss_scale != 1.0 and gradients:
            torch._foreach_mul_(gradients, 1 / loss_scale)  # pyright: ignore[reportPrivateImportUsage]
        norm = nn.utils.get_total_norm(gradients)
        norm = norm.full_tensor() if hasattr(norm, "full_tensor") else norm  # pyright: ignore  # It may be sharded.
        if self._section.max_grad_norm is not None:
            finite_norm = torch.where(norm.isfinite(), norm, 0.0)
            nn.utils.clip_grads_with_norm_(self._parameters, self._section.max_grad_norm, finite_norm)
        return norm

    def tensors(self) -> dict[str, Tensor]:
        """Return the state as tensors, keyed by ``name|field``. The constant code tables of 8-bit states are
        omitted.
        """
        return {
            f"{name}|{field}": torch.tensor(value) if isinstance(value, int) else value.contiguous()
            for name, parameter in zip(self._names, self._parameters, strict=True)
            for field, value in self._torch.state.get(parameter, {}).items()
            if isinstance(value, Tensor | int) and not field.startswith("qmap")
        }

    def load_tensors(self, tensors: Mapping[str, Tensor]) -> None:
        by_name = dict(zip(self._names, self._parameters, strict=True))
        positions = self._locate_parameters()
        for key, value in tensors.items():
            name, _, field = key.rpartition("|")
            parameter = by_name[name]
            state = self._torch.state[parameter]
            if not state and isinstance(self._torch, BitsAndBytesOptimizer):
                group, index = positions[parameter]
                # A resumed run keeps the state precision that it started with.
                bits = 8 if tensors[f"{name}|state1"].dtype == torch.uint8 else 32
                self._torch.mng.index2config[group, index] = {"optim_bits": bits}
                self._torch.init_state(self._torch.param_groups[group], parameter, group, index)
            if value.ndim == 0 and value.dtype == torch.int64:
                state[field] = int(value)
            elif field in state:  # bitsandbytes has already allocated it.
                state[field].copy_(value)
            elif value.shape == get_local_shard(parameter).shape:  # Fused steps need the same strides as the parameter.
                state[field] = torch.empty_like(parameter, dtype=value.dtype)
                get_local_shard(state[field]).copy_(value)
            elif value.ndim == 0 and not self._torch.defaults.get("fused"):
                state[field] = value  # A step counter, which is read on the CPU at every step.
            else:
                state[field] = value.to(parameter.device)

    def _locate_parameters(self) -> dict[nn.Parameter, tuple[int, int]]:
        """Return each parameter's group index and its index within that group."""
        groups = self._torch.param_groups
        return {p: (g, i) for g, group in enumerate(groups) for i, p in enumerate(group["params"])}


@runtime_checkable
class BitsAndBytesOptimizer(Protocol):
    """A bitsandbytes optimizer."""

    mng: Any
    """The manager of per-parameter overrides. By default, the whole process shares one, which is keyed by `id`."""

    def init_state(self, group: dict[str, Any], p: Tensor, gindex: int, pindex: int) -> None: ...


def learning_rate_factor(
    step: int, num_steps: int, *, schedule: str, warmup_steps: int, floor: float, timing: str = "inclusive"
) -> float:
    """Return the fraction of the peak learning rate at ``step``, which runs from 1 to ``num_steps``.

    It rises linearly to 1 during the warm-up. It then stays constant, or decays linearly or along a cosine to
    ``floor`` at the end. `optim.timing` describes ``timing``.
    """
    if step <= warmup_steps:
        return (step - 1 if timing == "transformers" else step) / warmup_steps
    if schedule == "constant" or num_steps <= warmup_steps + 1:
        return 1.0
    floor_step = num_steps if timing == "inclusive" else num_steps + 1
    progress = min(1.0, (step - warmup_steps - 1) / (floor_step - warmup_steps - 1))
    decay = 1 - progress if schedule == "linear" else 0.5 * (1 + math.cos(math.pi * progress))
    return floor + (1 - floor) * decay


def sum_schedule(section: OptimSection, num_steps: int) -> list[float]:
    """Return the cumulative sum of `learning_rate_factor` after 0 to ``num_steps`` steps."""
    warmup = _count_warmup_steps(section, num_steps)
    floor = section.min_learning_rate_ratio
    factors = (
        learning_rate_factor(
            step, num_steps, schedule=section.schedule, warmup_steps=warmup, floor=floor, timing=section.timing
        )
        for step in range(1, num_steps + 1)
    )
    return list(accumulate(factors, initial=0.0))


def _count_warmup_steps(section: OptimSection, num_steps: int) -> int:
    if section.warmup_steps is not None:
        return section.warmup_steps
    steps = section.warmup_ratio * num_steps
    return math.ceil(steps) if section.timing == "transformers" else round(steps)


def _build_optimizer(
    section: OptimSection, groups: list[dict[str, Any]], adamw_parameters: set[nn.Parameter]
) -> torch.optim.Optimizer:
    rate = section.learning_rate
    betas = section.betas
    if section.name == "sgd":
        return torch.optim.SGD(groups, lr=rate)
    if section.name == "adafactor":
        return torch.optim.Adafactor(groups, lr=rate)
    if section.name == "adafactor-unscaled":
        from transformers.optimization import Adafactor

        return Adafactor(groups, lr=rate, scale_parameter=False, relative_step=False)
    if section.name == "lion":
        return Lion(groups, lr=rate, betas=betas)
    if section.name == "muon":
        return Muon(groups, ends=adamw_parameters, lr=rate, betas=betas, eps=section.eps)
    if section.name.endswith("8bit"):
        return _build_8bit_optimizer(section, groups)
    if section.state_dtype == "bfloat16":
        return AdamWBfloat16(groups, lr=rate, betas=betas, eps=section.eps)
    optimizer_class = torch.optim.AdamW if section.name == "adamw" else torch.optim.Adam
    return optimizer_class(groups, lr=rate, betas=betas, eps=section.eps, fused=True)


def _build_8bit_optimizer(section: OptimSection, groups: list[dict[str, Any]]) -> torch.optim.Optimizer:
    try:
        from bitsandbytes.optim.adamw import AdamW8bit, PagedAdamW8bit
        from bitsandbytes.optim.lion import Lion8bit, PagedLion8bit
    except ImportError as error:
        raise ConfigError(
            f"optim.name={section.name} needs bitsandbytes, which is not installed: {error}",
            hint="pip install bitsandbytes, or set optim.name=adamw and optim.state_dtype=bfloat16",
        ) from error
    paged = section.name.startswith("paged-")
    if paged and not devices.has_cuda_kernels(device := groups[0]["params"][0].device):
        raise ConfigError(
            f"optim.name={section.name} needs a CUDA device, this run is on {device}",
            hint=f"set optim.name={section.name.removeprefix('paged-')}",
        )
    if section.name.endswith("lion-8bit"):
        optimizer_class = PagedLion8bit if paged else Lion8bit
        return optimizer_class(groups, lr=section.learning_rate, betas=section.betas)
    optimizer_class = PagedAdamW8bit if paged else AdamW8bit
    return optimizer_class(groups, lr=section.learning_rate, betas=section.betas, eps=section.eps)


def _build_override_manager(bits: Mapping[tuple[int, int], int]) -> Any:
    """Return a private bitsandbytes manager that sets the state precision of parameters by (group, index)."""
    from bitsandbytes.optim.optimizer import GlobalOptimManager

    manager = GlobalOptimManager.__new__(GlobalOptimManager)
    manager.initialize()
    manager.index2config = {position: {"optim_bits": num_bits} for position, num_bits in bits.items()}
    return manager
