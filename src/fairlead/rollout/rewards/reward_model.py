"""Scores responses with trained reward models: standalone, on the policy's base model, or as an ensemble.

The score is read at the last token of prompt + response + EOS, using the reward model's own tokenizer and template.
"""

from __future__ import annotations

import contextlib
from abc import ABC, abstractmethod
from collections.abc import Iterator, Sequence
from typing import Any

import torch
from torch import Tensor
from torch.nn.functional import linear

from fairlead.data.batching.pack import micro_batches, token_batch
from fairlead.data.rendering.parts import remove_reasoning
from fairlead.data.rendering.render import Tree
from fairlead.data.rendering.templates import is_prefilled
from fairlead.data.rendering.text_pair import create_renderer
from fairlead.errors import DataError, ModelError, TrainingError
from fairlead.images.markers import has_image_ids, list_digests
from fairlead.models.architecture import get_max_positions, is_encoder
from fairlead.models.backend import Backend
from fairlead.models.fast import attention
from fairlead.models.fast.checks import install_fast_paths
from fairlead.models.fast.fast_paths import FastPaths
from fairlead.models.fast.length_groups import compute_by_length
from fairlead.models.generic import classify
from fairlead.models.heads import RewardHeads
from fairlead.models.image_inputs import ImageInputs
from fairlead.models.loading.folders import read_base_config, resolve_folder
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.loading.location import read_meta, was_trained_on_reasoning
from fairlead.models.loading.pretrained import read_config, read_model
from fairlead.models.loading.reward_start import count_labels, limit_encoder_length, load_encoder
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.lora.saved import read_adapter_score, read_adapter_settings
from fairlead.models.precision import has_fast_bf16
from fairlead.models.recovery import BatchLimits
from fairlead.models.roles import Models
from fairlead.models.start import load_base
from fairlead.rollout.rewards.heads import Heads
from fairlead.rollout.rewards.settings import ModelSource, short_name
from fairlead.rollout.rewards.validate import quote_sample
from fairlead.types import (
    PAIR_TEMPLATE,
    Conversation,
    Prompt,
    Response,
    Rollout,
    Scores,
    TokenBatch,
    build_response,
    list_turns,
)
from fairlead.utils import devices

PromptAndResponse = tuple[Conversation | Prompt, Response]
"""A prompt and a response to it."""
MAX_BATCH_TOKENS = 8192
"""Maximum number of tokens per forward pass."""


