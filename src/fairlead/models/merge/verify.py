"""Compares a merged model with its adapters on a fixed set of texts, in fp32.

The models are loaded one at a time, using only transformers, bitsandbytes and peft.
"""

from __future__ import annotations

import math
import warnings
from collections.abc import Mapping, Sequence
from dataclasses import asdict, dataclass
from importlib import resources
from itertools import batched
from pathlib import Path
from typing import Any

import torch
from torch import Tensor
from torch.nn import functional as F
from torch.nn.utils.rnn import pad_sequence

from fairlead.config import QuantizeSection
from fairlead.models.architecture import count_usable_positions, is_encoder
from fairlead.models.loading.pretrained import read_config, read_model
from fairlead.models.lora.plain_peft import hide_spurious_warnings
from fairlead.models.lora.rounding import merge_and_unload
from fairlead.models.lora.saved import is_for_text_model, load_saved_adapter
from fairlead.models.merge.deltas import Delta

MAX_TO_MEAN_RATIO = 32
"""The bound for a single token, as a multiple of the bound on the mean. Among a few thousand tokens, the largest
difference is 7 to 60 times the mean.
"""
MAX_TEXT_LENGTH = 128
"""The maximum length of a text, in tokens."""
TEXTS_PER_PASS = 4


@dataclass(frozen=True, slots=True)
class Difference:
    """The absolute differences between two models, per token or, for reward models, per text."""

    largest: float
    mean: float
    number: int

    def as_dict(self) -> dict[str, Any]:
        """Return the fields for JSON, with None in place of non-finite numbers."""
        return {name: value if math.isfinite(value) else None for name, value in asdict(self).items()}


@dataclass(frozen=True, slots=True)
class Bounds:
    """The differences that rounding can explain. Larger ones indicate a defect, such as a wrong scale or a missing
    adapter.
    """

    mean: float
    largest: float

    @classmethod
    def of(cls, config: Any, dtype: torch.dtype, scale: float = 1.0) -> Bounds:
        """Return the bounds for weights saved in ``dtype``. ``scale`` is the magnitude of the model's outputs.

        Both models run in fp32, with a quantised base dequantised, but W x + s B (A x) and (W + s B A) x add their
        terms in a different order. The errors are unbiased, so a sum of n terms is off by about sqrt(n) unit
        roundoffs. Weights stored in fewer bits add one unit roundoff of their dtype. The embedding, the attention
        and MLP of each layer, and the head add independent errors to the residual stream, so the total for L layers
        grows as sqrt(2 L + 2). The factor 4 is a safety margin: with 3, 10 and 30 layers of SmolLM2-135M, the mean
        is 0.1 to 0.6 of the bound in all three dtypes.
        """
        text_config = config.get_text_config()
        storage_error = 0.0 if dtype == torch.float32 else torch.finfo(dtype).eps / 2
        summation_error = math.sqrt(text_config.hidden_size) * torch.finfo(torch.float32).eps / 2
        mean = 4 * math.sqrt(2 * text_config.num_hidden_layers + 2) * (storage_error + summation_error) * scale
        return cls(mean, MAX_TO_MEAN_RATIO * mean)

    def hold(self, found: Difference) -> bool:
        """Return whether the differences are within the bounds. NaN never is."""
        return found.mean <= self.mean and found.largest <= self.largest


def measure_effect_kept(base: Tensor, adapted: Tensor, merged: Tensor) -> tuple[float, float]:
    """Return the least-squares share of the adapter's effect that the merged model reproduces, and its tolerance.

    The tolerance is small even in 16 bits, because rounding errors average out over a thousand tokens. If the
    adapter's effect is smaller than the rounding error, the tolerance is large and only `Bounds` can detect a
    defect.
    """
    effect = (adapted - base).double()
    gap = (merged - adapted).double()
    size = float(effect.norm())
    if size == 0.0:
        return 1.0, 0.0
    return 1.0 + float(effect @ gap) / size**2, 0.1 + 8 * float(gap.norm()) / (size * math.sqrt(gap.numel()))


