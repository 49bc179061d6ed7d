"""Uses a sequence classifier that the user has already loaded as a reward, by calling its own forward method."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import chain
from typing import Any

import torch

from fairlead.data.rendering.parts import remove_reasoning
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError
from fairlead.images.markers import list_digests
from fairlead.models.architecture import count_usable_positions, is_encoder
from fairlead.models.fast.length_groups import group_by_length
from fairlead.models.recovery import BatchLimits
from fairlead.rollout.rewards.reward_model import render_conversation
from fairlead.rollout.rewards.validate import require_finite
from fairlead.types import Rollout, Scores

BATCH_SIZE = 16


class LoadedReward:
    """Scores responses with the single logit of a transformers or peft model, which stays on its device.

    Without a ``tokenizer``, the one that was saved with the model is used.
    """

    is_learned = True
    policy_renderer: Renderer | None = None
    """The renderer that the responses were sampled with. If it is set, their reasoning is not scored."""

    def __init__(self, model: Any, tokenizer: Any = None) -> None:
        if model.can_generate():
            raise ModelError(
                f"the reward model must be a sequence classifier, got a {type(model).__name__}",
                hint="load it with AutoModelForSequenceClassification",
            )
        if model.config.num_labels != 1:
            raise ModelError(
                f"a loaded reward model must have one label, got {model.config.num_labels}",
                hint='to use one of several labels, pass reward={"path": PATH, "label": NAME}',
            )
        self.name = model.config.model_type
        self._model = model.eval()
        self._limits = BatchLimits()
        self._tokenizer = _load_tokenizer(model.name_or_path) if tokenizer is None else tokenizer
        self._max_length = count_usable_positions(model) or 2**20

    @property
    def model(self) -> torch.nn.Module:
        return self._model

    def __call__(self, rollouts: Sequence[Rollout]) -> Scores:
        if any(list_digests(rollout.prompt.prompt) for rollout in rollouts):
            raise ConfigError("a loaded reward model cannot read images", hint="pass the path of a reward run")
        if self.policy_renderer is not None:
            rollouts = remove_reasoning(rollouts, self.policy_renderer)

        # A decoder finds the last token by its own pad_token_id, so padding requires the tokenizer's to match.
        pad_id = self._model.config.get_text_config().pad_token_id
        size = BATCH_SIZE if pad_id is not None and pad_id == self._tokenizer.pad_token_id else 1
        rows = [self._encode(rollout) for rollout in rollouts]

        scores = [0.0] * len(rows)
        for group in group_by_length([len(row["input_ids"]) for row in rows]):
            batches = self._limits.map("scoring", self._score, [rows[index] for index in group], size)
            for index, score in zip(group, chain.from_iterable(batches), strict=True):
                scores[index] = require_finite(score, self.name, rollouts[index].text)
        return Scores(tuple(scores))

    @torch.no_grad()
    def _score(self, rows: Sequence[dict[str, list[int]]]) -> list[float]:
        inputs = self._tokenizer.pad(rows, padding=len(rows) > 1, padding_side="right", return_tensors="pt")
        return self._model(**inputs.to(self._model.device)).logits[:, 0].tolist()

    def _encode(self, rollout: Rollout) -> dict[str, list[int]]:
        tokenizer = self._tokenizer
        prompt = rollout.prompt.prompt
        prompt = prompt if isinstance(prompt, str) else "\n".join(turn["content"] for turn in prompt)
        if is_encoder(self._model.config):
            return dict(tokenizer(prompt, rollout.text, truncation=True, max_length=self._max_length))
        if tokenizer.chat_template:
            encoded = tokenizer(render_conversation(tokenizer, rollout.prompt, rollout.text), add_special_tokens=False)
        else:
            encoded = tokenizer(f"{prompt} {rollout.text}")
        return {"input_ids": encoded.input_ids[-self._max_length :]}


def _load_tokenizer(origin: str) -> Any:
    from transformers import AutoTokenizer

    missing = ModelError(
        f"cannot find the tokenizer of the reward model {origin or 'that was created in memory'}",
        hint="pass reward_tokenizer= to `train`, or save the model with its tokenizer and pass the folder",
    )
    if not origin:
        raise missing
    try:
        tokenizer: Any = AutoTokenizer.from_pretrained(origin, trust_remote_code=False)
    except (OSError, ValueError, TypeError) as error:
        raise missing from error
    # Given only config.json, transformers 5 builds a tokenizer without a vocabulary.
    if len(tokenizer) <= len(tokenizer.all_special_ids):
        raise missing
    return tokenizer
