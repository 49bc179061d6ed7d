"""Settings of GRPO."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from fairlead.algorithms.settings.online import AggMode, GroupSettings


class Settings(GroupSettings):
    num_samples: int = Field(default=8, ge=2)
    """Responses sampled per prompt: the group size."""
    epochs: int = Field(default=1, ge=1)
    """Epochs over each round, in steps of train.batch_size prompts.

    A minibatch contains all responses to its prompts.
    """
    scale: Literal["group", "round", "none", "per_reward"] = "group"
    """Divide advantages by the standard deviation of the `group`, of the `round`, or by `none` (Dr. GRPO). `per_reward`
    standardises each reward of a list separately (GDPO).

    group gives more weight to prompts whose responses have similar scores. per_reward standardises each reward within
    the group, and then their weighted sum over the round, so that only its weight decides how much a reward counts.
    """
    scale_epsilon: float = Field(default=0.0, ge=0)
    """Added to that standard deviation. TRL adds 1e-4."""
    loss_agg_mode: AggMode = "seq-mean-token-mean"
    """`token-mean` averages the loss over all tokens (DAPO). The others average over responses, after taking each one's
    mean (`seq-mean-token-mean`, GRPO), sum (`seq-mean-token-sum`), or sum divided by max_new_tokens
    (`seq-mean-token-sum-norm`, Dr. GRPO).
    """
    use_kl_loss: bool = True
    """Add the KL penalty to the loss instead of subtracting it from each token's reward."""
    kl_estimator: Literal["k1", "abs", "k2", "k3", "full"] = "k3"
    """The KL estimator. In the reward, use `k1` (log policy - log reference), its absolute value `abs`, half its square
    `k2`, or the exact `full`. In the loss, use `k2` or `k3`.

    In the loss, both are importance-weighted to give the gradient of each token's own KL. Only a KL in the reward
    accounts for a token's effect on the KL of later tokens.
    """
    kl_coef: float = Field(default=0.0, ge=0)
    """Coefficient of the KL penalty. With 0, no reference model is loaded, unless an intervention needs one."""

    @model_validator(mode="after")
    def _check_scale(self) -> Self:
        changes_sum = {
            "reward_scaling": self.reward_scaling != "none",
            "reward_clip": self.reward_clip is not None,
            "missing_eos_penalty": bool(self.missing_eos_penalty),
            "use_kl_loss=false": bool(self.kl_coef) and not self.use_kl_loss,
        }
        names = [name for name, is_set in changes_sum.items() if is_set]
        if self.scale == "per_reward" and names:
            raise ValueError(
                f"{names[0]} changes the sum of the rewards, which scale=per_reward does not use; leave out one of them"
            )
        return self
