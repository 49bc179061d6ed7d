"""The recipe schema: every setting with its default value and its help text.

This module does not import torch or any algorithm. The `model` section is defined in `model_section`, and the section
named after the algorithm is validated by that algorithm's own settings class.
"""

from __future__ import annotations

import math
import re
from collections.abc import Mapping
from pathlib import PurePosixPath
from typing import Annotated, Any, Literal, cast

from pydantic import Field, field_validator, model_validator

from fairlead.config.interventions import InterventionList
from fairlead.config.model_section import ModelSection
from fairlead.config.section import Section
from fairlead.types.settings import CommonSettings, Defect

SYSTEM_PROMPT_KEY = "fairlead_system_prompt"
"""The entry of tokenizer_config.json that stores `data.system_prompt`."""
MAX_CHECK_PROMPTS = 128


def parse_interval(value: str | int) -> tuple[Literal["steps", "seconds", "never"], float]:
    """Parse an interval into its unit and amount. `500` means steps, `10min` is a duration, and `never` disables it."""
    if isinstance(value, int):
        if value < 1:
            raise ValueError(f"an interval in steps must be at least 1, got {value}")
        return "steps", value
    if value == "never":
        return "never", 0.0
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*(s|min|h)", value)
    if match is None:
        raise ValueError(f"{value!r} is not a valid interval; use a number of steps (500), 30s, 10min, 2h or never")
    return "seconds", float(match[1]) * {"s": 1, "min": 60, "h": 3600}[match[2]]


class RunSection(Section):
    name: str | None = None
    """The name of the run and of its folder. Defaults to the name of the algorithm."""
    directory: str = "runs"
    """The folder in which run folders are created."""

    @field_validator("name", mode="before")
    @classmethod
    def _convert_number(cls, name: Any) -> Any:
        return str(name) if type(name) is int else name

    @field_validator("name")
    @classmethod
    def _check_relative_name(cls, name: str | None) -> str | None:
        path = PurePosixPath(name or ".")
        if name is not None and (not path.parts or path.is_absolute() or ".." in path.parts):
            raise ValueError("run.name must be the name of a folder inside run.directory")
        return name

    @field_validator("name", "directory")
    @classmethod
    def _check_printable(cls, name: str | None) -> str | None:
        if name is not None and not name.isprintable():
            raise ValueError("a folder name cannot contain control characters or lone surrogates")
        return name


class FilterSection(Section):
    """Filters that remove training records.

    The removed records are counted by reason.
    """

    dedupe: Literal["none", "exact", "near"] = "none"
    """Remove `exact` duplicates, `near` duplicates too, or `none`."""
    near_similarity: float = Field(default=0.8, gt=0, le=1)
    """The Jaccard similarity of 5-word shingles above which two records count as near duplicates."""
    min_response_length: int | None = Field(default=None, ge=1)
    """Drop records with a response shorter than this many characters."""
    max_response_length: int | None = Field(default=None, ge=1)
    """Drop records with a response longer than this many characters."""
    min_margin: float | None = Field(default=None, ge=0)
    """Drop pairs whose score margin is smaller than this or unknown."""
    language: str | None = None
    """Keep only records in this language, such as `en` (ISO 639-1)."""
    contamination: tuple[str, ...] = ()
    """A list of evaluation files. Training records with the same or nearly the same prompts are dropped."""


