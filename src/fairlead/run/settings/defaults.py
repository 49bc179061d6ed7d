"""The rules that choose the settings whose value is `auto`, from the model's width and the amount of data.

The constants were tuned on small pretrained models, and `benchmarks/learning` measures them. The exponents make the
rules arrive at the values that other toolkits publish for 7B models. No rule depends on the hardware or on the number
of processes.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import Any

from fairlead.algorithms.settings.tuning import CONTRASTIVE, ROUNDS, SHORT_RUN_STEPS, STEERED, Rates, get_tuning
from fairlead.config import Recipe
from fairlead.config.automatic import FIXED_AUTO_VALUES, fill_pending, is_pending

BASE_WIDTH = 768
WIDTH_EXPONENT = 0.8
MIN_STEPS = 60
MAX_EPOCHS = 3
"""An offline run repeats its data until it reaches one of these."""
RESPONSES = 1536
MAX_PROMPT_EPOCHS = 8
"""An online run repeats its prompts until it reaches one of these, or `ROUNDS` rounds."""
MAX_LABEL_RATIO = 4 / 3
"""The imbalance of good and bad responses that KTO tolerates (Ethayarajh et al. 2024)."""
BASE_LENGTH = 32
"""The budgets, and the learning rates of all but likelihood losses, are for responses of up to this many tokens."""
FROM_SCRATCH = Rates(6e-4, 6e-4)


def choose_heldout_size(num_prompts: int) -> int:
    """Hold out a fifth of a small file, 128 prompts of a medium one, and 2 % (at most 1,000) of a large one."""
    if num_prompts < 2:
        return 0
    return max(1, min(round(num_prompts / 5), _clamp(num_prompts // 50, 128, 1000)))


def choose_settings(
    recipe: Recipe, section: str, *, width: int | None, num_rows: int, num_heldout: int, is_reward_learned: bool = False
) -> Recipe:
    """Fill in the pending settings. Explicit settings are kept, and the other rules take them into account.

    ``section`` is the name of the algorithm's section. Without a ``width``, the learning rate remains pending.
    """
    recipe = _choose_group_size(recipe, section, is_reward_learned=is_reward_learned)
    recipe = fill_pending(recipe, {f"{section}.{name}": value for name, value in FIXED_AUTO_VALUES.items()})
    rates = get_tuning(recipe.settings).rates
    if recipe.common.rollout_size is not None:
        recipe, steps = _choose_online_sizes(recipe, section, num_rows, num_heldout)
    else:
        recipe, steps = _choose_offline_sizes(recipe, num_rows)
        if recipe.model.scratch is not None:
            rates = FROM_SCRATCH
        elif rates is CONTRASTIVE and recipe.optim.kl_budget is not None:
            rates = STEERED
    if width is None:
        return recipe
    return fill_pending(recipe, {"optim.learning_rate": choose_learning_rate(recipe, rates, width, steps)})


def scale_for_length(recipe: Recipe, length: float) -> dict[str, float]:
    """Return the KL budget and the initial learning rate of a run whose responses have ``length`` tokens.

    The budget grows with the square root of the length, so the budget per token falls. A step's KL is proportional to
    the length and to the square of the rate, so the rate falls until the first step takes its usual share.
    """
    ratio = max(1.0, length / BASE_LENGTH)
    optim = recipe.optim
    if optim.kl_budget is None:
        return {"optim.learning_rate": float(f"{optim.learning_rate / math.sqrt(ratio):.2g}")}
    return {
        "optim.learning_rate": float(f"{optim.learning_rate / ratio**0.25:.2g}"),
        "optim.kl_budget": round(optim.kl_budget * math.sqrt(ratio), 1),
    }


def balance_labels(recipe: Recipe, records: Sequence[Any]) -> Recipe:
    """Fill in KTO's two weights, so that good and bad responses count equally and the mean weight is 1.

    Labels that are nearly balanced keep the weights 1.
    """
    keys = [f"{recipe.algorithm}.{name}_weight" for name in ("desirable", "undesirable")]
    if not any(is_pending(recipe, key) for key in keys):
        return recipe
    sizes = [sum(record.label is label for record in records) for label in (True, False)]
    needs_weights = max(sizes) > MAX_LABEL_RATIO * min(sizes) > 0
    weights = [float(f"{len(records) / (2 * size):.3g}") if needs_weights else 1.0 for size in sizes]
    return fill_pending(recipe, dict(zip(keys, weights, strict=True)))


def count_round_steps(recipe: Recipe, num_prompts: int) -> tuple[int, int]:
    """Return the prompts and the optimizer steps in one round of an online run."""
    size = recipe.common.rollout_size
    round_size = min(size, num_prompts) if isinstance(size, int) else num_prompts
    return round_size, (recipe.common.epochs or 1) * math.ceil(round_size / recipe.train.batch_size)


def count_steps(recipe: Recipe, num_rows: int) -> float:
    """Return the optimizer steps of a run whose sizes have been chosen."""
    if recipe.common.rollout_size is None:
        epoch_steps = math.ceil(num_rows / recipe.train.batch_size)
    else:
        round_size, round_steps = count_round_steps(recipe, num_rows)
        epoch_steps = math.ceil(num_rows / round_size * round_steps)
    return recipe.train.steps or recipe.train.passes(epoch_steps) * epoch_steps


def _choose_group_size(recipe: Recipe, section: str, *, is_reward_learned: bool) -> Recipe:
    """Fill in `num_samples` for the algorithms that can do with one response per prompt.

    Most of the variance of a learned reward can be between prompts, and only a group's mean removes that in a short
    run.
    """
    group_size = get_tuning(recipe.settings).group_size
    if group_size is None:
        return recipe
    return fill_pending(recipe, {f"{section}.num_samples": group_size if is_reward_learned else 1})


def _choose_offline_sizes(recipe: Recipe, num_rows: int) -> tuple[Recipe, float]:
    recipe = fill_pending(recipe, {"train.batch_size": choose_batch_size(num_rows)})
    epoch_steps = math.ceil(num_rows / recipe.train.batch_size)
    epochs = min(MAX_EPOCHS, math.ceil(MIN_STEPS / epoch_steps))
    recipe = fill_pending(recipe, {"train.steps": epochs * epoch_steps if epochs > 1 else None})
    steps = count_steps(recipe, num_rows)
    return _choose_budget(recipe, get_tuning(recipe.settings).kl_budget, steps / SHORT_RUN_STEPS), steps


def _choose_online_sizes(recipe: Recipe, section: str, num_prompts: int, num_heldout: int) -> tuple[Recipe, float]:
    settings = recipe.settings
    num_samples = settings.num_samples
    responses = _clamp(math.ceil(num_prompts / ROUNDS) * num_samples, 32, 512)
    explicit_batch = 1 if "train.batch_size" in recipe.auto else recipe.train.batch_size
    values: dict[str, Any] = {
        "rollout_size": min(num_prompts, max(responses // num_samples, 2, explicit_batch)),
        "eval_samples": _clamp(round(96 / max(1, len(settings.eval_prompts) or num_heldout)), 1, 4),
    }
    recipe = fill_pending(recipe, {f"{section}.{name}": value for name, value in values.items()})
    size = recipe.settings.rollout_size
    round_size = num_prompts if size == "all" else min(size, num_prompts)
    minibatches = 2 if num_samples == 1 else 1
    batch_size = choose_batch_size(num_prompts) if size == "all" else min(math.ceil(round_size / minibatches), 128)
    recipe = fill_pending(recipe, {"train.batch_size": batch_size})

    _, round_steps = count_round_steps(recipe, num_prompts)
    epoch_rounds = num_prompts / round_size
    rounds = math.ceil(min(ROUNDS, RESPONSES / (round_size * num_samples), MAX_PROMPT_EPOCHS * epoch_rounds))
    recipe = fill_pending(recipe, {"train.steps": rounds * round_steps if rounds > epoch_rounds else None})
    steps = count_steps(recipe, num_prompts)
    # A very short run moves at the speed of a normal one. Covering the whole distance would mostly amplify noise.
    length = max(steps / 32, steps / round_steps * round_size * num_samples / 1024)
    budget = max(0.1, get_tuning(settings).kl_budget * min(1.0, length) ** 2)
    return _choose_budget(recipe, budget, steps / round_steps / ROUNDS), steps


def _choose_budget(recipe: Recipe, budget: float, relative_length: float) -> Recipe:
    return fill_pending(recipe, {"optim.kl_budget": round(budget * math.sqrt(max(1.0, relative_length)), 1)})


def choose_batch_size(num_rows: int) -> int:
    return _clamp(_round_to_power(math.sqrt(num_rows) / 3), 4, 64)


def choose_learning_rate(recipe: Recipe, rates: Rates, width: int, steps: float) -> float:
    adapter = recipe.model.adapter
    rate = rates.full
    if adapter is not None:
        alpha = adapter.alpha * (math.sqrt(adapter.rank) if adapter.method == "rslora" else 1.0)
        rate = rates.lora * math.sqrt(32 / alpha)
    rate *= (BASE_WIDTH / max(width, 64)) ** WIDTH_EXPONENT
    rate *= min(1.0, rates.short_run_steps / steps) ** rates.steps_exponent
    if "lion" in recipe.optim.name:
        rate /= 5  # Lion's sign updates are larger than Adam's (Chen et al. 2023, section 5).
    return float(f"{rate:.2g}")


def _round_to_power(value: float) -> int:
    return 2 ** max(0, round(math.log2(value)))


def _clamp(value: int, low: int, high: int) -> int:
    return max(low, min(value, high))
