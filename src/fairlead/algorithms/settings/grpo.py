"""Settings of GRPO."""

from __future__ import annotations

from typing import Literal, Self

from pydantic import Field, model_validator

from fairlead.algorithms.settings.online import AggMode, GroupSettings


class Settings(GroupSettings):
    num_samples: int = Field(default=8, ge=2)
    """Responses sampled per prompt: the group size."""
    epochs: int = Field(default=1, ge=1)
    """Epochs over each round's responses. A minibatch is train.batch_size prompts with all their responses."""
    scale: Literal["group", "round", "none", "per_reward"] = "group"
    """Divide advantages by the standard deviation of the rewards in each prompt's group (group), in the whole round
    (round), or not at all (none, as in Dr. GRPO). group gives more weight to prompts whose responses have similar
    scores. per_reward (GDPO) standardises each reward of a list within the group, and then their weighted sum over the
    round, so that only its weight decides how much a reward counts.
    """
    scale_epsilon: float = Field(default=0.0, ge=0)
    """Added to that standard deviation, so that smaller differences between scores count less. TRL adds 1e-4."""
    loss_agg_mode: AggMode = "seq-mean-token-mean"
    """How the loss is averaged. token-mean averages over all tokens (DAPO). seq-mean-token-mean averages each
    response, then over responses (GRPO). seq-mean-token-sum-norm divides each response's sum by max_new_tokens, then
    averages over responses (Dr. GRPO). seq-mean-token-sum is the same without that division (RLOO in TRL).
    """
    use_kl_loss: bool = True
    """Add the KL penalty to the loss instead of subtracting it from each token's reward."""
    kl_estimator: Literal["k1", "abs", "k2", "k3", "full"] = "k3"
    """How the KL is estimated at each token. In the reward, use k1 (log policy - log reference), abs (the absolute
    value of k1), k2 (half its square) or full (the exact sum over the vocabulary). In the loss, use k2 or k3; both
    are importance-weighted to give the gradient of each token's own KL. Only a KL in the reward accounts for a
    token's effect on the KL of later tokens.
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