@dataclass(frozen=True, slots=True)
class Quantisation:
    """How bitsandbytes quantised the base model that an adapter was trained on."""

    settings: Mapping[str, Any]
    section: QuantizeSection | None
    """None if the base is stored quantised, in which case there are no original weights."""
    dtype: torch.dtype
    """The dtype of the weights before quantisation."""


def read_test_texts() -> list[str]:
    """Return the passages in texts.txt, which are all in the public domain."""
    return resources.files("fairlead.models.merge").joinpath("texts.txt").read_text("utf-8").strip().split("\n\n")


def load(folder: Path, *, scores: bool, device: str, quantised: Quantisation | None = None, **options: Any) -> Any:
    """Load a causal language model, or a sequence classifier if ``scores`` is set, in fp32 or quantised."""
    dtype, section = (torch.float32, None) if quantised is None else (quantised.dtype, quantised.section)
    kind = "sequence classifier" if scores else "causal language model"
    return read_model(str(folder), dtype, torch.device(device), section=section, kind=kind, **options).eval()


@hide_spurious_warnings()
def load_with_adapters(
    base: Path, deltas: Sequence[Delta], target: Any, *, scores: bool, quantised: Quantisation | None, device: str
) -> Any:
    """Load the base model with its adapters through peft. The last adapter is active, and earlier ones are merged.

    ``target`` is the configuration of the merged model. With ``quantised``, the base is quantised and then
    dequantised before its first forward pass, which would repack the weights on some CPUs.
    """
    options: dict[str, Any] = {"num_labels": target.num_labels, "needs_head": not deltas} if scores else {}
    text_only = bool(deltas) and is_for_text_model(deltas[-1].folder, read_config(str(base)))
    if scores and text_only:
        options = {"config": target.get_text_config(), "needs_head": False}
    model = load(base, scores=scores, device=device, quantised=quantised, text_only=text_only, **options)
    if scores:
        model.config.get_text_config().pad_token_id = target.get_text_config().pad_token_id
    if quantised is not None:
        model = model.dequantize(dtype=torch.float32).float()
    vocab_size = target.get_text_config().vocab_size
    if model.config.get_text_config().vocab_size != vocab_size:
        model.resize_token_embeddings(vocab_size, mean_resizing=False)
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # peft warns about tied embeddings, which the merge unties if necessary.
        for delta in deltas:
            model = load_saved_adapter(model, delta.folder)
            if delta is not deltas[-1]:
                model = merge_and_unload(model)
    return model.eval()


@torch.no_grad()
def compute_outputs(model: Any, tokenizer: Any, *, scores: bool, num_texts: int | None = None) -> Tensor:
    """Return the log-probability of each token after the first, or each text's score, as [N] in fp32 on the CPU."""
    device = next(model.parameters()).device
    length = min(MAX_TEXT_LENGTH, count_usable_positions(model) or MAX_TEXT_LENGTH)
    encoded = tokenizer(read_test_texts()[:num_texts], add_special_tokens=False, truncation=True, max_length=length)
    rows = [torch.tensor(ids, device=device) for ids in sorted(encoded["input_ids"], key=len)]
    options = {} if is_encoder(model.config) else {"use_cache": False}
    if scores:
        return torch.cat([model(input_ids=ids[None], **options).logits.float().flatten() for ids in rows]).cpu()

    # One short text leaves a matmul mostly idle. A causal model does not see padding on the right, so it needs no mask.
    logprobs = list[Tensor]()
    for batch in batched(rows, TEXTS_PER_PASS):
        logits = model(input_ids=pad_sequence(list(batch), batch_first=True), **options).logits
        for ids, own in zip(batch, logits, strict=True):
            logprobs.append(-F.cross_entropy(own[: len(ids) - 1].float(), ids[1:], reduction="none"))
    return torch.cat(logprobs).cpu()


def measure_difference(first: Tensor, second: Tensor) -> Difference:
    gap = (first.double() - second.double()).abs()
    return Difference(float(gap.max()), float(gap.mean()), gap.numel())
