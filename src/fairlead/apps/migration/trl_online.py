"""Convert the batch sizes, lengths and rewards of TRL's GRPO and RLOO, including those in Axolotl's `trl` section."""

from __future__ import annotations

import math
from dataclasses import replace
from typing import Any

from fairlead.apps.migration.arguments import Dialect, take_batch_size
from fairlead.apps.migration.draft import Conversion, RecipeDraft, split_list
from fairlead.apps.migration.trl_keys import GRPO_LOSSES, TRAINERS
from fairlead.errors import ConfigError

_DEFAULT_BETA = {"grpo": 0, "rloo": 0.05}
_DEFAULT_NUM_GENERATIONS = {"grpo": 8, "rloo": 2}
DEFAULT_PROMPT_LENGTH = 1024
"""The number of tokens reserved for the prompt if the configuration does not limit its length."""


def take_rounds(draft: RecipeDraft, section: str, dialect: Dialect, prefix: str = "") -> None:
    """Convert the settings of an online trainer. ``prefix`` is the prefix of its trainer-specific keys."""
    _convert_batch_sizes(draft, section, dialect, prefix)
    draft.copy_or_default(f"{prefix}beta", f"{section}.kl_coef", _DEFAULT_BETA[section], dialect.library)
    _convert_lengths(draft, section, dialect, prefix)
    _convert_rewards(draft, section, prefix)
    take_template(draft, prefix)
    _convert_loss(draft, section, prefix)

    rules = {key: _bind_to_section(rule, section) for key, rule in TRAINERS[section].items()}
    draft.apply(rules, prefix)


def _convert_batch_sizes(draft: RecipeDraft, section: str, dialect: Dialect, prefix: str) -> None:
    """Convert the sizes of a batch and of a round. TRL counts them in responses, and Fairlead in prompts."""
    default = _DEFAULT_NUM_GENERATIONS[section]
    num_generations = int(
        draft.copy_or_default(f"{prefix}num_generations", f"{section}.num_samples", default, dialect.library)
    )
    if num_generations < 1:
        raise ConfigError(f"cannot import {prefix}num_generations={num_generations}: expected at least 1")

    responses, origin = take_batch_size(draft, dialect)
    draft.put("train.batch_size", math.ceil(responses / num_generations), f"{origin} / num_generations, in prompts")
    if responses % num_generations:
        draft.note_difference(
            f"{prefix}num_generations",
            f"it does not divide the {responses} responses per device; set train.batch_size to the prompts per step",
        )

    generation_batch_size = draft.take_number(f"{prefix}generation_batch_size")
    steps = draft.take_number(f"{prefix}steps_per_generation")
    accumulation_steps = draft.given.get("gradient_accumulation_steps") or 1
    if generation_batch_size:
        responses_per_round = generation_batch_size
        source = "generation_batch_size"
    elif steps:
        responses_per_round = responses * steps / accumulation_steps
        source = "steps_per_generation"
    else:
        responses_per_round = responses
        source = "train.batch_size"
    draft.put(
        f"{section}.rollout_size", math.ceil(responses_per_round / num_generations), f"{source}, in prompts per round"
    )


def _convert_loss(draft: RecipeDraft, section: str, prefix: str) -> None:
    if section == "rloo":
        draft.put("rloo.loss_agg_mode", "seq-mean-token-sum", "RLOO's loss is per response")
        draft.note_difference("epsilon", "each token's ratio is clipped; TRL clips the ratio of the whole response")
        return

    draft.put("grpo.scale_epsilon", 1e-4, "TRL's default")
    loss = draft.take_name(f"{prefix}loss_type")
    origin = f"{prefix}loss_type" if loss else "TRL's default"
    draft.put("grpo.loss_agg_mode", GRPO_LOSSES.get(loss or "dapo", "token-mean"), origin)
    if loss and loss not in GRPO_LOSSES:
        draft.note_unsupported(
            f"{prefix}loss_type", "this loss is not supported; the recipe averages the clipped loss over all tokens"
        )
    if loss == "cispo":
        _convert_cispo(draft, prefix)