class DataSection(Section):
    path: str | tuple[str, ...] | None = None
    """The training data: a file, a folder, a Hub ID, or a list of these (docs/reference/data-sources.md)."""
    prepare: str | None = None
    """First convert `data.path` as `fairlead prepare` does for this data set, such as `imdb`.

    It uses the default options. The result is kept in `prepared` in the user's cache folder until the files change, and
    a folder that is already prepared is used as it is.
    """
    weights: tuple[float, ...] | None = None
    """One weight per entry of `data.path`. A weight of 2 uses each record twice per epoch, and 0.5 uses half of the
    records.

    A hash of their position chooses that half, and the others are counted as dropped. Held-out records are never
    repeated or weighted.
    """
    format: str = "auto"
    """The format that every row must have (docs/reference/data-formats.md)."""
    read_as: Literal["preference", "ranking", "labelled"] | None = None
    """Read and split the rows as this kind of record before converting them, so that different algorithms hold out the
    same prompts.

    The filters also apply before the conversion, which then removes duplicates.
    """
    columns: dict[str, str] = Field(default_factory=dict)
    """Maps fields to the columns of your file, for example `{prompt: instruction, response: output}`."""
    labels: dict[str, Literal["good", "bad", "first", "second", "tie", "skip"]] = Field(default_factory=dict)
    """The meanings of label or verdict values that Fairlead does not recognise, for example `{meh: bad, unsure:
    skip}`.
    """
    ignore_columns: tuple[str, ...] = ()
    """A list of columns to ignore."""
    min_score: float | Literal["best"] | None = None
    """The lowest score of a good response. SFT learns only good responses, and KTO treats the others as bad. `best`
    keeps the best responses to each prompt.

    Without a value, SFT learns all responses and warns.
    """
    drop_disputed: bool = False
    """In SFT on pairs or thumbs, leave out the good responses that have the wording and the length of the bad ones.

    In a pair, the rejected one must also look good. It needs `data.read_as`. Held-out ones do not count in
    the loss, but their prompts are still checked.
    """
    system_prompt: str | None = None
    """A system message for the prompts that have none, which is saved with the model. The default is the one that all
    rows share, if any. An empty string saves none.
    """
    eval_path: str | None = None
    """The held-out data. By default, `data.eval_fraction` of the training data is held out."""
    eval_fraction: float = Field(default=0.0, ge=0, lt=1)
    """The fraction of the prompts to hold out.

    The split is based on a hash of each prompt. `auto` holds out a fifth of a small file, and 128 to 1,000 prompts of a
    larger one.
    """
    filter: FilterSection = FilterSection()
    template: str = "auto"
    """The template that converts conversations to text (docs/concepts/rendering.md)."""
    chat_template_kwargs: dict[str, Any] = Field(default_factory=dict)
    """Keyword arguments for the tokenizer's chat template, for example `{enable_thinking: false}`. They are saved
    with the model.
    """
    loss_on: Literal["auto", "response", "assistant", "all"] = "auto"
    """The tokens of a demonstration that count in the loss: the last `response`, every `assistant` turn, or `all`.
    `auto` means `assistant` with tool calls, and `response` otherwise.
    """
    train_on_empty_reasoning: bool = True
    """Train on the empty reasoning block that some templates add, which teaches a reasoning model to stop thinking."""
    max_length: int = Field(default=512, ge=2)
    """The maximum length of a record in tokens. Longer records are truncated and counted. Unless you set it, the
    generic recipes raise it until nearly all fit.

    The model's context and the memory limit how far it is raised.
    """
    cut_conversations: bool = False
    """In SFT, cut a long conversation after its last assistant turn that fits.

    Otherwise, it is dropped if its last turn begins beyond `max_length`. This needs a `loss_on` that includes the
    earlier turns.
    """
    max_prompt_length: int | None = Field(default=None, ge=1)
    """Records with a longer prompt are dropped and counted. Defaults to `max_length - 1` tokens."""
    truncate_prompts: bool = False
    """In online algorithms and for encoders, keep the end of a long prompt instead of dropping it.

    Rewards still receive the whole prompt. For a reward model on an encoder, a prompt is also shortened to make room
    for its responses, down to half of `max_length`.
    """
    image_folder: str | None = None
    """The folder for relative image paths. Defaults to that of the data file, and then the working directory."""
    skip_broken_images: bool = False
    """Drop and count rows with a missing or unreadable image, instead of raising an error."""
    image_size: int | None = Field(default=None, ge=64, le=8192)
    """Scale larger images down to about this many pixels per side (docs/guides/images.md).

    A model with a fixed resolution ignores it. The default is the size that the model was trained with in Fairlead, or
    else 768 on a GPU and 512 elsewhere.
    """
    packing: Literal["none", "best-fit", "wrapped"] = "best-fit"
    """How records are arranged in rows: `best-fit`, `wrapped` or `none` (docs/concepts/rendering.md)."""
    limit: int | None = Field(default=None, ge=1)
    """Use only the first N records."""
    workers: int = Field(default=0, ge=0)
    """The number of processes for tokenisation. 0 uses one per CPU core."""
    cache: str | None = None
    """The folder for tokenised records and for large data sets. Defaults to the user's cache folder. With `none`, all
    records stay in memory.

    The folder also contains the starting model's responses to the built-in prompts of the response check.
    """

    @field_validator("labels", mode="before")
    @classmethod
    def _convert_keys(cls, value: Any) -> Any:
        if not isinstance(value, Mapping):
            return value
        return {str(key): meaning for key, meaning in cast(Mapping[Any, Any], value).items()}

    @property
    def reading_options(self) -> dict[str, Any]:
        """The arguments of `load_records` that control how rows are interpreted."""
        return self.model_dump(include={"format", "columns", "labels", "ignore_columns"})


