"""Convert the batch sizes, lengths and rewards of TRL's GRPO and RLOO, including those in Axolotl's `trl` section."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from fairlead.apps.migration.arguments import Dialect, take_batch_size
from fairlead.apps.migration.draft import Conversion, RecipeDraft, split_list
from fairlead.apps.migration.trl_keys import GRPO_LOSSES, TRAINERS
from fairlead.errors import ConfigError

DEFAULT_PROMPT_LENGTH = 1024
"""The number of tokens reserved for the prompt if the configuration does not limit its length."""


def take_rounds(draft: RecipeDraft, section: str, dialect: Dialect, prefix: str = "") -> None:
    """Convert the settings of an online trainer. ``prefix`` is the prefix of its trainer-specific keys."""
    beta, samples = {"grpo": (0, 8), "rloo": (0.05, 2)}[section]
    num_generations = int(draft.settle(f"{prefix}num_generations", f"{section}.num_samples", samples, dialect.library))
    if num_generations < 1:
        raise ConfigError(f"cannot import {prefix}num_generations={num_generations}: expected at least 1")
    responses, origin = take_batch_size(draft, dialect)
    draft.put("train.batch_size", math.ceil(responses / num_generations), f"{origin} / num_generations, in prompts")
    if responses % num_generations:
        draft.differs(
            f"{prefix}num_generations",
            f"it does not divide the {responses} responses per device; set train.batch_size to the prompts per step",
        )
    generation_batch_size = draft.number(f"{prefix}generation_batch_size")
    steps = draft.number(f"{prefix}steps_per_generation")
    accumulated = draft.given.get("gradient_accumulation_steps") or 1
    if generation_batch_size:
        rollout = generation_batch_size
        source = "generation_batch_size"
    elif steps:
        rollout = responses * steps / accumulated
        source = "steps_per_generation"
    else:
        rollout = responses
        source = "train.batch_size"
    draft.put(f"{section}.rollout_size", math.ceil(rollout / num_generations), f"{source}, in prompts per round")
    draft.settle(f"{prefix}beta", f"{section}.kl_coef", beta, dialect.library)
    _convert_lengths(draft, section, dialect, prefix)
    _convert_rewards(draft, section, prefix)
    take_template(draft, prefix)
    _convert_loss(draft, section, prefix)
    draft.apply({key: _bind_to_section(rule, section) for key, rule in TRAINERS[section].items()}, prefix)


def _convert_loss(draft: RecipeDraft, section: str, prefix: str) -> None:
    if section == "rloo":
        draft.put("rloo.loss_agg_mode", "seq-mean-token-sum", "RLOO's loss is per response")
        draft.differs("epsilon", "each token's ratio is clipped; TRL clips the ratio of the whole response")
        return
    draft.put("grpo.scale_epsilon", 1e-4, "TRL's default")
    loss = draft.word(f"{prefix}loss_type")
    origin = f"{prefix}loss_type" if loss else "TRL's default"
    draft.put("grpo.loss_agg_mode", GRPO_LOSSES.get(loss or "dapo", "token-mean"), origin)
    if loss and loss not in GRPO_LOSSES:
        draft.leave(
            f"{prefix}loss_type", "this loss is not supported; the recipe averages the clipped loss over all tokens"
        )


def _bind_to_section(rule: Conversion, section: str) -> Conversion:
    return replace(rule, key=rule.key.replace("*", section), note=rule.note.replace("*", section))


def _convert_lengths(draft: RecipeDraft, section: str, dialect: Dialect, prefix: str) -> None:
    response_length = draft.settle(f"{prefix}max_completion_length", f"{section}.max_new_tokens", 512, dialect.library)
    prompt_length = draft.number(f"{prefix}max_prompt_length")
    context_length = draft.number(f"{prefix}vllm_max_model_length")
    if context_length:
        draft.put("data.max_length", int(context_length), "vllm_max_model_length")
    elif prompt_length:
        draft.put("data.max_length", int(response_length + prompt_length), "max_prompt_length + max_completion_length")
    else:
        draft.put(
            "data.max_length",
            int(response_length + DEFAULT_PROMPT_LENGTH),
            f"{DEFAULT_PROMPT_LENGTH} prompt tokens + max_completion_length",
        )
        draft.differs(
            "prompts",
            f"prompts longer than {DEFAULT_PROMPT_LENGTH} tokens are dropped and counted; raise "
            "data.max_length if needed",
        )


def _convert_rewards(draft: RecipeDraft, section: str, prefix: str) -> None:
    """Convert reward functions, given by their dotted paths, and the reward model."""
    functions = draft.take(f"{prefix}reward_funcs") or []
    model = draft.take(f"{prefix}reward_model_name_or_path")
    weights = draft.weights(f"{prefix}reward_weights")
    sources: list[dict[str, Any]] = [{"path": model}] if model else []
    for name in split_list(functions):
        module, _, function = name.rpartition(".")
        if "/" in name:
            sources.append({"path": name})
        elif module:
            sources.append({"function": f"{module}:{function}"})
        else:
            draft.leave(
                f"{prefix}reward_funcs: {name}",
                "this reward is built into TRL; docs/guides/rewards.md lists Fairlead's",
            )
    if weights and len(weights) == len(sources):
        sources = [{**source, "weight": weight} for source, weight in zip(sources, weights, strict=True)]
    elif weights:
        draft.leave(f"{prefix}reward_weights", "the number of weights does not match; set `weight` on each reward")
    if not sources:
        draft.wanted(f"{section}.reward", "set module:function, a reward run or rule:NAME; see docs/guides/rewards.md")
        return
    rewards = [next(iter(source.values())) if len(source) == 1 else source for source in sources]
    draft.put(
        f"{section}.reward",
        rewards[0] if len(rewards) == 1 else rewards,
        "reward_funcs" if functions else "reward model",
    )


def take_template(draft: RecipeDraft, prefix: str) -> None:
    """Convert `chat_template_kwargs`, and add a note if `generation_kwargs` is set."""
    for name, value in draft.under(f"{prefix}chat_template_kwargs.").items():
        draft.take(f"{prefix}chat_template_kwargs.{name}")
        draft.put(f"data.chat_template_kwargs.{name}", value, "chat_template_kwargs")
    if generation_kwargs := draft.under(f"{prefix}generation_kwargs."):
        for name in generation_kwargs:
            draft.take(f"{prefix}generation_kwargs.{name}")
        draft.leave(f"{prefix}generation_kwargs", "training needs samples from the policy's own distribution")