class ModelReward(ABC):
    """Base class of trained reward models. ``heads`` is None for a single-head model."""

    def __init__(
        self, origin: str, config: Any, *, packed: bool, heads: Heads | None, options: ModelSource | None, budget: int
    ) -> None:
        self.name = short_name(origin) if options is None else options.called
        self.heads = heads
        self._packed = packed
        self._budget = budget
        self._batch_size = options.batch_size if options else None
        self._limits = BatchLimits()
        self._is_probability = options is not None and options.use == "probability"
        limit = get_max_positions(config) or 2**31
        if options is not None and options.max_length is not None:
            limit = min(limit, options.max_length)
        template = read_meta(resolve_folder(origin)).get("template", "auto")
        tokenizer = load_tokenizer(origin)
        if is_encoder(config):
            template = PAIR_TEMPLATE
            limit_encoder_length(tokenizer, config)
        self._renderer = create_renderer(tokenizer, template=template, max_length=limit)
        self._reads_reasoning = was_trained_on_reasoning(resolve_folder(origin))
        self.policy_renderer = self._renderer
        """The renderer that the responses were sampled with, which knows where their reasoning ends."""

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        if not self._reads_reasoning:
            rollouts = remove_reasoning(rollouts, self.policy_renderer)
        ids = self.ids([(rollout.prompt, rollout.text) for rollout in rollouts])
        matrix = self.matrix_ids(ids, [rollout.text for rollout in rollouts])
        parts = {} if self.heads is None else self.heads.parts(matrix)
        return Scores(tuple(self._combine(matrix).tolist()), parts=parts)

    @property
    def max_length(self) -> int:
        """The maximum input length in tokens."""
        return self._renderer.max_length

    def score(self, texts: Sequence[PromptAndResponse]) -> list[float]:
        """Return the score of each (prompt, response) pair."""
        return self.score_ids(self.ids(texts))

    def matrix(self, texts: Sequence[PromptAndResponse]) -> Tensor:
        """Return every head's score for each (prompt, response) pair, [R, K] in fp32 on the CPU."""
        return self.matrix_ids(self.ids(texts))

    def ids(self, texts: Sequence[PromptAndResponse]) -> list[tuple[int, ...]]:
        """Tokenise prompt + response + EOS, without truncation."""
        return self._tokenize([(prompt, self._select_part(response)) for prompt, response in texts])

    def _select_part(self, response: Response) -> Response:
        """Leave out the reasoning, unless the model has learned to judge it."""
        if self._reads_reasoning:
            return response
        turns = [turn.copy() for turn in list_turns(response)]
        for turn in (turn for turn in turns if turn["role"] == "assistant"):
            turn.pop("reasoning_content", None)
            if parts := self._renderer.reasoning_format.split(turn["content"]):
                turn["content"] = parts.answer.strip()
        return build_response(turns)

    def _tokenize(self, texts: Sequence[PromptAndResponse]) -> list[tuple[int, ...]]:
        return self._renderer.conversation_ids(texts)

    def score_ids(self, rows: Sequence[tuple[int, ...]]) -> list[float]:
        """Score rows returned by `ids`. A row longer than ``max_length`` is truncated."""
        return self._combine(self.matrix_ids(rows)).tolist()

    @torch.no_grad()
    def matrix_ids(self, rows: Sequence[tuple[int, ...]], texts: Sequence[str] = ()) -> Tensor:
        """Return `matrix` for rows returned by `ids`.

        Raises TrainingError, quoting from ``texts``, for a non-finite score.
        """
        rows = [self._renderer.truncate_start(row) for row in rows]
        if with_image := next(filter(has_image_ids, rows), None):
            self._prepare_images(with_image)
        seen: dict[tuple[int, ...], int] = {}  # Identical texts are scored once, so that they tie exactly.
        first = [seen.setdefault(row, position) for position, row in enumerate(rows)]
        # Sort by content so that a shared prompt is computed once, or else by length to reduce padding.
        order = sorted(dict.fromkeys(first), key=lambda i: rows[i] if self._packed else len(rows[i]))
        matrix = torch.zeros(len(rows), 1 if self.heads is None else len(self.heads.saved.names))
        for group in micro_batches([len(rows[i]) for i in order], self._budget, packed=self._packed):
            indices = [order[i] for i in group]
            scores = self._limits.map("scoring", self._forward, [rows[i] for i in indices], self._batch_size)
            matrix[indices] = torch.cat([part.float().cpu() for part in scores])
        matrix = matrix[first]
        for index in map(int, (~matrix.isfinite()).any(1).nonzero()[:, 0]):
            values = ", ".join(f"{value:g}" for value in matrix[index].tolist())
            label = quote_sample(texts[index]) if texts else f"number {index}"
            raise TrainingError(f"the reward {self.name} returned {values} for the sample {label}")
        return matrix

    def _prepare_images(self, ids: Sequence[int]) -> None:
        """Get ready to read images such as those in ``ids``."""
        raise DataError(f"the reward {self.name} cannot read images", hint="train one from a vision-language model")

    def _build_batch(self, rows: Sequence[tuple[int, ...]]) -> TokenBatch:
        """Build a batch in which rows can share every token except their last."""
        trees = [Tree(row[:-1], (row[-1:],)) for row in rows]
        return token_batch(trees, packed=self._packed, pad_id=self._renderer.eos)

    def _combine(self, matrix: Tensor) -> Tensor:
        scores = matrix[:, 0] if self.heads is None else self.heads.combined(matrix)
        return scores.sigmoid() if self._is_probability else scores

    @abstractmethod
    def _forward(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        """Return every head's score for each row, [R, K]."""


class ClassifierReward(ModelReward):
    """A standalone decoder with a sequence classification head, whose labels are the reward heads.

    A model that Fairlead did not train is scored as in transformers: with its own chat template, at the last token
    that is not padding.
    """

    def __init__(
        self,
        origin: str,
        model: Any,
        device: torch.device,
        *,
        options: ModelSource | None = None,
        budget: int = MAX_BATCH_TOKENS,
    ) -> None:
        self._model = model
        self._device = device
        if not hasattr(model, "score"):
            raise ModelError(
                f"{origin} is a {model.config.model_type} classifier, which does not score the last token",
                hint="pass a reward run here; a classifier like this can be a training reward: {path: ..., label: ...}",
            )
        meta = read_meta(resolve_folder(origin))
        saved = RewardHeads.read(meta, model.config.num_labels, origin)
        self._is_fairlead_model = "role" in meta
        heads = Heads.of(saved, options, origin)
        self._paths = FastPaths()
        self._images: ImageInputs | None = None
        self._attention = read_run_settings(origin, device).attention
        install_fast_paths(model, self._paths, Backend(device, model.dtype, attention=self._attention, kernels="none"))
        packed = self._paths.allows("packing")
        super().__init__(origin, model.config, packed=packed, heads=heads, options=options, budget=budget)

    def _tokenize(self, texts: Sequence[PromptAndResponse]) -> list[tuple[int, ...]]:
        if self._is_fairlead_model:
            return super()._tokenize(texts)
        tokenizer = self._renderer.tokenizer
        pad = self._model.config.get_text_config().pad_token_id
        if getattr(tokenizer, "chat_template", None):
            conversations = [render_conversation(tokenizer, prompt, response) for prompt, response in texts]
            rows = tokenizer(conversations, add_special_tokens=False).input_ids if conversations else []
        else:
            rows = super()._tokenize(texts)
        ends = [
            max((position for position, token in enumerate(row, 1) if token != pad), default=len(row)) for row in rows
        ]
        return [tuple(row[:end]) for row, end in zip(rows, ends, strict=True)]

    def _prepare_images(self, ids: Sequence[int]) -> None:
        if self._images is None:
            self._paths.disable("packing", "a separate reward model reads images in padded rows", quiet=True)
            self._packed = attention.install(self._model, "auto", self._device, packed=False)
            self._images = ImageInputs(self._model, self._renderer.tokenizer, self._paths, ids)

    def _forward(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        with autocast_for(self._model):
            last = self._compute_packed_states(rows) if self._packed else self._compute_padded_states(rows)
        return linear(last.float(), self._model.score.weight.float())

    def _compute_packed_states(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        """Return the hidden state of each row's last token, [R, H]."""
        batch = self._build_batch(rows).to(self._device)
        trunk = self._model.get_decoder()
        kwargs = {
            "position_ids": batch.position_ids,
            **attention.build_attention_arguments(batch, self._attention, self._paths),
        }
        return trunk(input_ids=batch.input_ids, use_cache=False, **kwargs).last_hidden_state[0, batch.sequence_ends]

    def _compute_padded_states(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        def compute_last_states(part: TokenBatch) -> list[Tensor]:
            ids = part.input_ids
            mask = (part.subtree_end > 0).long()
            inputs = {"input_ids": ids} if self._images is None else self._images.build(self._model, ids, mask)
            hidden = self._model.base_model(**inputs, attention_mask=mask, use_cache=False).last_hidden_state
            return [hidden[torch.arange(len(ids), device=self._device), mask.sum(1) - 1]]

        return compute_by_length(compute_last_states, self._build_batch(rows).to(self._device))[0]


class EncoderReward(ModelReward):
    """An encoder with a classification head, which reads prompt and response as a text pair."""

    def __init__(self, origin: str, device: torch.device, *, options: ModelSource | None = None) -> None:
        if not (num_labels := count_labels(origin)):
            raise ModelError(f"{origin} has no classification head", hint="train one with `fairlead train reward`")
        saved = RewardHeads.read(read_meta(resolve_folder(origin)), num_labels, origin)
        self._model = load_encoder(origin, saved, torch.float32, device).eval().requires_grad_(False)
        heads = Heads.of(saved, options, origin)
        super().__init__(
            origin, self._model.config, packed=False, heads=heads, options=options, budget=MAX_BATCH_TOKENS
        )

    def _forward(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        def compute_scores(part: TokenBatch) -> list[Tensor]:
            return [classify(self._model, self._renderer.tokenizer, part.input_ids, part.subtree_end > 0)]

        with autocast_for(self._model):
            return compute_by_length(compute_scores, self._build_batch(rows).to(self._model.device))[0]


def render_conversation(tokenizer: Any, prompt: Conversation | Prompt, response: Response) -> str:
    """Render a prompt and response with the tokenizer's chat template.

    Raises DataError if the template rejects them.
    """
    from jinja2 import TemplateError

    conversation, tools = (prompt.prompt, prompt.tools) if isinstance(prompt, Prompt) else (prompt, ())
    turns: list[Any] = [{"role": "user", "content": conversation}] if isinstance(conversation, str) else [*conversation]
    if list_digests(turns):
        raise DataError("this reward model cannot read images", hint="train one with `fairlead train reward`")
    if is_prefilled(turns) and isinstance(response, str):
        response = turns.pop()["content"] + response
    turns += list_turns(response)
    try:
        return tokenizer.apply_chat_template(turns, tools=[dict(tool) for tool in tools] or None, tokenize=False)
    except (TemplateError, TypeError, ValueError) as error:
        roles = ", ".join(turn["role"] for turn in turns)
        raise DataError(
            f"the reward model's chat template rejects a conversation with the roles {roles}: {error}",
            hint="remove the messages that it does not support, such as a system message, or use a different reward",
        ) from error


class RoleReward(ModelReward):
    """The ``reward`` role of a `Models`: a frozen adapter with its heads, on the policy's base model or on its own."""

    def __init__(self, models: Models, *, options: ModelSource | None = None, budget: int = MAX_BATCH_TOKENS) -> None:
        assert models.shared_reward is not None
        self._models = models
        place = str(models.shared_reward.path)
        heads = Heads.of(models.reward_heads, options, place)
        config = models.causal.config
        super().__init__(place, config, packed=models.forest, heads=heads, options=options, budget=budget)
        self._limits = models.batch_limits

    def _prepare_images(self, ids: Sequence[int]) -> None:
        self._models.prepare_images([ids])
        self._packed = self._models.forest

    def _forward(self, rows: Sequence[tuple[int, ...]]) -> Tensor:
        batch = self._build_batch(rows).to(self._models.device)
        with self._models.use("reward"):
            return self._models(batch, frozenset({"scores"})).head_scores


class EnsembleReward:
    """Combines the scores of several trained reward models."""

    def __init__(self, members: Sequence[ModelReward], options: ModelSource) -> None:
        self.name = options.called
        self.members = members
        names = make_names_unique([member.name for member in members])
        saved = RewardHeads("ensemble", names, options.combine or "mean")
        self._heads = Heads.of(saved, options, self.name)

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        assert self._heads is not None
        matrix = torch.tensor([member(rollouts).values for member in self.members]).T
        return Scores(tuple(self._heads.combined(matrix).tolist()), parts=self._heads.parts(matrix))


def make_names_unique(names: Sequence[str]) -> tuple[str, ...]:
    """Make names unique by appending -2, -3 and so on to repeated ones."""
    occurrences = [names[: index + 1].count(name) for index, name in enumerate(names)]
    return tuple(
        name if occurrence == 1 else f"{name}-{occurrence}" for name, occurrence in zip(names, occurrences, strict=True)
    )


def open_model(
    source: str, *, device: torch.device, models: Models | None = None, options: ModelSource | None = None
) -> ModelReward:
    """Load a trained reward model. It shares the base model of ``models`` if it is their ``reward`` role."""
    folder = resolve_folder(source)
    meta = read_meta(folder)
    if meta.get("role", "reward") != "reward":
        raise ModelError(f"{source} was trained as a policy and has no reward head", hint="pass a reward run instead")
    if is_encoder(read_base_config(source)):
        return EncoderReward(str(folder or source), device, options=options)
    if folder is None or not (folder / "adapter_config.json").is_file():
        return ClassifierReward(*load_classifier(source, device), device, options=options)
    if models is not None and models.shared_reward is not None and models.shared_reward.path == folder:
        return RoleReward(models, options=options)
    heads = RewardHeads.read(meta, len(read_adapter_score(folder)), folder)
    section = read_run_settings(source, device).model_copy(update={"adapter": read_adapter_settings(folder)})
    base = load_base(
        section,
        load_tokenizer(str(folder)),
        None,
        seed=0,
        device=device,
        role="reward",
        reward_heads=heads,
        frozen=True,
        shared=True,
    )
    return RoleReward(Models(base, (), reward=base.start), options=options)


def load_classifier(source: str, device: torch.device) -> tuple[str, Any]:
    """Return the resolved path of a sequence classifier, and the frozen model."""
    folder = resolve_folder(source)
    origin = source if folder is None else str(folder)
    dtype = classifier_dtype(read_config(origin, "sequence classifier"), device)
    model: Any = read_model(origin, dtype, device, kind="sequence classifier")
    return origin, model.eval().requires_grad_(False)


def classifier_dtype(config: Any, device: torch.device) -> torch.dtype:
    """Return the dtype for a classifier's weights: fp32 on a CPU, and otherwise the dtype that they were saved in."""
    return torch.float32 if devices.is_cpu(device) else getattr(config, "dtype", None) or torch.float32


@contextlib.contextmanager
def autocast_for(model: Any) -> Iterator[None]:
    """Autocast an fp32 model to bf16 if the device has fast bf16 matmuls, as training does."""
    fast = model.dtype == torch.float32 and has_fast_bf16(model.device)
    with torch.autocast(model.device.type, torch.bfloat16, enabled=fast):
        yield


def is_trained_reward(source: str) -> bool:
    """Return whether `open_model` handles this source: it was saved by Fairlead (in any role), or it is an adapter."""
    folder = resolve_folder(source)
    return folder is not None and ("role" in read_meta(folder) or (folder / "adapter_config.json").is_file())