def _convert_cispo(draft: RecipeDraft, prefix: str) -> None:
    """For this loss, TRL's epsilon_high is the highest weight itself, and no weight is too low."""
    keys = (f"{prefix}epsilon_high", f"{prefix}epsilon")
    highest_weight = next(filter(None, map(draft.peek_number, keys)), 0.2)
    if highest_weight <= 1:
        draft.note_unsupported(
            f"{prefix}loss_type",
            f"it caps the probability ratio at {highest_weight}, although every ratio starts at 1, so the recipe has "
            f"the clipped loss; set {prefix}epsilon_high above 1, for example to 5",
        )
        return

    for key in keys:
        draft.take(key)
    origin = f"{prefix}loss_type"
    draft.put("grpo.policy_loss", "cispo", origin)
    draft.put("grpo.clip_range", 1.0, origin)
    draft.put("grpo.clip_range_high", highest_weight - 1, f"{prefix}epsilon_high - 1")
    draft.put("grpo.ratio_threshold", None, origin)


def _bind_to_section(rule: Conversion, section: str) -> Conversion:
    return replace(rule, key=rule.key.replace("*", section), note=rule.note.replace("*", section))


def _convert_lengths(draft: RecipeDraft, section: str, dialect: Dialect, prefix: str) -> None:
    response_length = draft.copy_or_default(
        f"{prefix}max_completion_length", f"{section}.max_new_tokens", 512, dialect.library
    )
    prompt_length = draft.take_number(f"{prefix}max_prompt_length")
    context_length = draft.take_number(f"{prefix}vllm_max_model_length")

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
        draft.note_difference(
            "prompts",
            f"prompts longer than {DEFAULT_PROMPT_LENGTH} tokens are dropped and counted; raise "
            "data.max_length if needed",
        )


def _convert_rewards(draft: RecipeDraft, section: str, prefix: str) -> None:
    """Convert reward functions, given by their dotted paths, and the reward model."""
    functions = draft.take(f"{prefix}reward_funcs") or []
    model = draft.take(f"{prefix}reward_model_name_or_path")
    weights = draft.take_weights(f"{prefix}reward_weights")

    sources: list[dict[str, Any]] = [{"path": model}] if model else []
    for name in split_list(functions):
        module, _, function = name.rpartition(".")
        if "/" in name:
            sources.append({"path": name})
        elif module:
            sources.append({"function": f"{module}:{function}"})
        else:
            draft.note_unsupported(
                f"{prefix}reward_funcs: {name}",
                "this reward is built into TRL; docs/guides/rewards.md lists Fairlead's",
            )

    if weights and len(weights) == len(sources):
        sources = [{**source, "weight": weight} for source, weight in zip(sources, weights, strict=True)]
    elif weights:
        draft.note_unsupported(
            f"{prefix}reward_weights", "the number of weights does not match; set `weight` on each reward"
        )

    if not sources:
        draft.note_required(
            f"{section}.reward", "set module:function, a reward run or rule:NAME; see docs/guides/rewards.md"
        )
        return

    # A source without a weight is written in its short form, which is only the path or the function.
    rewards = [next(iter(source.values())) if len(source) == 1 else source for source in sources]
    origin = "reward_funcs" if functions else "reward model"
    draft.put(f"{section}.reward", rewards[0] if len(rewards) == 1 else rewards, origin)


def take_template(draft: RecipeDraft, prefix: str) -> None:
    """Convert `chat_template_kwargs`, and add a note if `generation_kwargs` is set."""
    for name, value in draft.take_section(f"{prefix}chat_template_kwargs.").items():
        draft.put(f"data.chat_template_kwargs.{name}", value, "chat_template_kwargs")
    if draft.take_section(f"{prefix}generation_kwargs."):
        draft.note_unsupported(
            f"{prefix}generation_kwargs", "training needs samples from the policy's own distribution"
        )
