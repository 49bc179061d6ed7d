"""The `model` section of a recipe: the starting model, its adapters, its quantisation and its precision."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import PureWindowsPath
from typing import Any, Literal

from pydantic import Field, model_validator

from fairlead.config.section import Section


class ScratchSection(Section):
    """A randomly initialised model. Unless `model.tokenizer` is set, a byte-level BPE tokenizer is trained on the
    data.
    """

    architecture: str = "llama"
    """The architecture, given as a transformers `model_type`."""
    hidden_size: int = Field(default=256, ge=1)
    """The size of the hidden states."""
    num_layers: int = Field(default=4, ge=1)
    """The number of transformer layers."""
    num_heads: int = Field(default=4, ge=1)
    """The number of attention heads per layer."""
    intermediate_size: int | None = Field(default=None, ge=1)
    """The width of the MLP. Defaults to 8/3 of `hidden_size`, rounded up to a multiple of 8."""
    vocab_size: int = Field(default=4096, ge=260)
    """The vocabulary size of the tokenizer that is trained on the data.

    It includes the special tokens.
    """
    context_length: int = Field(default=1024, ge=8)
    """The maximum sequence length in tokens."""
    tie_embeddings: bool = True
    """Whether the input embeddings and the output layer share their weights."""


class AdapterSection(Section):
    """Low-rank adapters (peft) on a frozen base model. `model.adapter=lora` enables them with the defaults."""

    method: Literal["lora", "rslora", "dora"] = "lora"
    """The type of adapter.

    `lora` scales the update by alpha / rank (Hu et al. 2021), `rslora` scales it by alpha / sqrt(rank), and `dora`
    trains the magnitude of the weights separately from their direction.
    """
    rank: int = Field(default=16, ge=1)
    """The rank of the update matrices (`r` in peft)."""
    alpha: float = Field(default=32.0, gt=0)
    """The scaling numerator of the update (`lora_alpha` in peft)."""
    dropout: float = Field(default=0.0, ge=0, lt=1)
    """The dropout probability on the input of each adapter."""
    target_modules: tuple[str, ...] | str = "all-linear"
    """The layers to adapt: `all-linear` (all except the output layer), `attention`, `mlp`, a list such as `[q_proj,
    v_proj]`, or `re:` and a regular expression for full module names.

    As in peft, `gate_proj`, `up_proj` and `down_proj` also name the fused experts of a mixture.
    """
    target_parameters: tuple[str, ...] | Literal["experts"] = ()
    """Other weights to adapt: `experts` for all fused experts of a mixture, or a list such as `[experts.down_proj]`.

    Each expert gets matrices of the full rank, and no dropout.
    """
    layers: tuple[int, int] | None = None
    """Adapt only this range of layers, given as `[first, last]` and counted from 0."""
    last_n_layers: int | None = Field(default=None, ge=1)
    """Adapt only the last N layers."""
    modules_to_save: tuple[str, ...] = ()
    """Additional modules to train in full, such as `[embed_tokens, lm_head]`.

    Each entry is the last part of a module's name.
    """

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        return {"method": value} if isinstance(value, str) else value

    @model_validator(mode="after")
    def _check_layer_selection(self) -> AdapterSection:
        if self.layers is not None and self.last_n_layers is not None:
            raise ValueError("layers and last_n_layers are mutually exclusive; set only one of them")
        return self

    @model_validator(mode="after")
    def _check_target_parameters(self) -> AdapterSection:
        if self.target_parameters and self.method == "dora":
            raise ValueError("peft does not support target_parameters with dora; use lora or rslora")
        return self


class QuantizeSection(Section):
    """Quantisation of the frozen base model with bitsandbytes.

    `model.quantize=4bit` and `model.quantize=8bit` enable it with the defaults.
    """

    bits: Literal[4, 8] = 4
    """The number of bits per weight."""
    type: Literal["nf4", "fp4"] = "nf4"
    """The 4-bit data type (Dettmers et al. 2023)."""
    double_quant: bool = True
    """Also quantise the scales of the 4-bit weights.

    This saves 0.37 bits per parameter.
    """
    compute_dtype: Literal["auto", "float32", "float16", "bfloat16"] = "auto"
    """The dtype in which 4-bit layers compute. `auto` uses 16 bits if the device is fast with them."""

    @model_validator(mode="before")
    @classmethod
    def _expand_shorthand(cls, value: Any) -> Any:
        return {"bits": {"4bit": 4, "8bit": 8}.get(value, value)} if isinstance(value, str) else value

    @classmethod
    def from_checkpoint(cls, stored: Mapping[str, Any] | None) -> QuantizeSection | None:
        """Return the settings that match a checkpoint's `quantization_config`, if bitsandbytes wrote it."""
        if not stored or stored.get("quant_method") != "bitsandbytes":
            return None
        if stored.get("load_in_8bit"):
            return cls(bits=8)
        return cls(
            type=stored.get("bnb_4bit_quant_type", "fp4"), double_quant=stored.get("bnb_4bit_use_double_quant", False)
        )