EightBitOptimizer = Literal["adamw-8bit", "paged-adamw-8bit", "lion-8bit", "paged-lion-8bit"]


class OptimSection(Section):
    name: Literal["adamw", "adam", "sgd", "lion", "muon", "adafactor", "adafactor-unscaled", EightBitOptimizer] = (
        "adamw"
    )
    """The optimizer. The `8bit` variants require bitsandbytes. `lion` needs a third to a tenth of AdamW's learning
    rate, and `adafactor-unscaled` is the Adafactor of transformers' Trainer.

    The `paged` variants move their states to CPU memory when the GPU is full. `muon` is meant for training from random
    weights, at one to two times AdamW's learning rate. `adafactor` scales each step by the size of the weights, as in
    torch.
    """
    state_dtype: Literal["float32", "bfloat16"] = "float32"
    """The dtype of AdamW's moment estimates, `float32` or `bfloat16`.

    `bfloat16` uses stochastic rounding so that small updates are not lost.
    """
    learning_rate: float = Field(default=1e-4, gt=0)
    """The peak learning rate.

    `auto` derives it from the model's width, the adapter and the length of the run. An online run, or one with an
    `optim.kl_budget`, then adjusts it during training.
    """
    kl_budget: float | None = Field(default=None, gt=0)
    """How far the model may move from its start, as a KL divergence in nats per response
    (docs/guides/automatic-settings.md). Requires `optim.learning_rate=auto`.

    With null, offline algorithms do not adjust the learning rate, and online algorithms use a budget of 8.
    """
    betas: tuple[float, float] = (0.9, 0.95)
    """Adam's beta1 and beta2, or their equivalents in another optimizer."""
    eps: float = Field(default=1e-8, gt=0)
    """The term that Adam adds to its denominator."""
    weight_decay: float = Field(default=0.0, ge=0)
    """The weight decay, which does not apply to norms and biases."""
    schedule: Literal["constant", "linear", "cosine"] = "cosine"
    """The schedule after the warm-up: `constant`, `linear` or `cosine`."""
    timing: Literal["inclusive", "exclusive", "transformers"] = "inclusive"
    """The decay ends at the last step (`inclusive`) or just after it (`exclusive`). `transformers` is like `exclusive`,
    but its warm-up begins at the rate 0.
    """
    min_learning_rate_ratio: float = Field(default=0.0, ge=0, le=1)
    """The final learning rate as a fraction of the peak learning rate."""
    warmup_ratio: float = Field(default=0.0, ge=0, lt=1)
    """The fraction of the steps used for a linear warm-up."""
    warmup_steps: int | None = Field(default=None, ge=0)
    """The number of warm-up steps. Overrides `warmup_ratio`."""
    max_grad_norm: float | None = Field(default=1.0, gt=0)
    """Clip the gradient norm to this value. Set it to null to disable clipping."""

    @model_validator(mode="after")
    def _check_state_dtype(self) -> OptimSection:
        if self.state_dtype != "float32" and self.name != "adamw":
            raise ValueError(f"state_dtype={self.state_dtype} is supported only by adamw, not by {self.name}")
        return self


DEFAULT_TOKENS = 8192
MAX_AUTO_EPOCHS = 3
TARGET_AUTO_STEPS = 50
"""`train.epochs=auto` adds epochs, up to MAX_AUTO_EPOCHS, until the run has TARGET_AUTO_STEPS optimizer steps."""


