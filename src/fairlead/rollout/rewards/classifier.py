"""Uses any transformers sequence classifier as a reward, with its own tokenizer and labels.

The scores equal those of transformers' text-classification pipeline.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

import torch
from torch import Tensor, nn

from fairlead.config.files import suggest
from fairlead.data.rendering.parts import remove_reasoning
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError
from fairlead.images.markers import list_digests
from fairlead.models.architecture import count_usable_positions
from fairlead.models.fast.length_groups import group_by_length
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.recovery import BatchLimits
from fairlead.rollout.rewards.functions import RewardInputs
from fairlead.rollout.rewards.reward_model import autocast_for
from fairlead.rollout.rewards.settings import ModelSource
from fairlead.rollout.rewards.validate import require_finite
from fairlead.types import Conversation, Rollout, Scores

DEFAULT_BATCH_SIZE = 32
"""The default number of texts per forward pass."""


class LabelReward:
    """Scores a response with the probability or logit of one label. ``renderer`` is the policy's renderer."""

    def __init__(self, origin: str, model: Any, renderer: Renderer, options: ModelSource) -> None:
        for key in ("combine", "disagreement_weight"):
            if getattr(options, key) is not None:
                raise ConfigError(
                    f"{key} has no effect on {origin}, which is a classifier and not a multi-head reward model",
                    hint=f"remove {key}",
                )
        self.name = options.called
        self._model = model
        self._renderer = renderer
        self._tokenizer = load_tokenizer(origin)
        self._limits = BatchLimits()
        self._label = _find_label(model.config, options.label, origin)
        self._activation = _choose_activation(model.config, options.use)
        self._batch_size = options.batch_size or DEFAULT_BATCH_SIZE
        self._inputs = options.inputs or "text"
        limits = (options.max_length, self._tokenizer.model_max_length, count_usable_positions(model))
        self._max_length = min(limit for limit in limits if limit is not None)
        if self._tokenizer.pad_token_id is None:
            raise ModelError(f"the tokenizer of {origin} has neither a padding nor an EOS token", hint="set pad_token")
        if model.config.get_text_config().pad_token_id is None:
            model.config.get_text_config().pad_token_id = self._tokenizer.pad_token_id

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        rollouts = remove_reasoning(rollouts, self._renderer)
        scores = self.scores(self._build_inputs(rollouts))[:, self._label].tolist()
        return Scores(
            tuple(require_finite(score, self.name, r.text) for score, r in zip(scores, rollouts, strict=True))
        )

    def _build_inputs(self, rollouts: Sequence[Rollout]) -> Sequence[str] | Sequence[tuple[str, str]]:
        if self._inputs != "response" and any(list_digests(rollout.prompt.prompt) for rollout in rollouts):
            raise ConfigError(f"the reward {self.name} cannot read images", hint="set its inputs=response")
        if self._inputs == "text":
            return RewardInputs.of(rollouts, self._renderer).samples
        if self._inputs == "response":
            return [rollout.text for rollout in rollouts]
        return [(_join_messages(rollout.prompt.prompt), rollout.text) for rollout in rollouts]

    @torch.no_grad()
    def scores(self, texts: Sequence[str] | Sequence[tuple[str, str]]) -> Tensor:
        """Return the score of every label for each text, [R, labels] in fp32 on the CPU."""
        scores = torch.zeros(len(texts), self._model.config.num_labels)
        if not texts:
            return scores
        encoded = self._tokenizer(list(texts), truncation=True, max_length=self._max_length)

        def classify(indices: Sequence[int]) -> Tensor:
            rows = {name: [column[i] for i in indices] for name, column in encoded.items()}
            inputs = self._tokenizer.pad(rows, return_tensors="pt")
            with autocast_for(self._model):
                logits = self._model(**inputs.to(self._model.device)).logits
            return self._activation(logits.float()).cpu()

        for group in group_by_length(list(map(len, encoded["input_ids"]))):
            scores[group] = torch.cat(list(self._limits.map("scoring", classify, group, self._batch_size)))
        return scores


def _join_messages(prompt: Conversation) -> str:
    """Join the contents of a prompt's messages, without their roles."""
    return prompt if isinstance(prompt, str) else "\n".join(turn["content"] for turn in prompt)


def _find_label(config: Any, label: str | None, origin: str) -> int:
    """Return the index of the label that is used as the score."""
    names = [config.id2label[index] for index in range(config.num_labels)]
    if label is None and len(names) == 1:
        return 0
    if label is None:
        raise ConfigError(
            f"{origin} has several labels: {', '.join(names)}",
            hint=f"choose the one to use as the score, for example label={names[-1]}",
        )
    if label not in names:
        raise ConfigError(
            f"label={label} is not one of the labels of {origin}: {', '.join(names)}", hint=suggest(label, names)
        )
    return names.index(label)


def _choose_activation(config: Any, use: str | None) -> nn.Module:
    """Return the activation that turns logits into scores."""
    if use == "logit" or (use is None and (config.num_labels == 1 or config.problem_type == "regression")):
        return nn.Identity()
    if config.num_labels == 1 or config.problem_type == "multi_label_classification":
        return nn.Sigmoid()
    return nn.Softmax(-1)