class ModelSection(Section):
    path: str | None = None
    """The model to start from: a local folder, a GGUF file, a finished run or a Hub ID."""
    scratch: ScratchSection | None = None
    """Start from random weights instead of loading `model.path`."""
    tokenizer: str | None = None
    """The folder or Hub ID of the tokenizer. Defaults to the model's own tokenizer."""
    add_tokens: tuple[str, ...] = ()
    """Tokens to add to the tokenizer if they are missing. With an adapter, the embeddings must be in `modules_to_save`.

    Those of the template become special tokens, and any others remain text, because servers remove special tokens from
    what they return. Their embeddings are initialised near the mean of the existing ones.
    """
    adapter: AdapterSection | None = None
    """Train adapters instead of all weights. Set it to `lora` for the defaults, or to null for full fine-tuning."""
    quantize: QuantizeSection | None = None
    """Load the frozen base model in `4bit` or `8bit`. This requires `model.adapter` and bitsandbytes.

    It is set automatically for a quantised checkpoint or a QLoRA run. An explicit null continues a QLoRA run on the
    unquantised base model.
    """
    roles: Literal["auto", "shared", "separate"] = "auto"
    """Whether the policy, reference and reward models have `shared` or `separate` base weights. `auto` shares them if
    their adapters have the same base model.

    `shared` loads the reference and reward models as adapters and heads on the policy's base model, and fails if that
    is not possible.
    """
    num_layers_unfrozen: int | None = Field(default=None, ge=1)
    """Fine-tune only the last N layers, and share the others with the reference model.

    The reference model is a frozen copy of those layers on top of the shared ones (the "hydra" model of trlX).
    """
    dtype: Literal["auto", "float32", "bfloat16", "float16", "float64"] = "auto"
    """The dtype of the weights and of the computation (docs/concepts/precision.md)."""
    matmul_precision: Literal["auto", "highest", "high", "medium"] = "auto"
    """The precision of float32 matmuls, as in `torch.set_float32_matmul_precision`.

    `highest` uses full float32, `high` uses TF32 on GPUs, and `medium` also uses bfloat16 on CPUs. `auto` selects
    `medium` on CPUs that are faster in bfloat16 if the model's hidden size is at least 512, and `highest` otherwise.
    A run that samples with vLLM gets `highest`.
    """
    attention: Literal["auto", "sdpa", "flex", "flash", "eager"] = "auto"
    """The attention implementation.

    `auto` uses `sdpa` on CPUs, MPS and the T4. Newer GPUs use `flash`, which is the variable-length kernel inside
    torch, and `flex` for the layers that it cannot compute.
    """
    kernels: Literal["auto", "none", "liger"] = "auto"
    """Fused kernels for norms, rotary embeddings and MLPs. `auto` uses `liger` on GPUs if it is installed, and
    otherwise Fairlead's own. `none` keeps the modules of transformers. Compiled layers need none of them.
    """
    compile: bool | Literal["auto"] = "auto"
    """Compile the decoder layers and the arithmetic on logits. `auto` does so on a GPU, if the run is long enough to
    repay it.
    """
    gradient_checkpointing: bool = False
    """Recompute activations in the backward pass, which saves memory and takes more time."""
    offload_activations: bool = False
    """Keep activations in CPU memory until the backward pass.

    This works best together with gradient checkpointing.
    """
    device: str = "auto"
    """The device to train on, for example `auto`, `cpu`, `cuda`, `cuda:1` or `mps`."""

    @model_validator(mode="after")
    def _check_combinations(self) -> ModelSection:
        if self.path is not None and any(len(name) > 255 for name in PureWindowsPath(self.path).parts):
            raise ValueError("model.path contains a name of more than 255 characters; give a folder or a Hub ID")
        if self.path is not None and self.scratch is not None:
            raise ValueError("model.path and model.scratch are mutually exclusive; set only one of them")
        if self.scratch is not None and self.adapter is not None:
            raise ValueError("model.adapter needs a saved base model (model.path), not model.scratch")
        if self.quantize is not None and self.adapter is None:
            raise ValueError(
                "model.quantize needs model.adapter, because quantised weights are frozen; add model.adapter=lora"
            )
        if self.num_layers_unfrozen is not None and self.adapter is not None:
            raise ValueError(
                "model.num_layers_unfrozen applies only to full fine-tuning; with an adapter, set "
                "model.adapter.last_n_layers instead"
            )
        return self