class TrainSection(Section):
    epochs: Annotated[float, Field(gt=0)] | Literal["auto"] = 1.0
    """The number of passes over the data, unless `train.steps` is set. `auto` uses up to 3 for a small data set.

    It adds epochs until the run has 50 optimizer steps.
    """
    steps: int | None = Field(default=None, ge=1)
    """The number of optimizer steps.

    `auto` trains for one epoch, or for several epochs on a small file.
    """
    batch_size: int = Field(default=32, ge=1)
    """The number of records per optimizer step over all devices. For packed plain text, it counts rows of `max_length`
    tokens.
    """
    micro_batch_tokens: int | Literal["auto"] = DEFAULT_TOKENS
    """The number of tokens per forward pass, which decides the gradient accumulation. `auto` uses as many as fit in
    memory.

    `auto` stops at 65,536. If a step runs out of memory, the value is halved and the step is repeated. On a CPU, the
    generic recipes lower the default to 256 tokens per thread, or to `data.max_length` if that is more.
    """
    log_every: int = Field(default=1, ge=1)
    """The number of steps between logged metrics."""
    eval_every: int | None = Field(default=None, ge=1)
    """The number of steps between evaluations, in addition to those at the start and the end."""
    sample_every: int | None = Field(default=None, ge=1)
    """The number of steps between example responses, in addition to those at the start and the end."""
    num_samples: int = Field(default=4, ge=0)
    """The number of prompts for which example responses are generated."""
    save_every: str | int = "10min"
    """The interval between checkpoints: a duration (`30s`, `10min`, `2h`) or a number of steps. `never` saves only
    the final checkpoint.
    """
    keep_checkpoints: int = Field(default=2, ge=1)
    """The number of recent checkpoints to keep in addition to the best one."""
    best_metric: str | None = None
    """The metric that selects the best checkpoint, instead of the algorithm's main one. Prefix it with `-` if lower is
    better, except for losses and perplexities.
    """
    save_best: bool = False
    """Save the model from the best checkpoint instead of the last one."""
    shard: Literal["none", "full", "node"] = "none"
    """Shard the model with FSDP2 over all processes (`full`), over those of each machine (`node`), or not at all
    (`none`).

    A generic recipe chooses `full` if nothing else fits.
    """
    offload_shards: bool = False
    """With `train.shard`, keep the shards in host memory and run the optimizer on the CPU.

    This needs at least two processes. It saves GPU memory, but every pass copies the weights.
    """
    compact_checkpoints: bool | None = None
    """Use about half the disk space, which is the default when all weights train on shards. The latest checkpoint
    stays until the next one is complete, and the best one loses its optimizer state.

    A finished run also keeps one checkpoint fewer.
    """
    vllm_servers: tuple[str, ...] = ()
    """For an offline algorithm, the URLs of vLLM servers that sample the previews and the response check."""
    timeout: str = "10min"
    """In a distributed run, how long to wait for an unresponsive process before stopping all of them."""
    early_stopping_patience: int | None = Field(default=None, ge=1)
    """Stop when `best_metric` has not improved for this many evaluations. Requires `train.eval_every`."""
    interventions: tuple[str, ...] | None = None
    """Fairlead's additions to the algorithm (docs/guides/interventions.md): a list of names, or changes to the defaults
    such as `[+retention, -reward_bound]`. `[]` removes them, but keeps the recipe's other settings, such as
    `ppo.reward_scaling`.
    """
    safeguards: Literal[False, "auto"] = False
    """`auto` enables the default interventions for the reward and the loss, and `false` disables them."""
    retention: bool = False
    """Keep the starting model's behaviour on other prompts, with a KL term on its own responses to them."""
    retention_prompts: str | None = None
    """A file of such prompts, instead of the built-in ones. It enables `train.retention`."""
    retention_weight: float = Field(default=0.3, gt=0)
    """The weight of the retention term, which is in nats per response."""
    retention_tokens: int = Field(default=16, ge=1)
    """The number of tokens at the start of each response that the retention term covers."""
    check_prompts: int = Field(default=MAX_CHECK_PROMPTS, ge=0)
    """The maximum number of prompts on which responses are checked for damage. 0 disables the check.

    The verdict then depends on the objective alone.
    """
    metric: str | dict[str, Any] | list[Any] | None = None
    """Your own test of a response, which decides the verdict and is never trained on. It is a reward in any form, or a
    function of `(prompt, response)`. Higher is better.
    """
    judge: str | dict[str, Any] | None = None
    """Compares the checked responses with the starting model's. It is an LLM judge's URL, `{judge: URL, model: NAME,
    rubric: TEXT}`, or a reward that the run does not train on.
    """
    select_model: Literal[False, "auto"] = "auto"
    """With `auto`, the weights after each quarter of the run are kept to go back to. `false` saves that disk space.

    Only the checkpoints and weaker updates are then left to try.
    """
    accept_defects: tuple[Defect, ...] = ()
    """Defects that you intend, such as `[declining]`, which the verdict does not count as damage."""

    def passes(self, steps: int) -> float:
        """Return the number of epochs, given that one epoch has ``steps`` optimizer steps."""
        if self.epochs == "auto":
            return min(MAX_AUTO_EPOCHS, max(1, math.ceil(TARGET_AUTO_STEPS / steps)))
        return self.epochs

    @property
    def tokens_or_default(self) -> int:
        """The micro-batch size in tokens to use when no memory plan is available."""
        return DEFAULT_TOKENS if self.micro_batch_tokens == "auto" else self.micro_batch_tokens

    @property
    def timeout_seconds(self) -> float:
        return parse_interval(self.timeout)[1]

    @model_validator(mode="before")
    @classmethod
    def _enable_retention_for_prompts(cls, raw: Any) -> Any:
        if not isinstance(raw, dict):
            return raw
        values = cast(dict[str, Any], raw)
        return {"retention": True, **values} if values.get("retention_prompts") else values

    @field_validator("interventions", mode="before")
    @classmethod
    def _accept_one_intervention(cls, value: Any) -> Any:
        return (value,) if isinstance(value, str) else value

    @field_validator("interventions")
    @classmethod
    def _check_interventions(cls, value: tuple[str, ...] | None) -> tuple[str, ...] | None:
        InterventionList.parse(value)
        return value

    @field_validator("timeout")
    @classmethod
    def _check_timeout(cls, value: str) -> str:
        if parse_interval(value)[0] != "seconds":
            raise ValueError(f"{value!r} is not a valid duration; use a value such as 30s, 10min or 2h")
        return value

    @field_validator("micro_batch_tokens")
    @classmethod
    def _check_micro_batch_tokens(cls, value: int | str) -> int | str:
        if isinstance(value, int) and value < 16:
            raise ValueError("micro_batch_tokens must be at least 16")
        return value

    @field_validator("save_every")
    @classmethod
    def _check_save_every(cls, value: str | int) -> str | int:
        parse_interval(value)
        return value


class TrackingSection(Section):
    report_to: tuple[str, ...] = ()
    """Any of `tensorboard`, `wandb`, `trackio`, `mlflow` and `swanlab`."""
    project: str = "fairlead"
    """The project name under which the trackers list the run."""
    console: bool = True
    """Print progress, metrics and example responses to the console."""


class Recipe(Section):
    """The complete settings of a run."""

    algorithm: str
    """The name of a built-in algorithm, or `module:ATTRIBUTE` for your own."""
    seed: int = Field(default=0, ge=0, lt=2**31)
    """The random seed for initialisation, the held-out split, shuffling and sampling."""
    threads: int | None = Field(default=None, ge=1)
    """The number of CPU threads. Resuming is bit-exact only with the same number.

    The default is PyTorch's choice.
    """
    run: RunSection = RunSection()
    model: ModelSection = ModelSection()
    data: DataSection = DataSection()
    optim: OptimSection = OptimSection()
    train: TrainSection = TrainSection()
    tracking: TrackingSection = TrackingSection()
    auto: dict[str, Any] = Field(default_factory=dict, exclude=True)
    """The values that a run chose for its automatic settings. Fairlead writes this section."""
    settings: Any = Field(default=None, exclude=True)
    """The algorithm's own settings. In a recipe file, this section is named after the algorithm."""

    @property
    def common(self) -> CommonSettings:
        """The algorithm's settings that the rest of Fairlead reads."""
        return CommonSettings.read(self.settings)

    @property
    def vllm_servers(self) -> tuple[str, ...]:
        """The servers that do all of the run's sampling."""
        return (*self.common.vllm_servers, *self.train.vllm_servers)
