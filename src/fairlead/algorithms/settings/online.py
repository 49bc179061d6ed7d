"""Settings that the online algorithms share."""

from __future__ import annotations

from typing import Annotated, Literal, Self

from pydantic import AfterValidator, Field, PositiveFloat, model_validator

from fairlead.config import Section
from fairlead.rollout.rewards.settings import RewardSource
from fairlead.rollout.settings import EpisodeSettings, GenerationSettings

AggMode = Literal["token-mean", "seq-mean-token-mean", "seq-mean-token-sum", "seq-mean-token-sum-norm"]


def _require_ascending(limits: tuple[float, float]) -> tuple[float, float]:
    if limits[0] >= limits[1]:
        raise ValueError("the lower limit must come first")
    return limits


class PolicySettings(Section):
    policy_loss: Literal["ppo", "cispo"] = "ppo"
    """With `ppo`, a clipped token has no gradient. With `cispo` (MiniMax 2025), every token keeps one.

    CISPO uses the clipped ratio as a constant weight of the token's log-probability.
    """
    clip_range: float | None = Field(default=0.2, gt=0)
    """Clip the probability ratio to [1 - clip_range, 1 + clip_range]. null disables clipping.

    The ratio compares the current policy with the one at the start of the round.
    """
    clip_range_high: float | None = Field(default=None, gt=0)
    """A separate upper clipping range (clip-higher in DAPO). null uses clip_range."""
    dual_clip: float | None = Field(default=None, gt=1)
    """Upper bound on the probability ratio of tokens with a negative advantage, typically 3 (Ye et al. 2020)."""
    importance_sampling_level: Literal["token", "sequence"] = "token"
    """Compute the probability ratio per `token`, or per `sequence` with length normalisation (GSPO)."""
    loss_agg_mode: AggMode = "token-mean"
    """`token-mean` averages the loss over all tokens (DAPO). The others average over responses, after taking each one's
    mean (`seq-mean-token-mean`, GRPO), sum (`seq-mean-token-sum`), or sum divided by max_new_tokens
    (`seq-mean-token-sum-norm`, Dr. GRPO).
    """
    entropy_coef: float = Field(default=0.0, ge=0)
    """Coefficient of the entropy bonus."""
    ratio_threshold: float | None = Field(default=10.0, gt=1)
    """Tokens with a higher probability ratio are masked out. If a step's mean ratio is higher, the round ends early."""
    target_kl: float | None = Field(default=None, gt=0)
    """End the round early when `policy/approx_kl` exceeds this."""
    use_kl_loss: bool = False
    """Add the KL penalty to the loss instead of subtracting it from each token's reward."""
    kl_estimator: Literal["k1", "abs", "k2", "k3", "full"] = "k1"
    """The KL estimator. In the reward, use `k1` (log policy - log reference), its absolute value `abs`, half its square
    `k2`, or the exact `full`. In the loss, use `k2` or `k3`.

    In the loss, both are importance-weighted to give the gradient of each token's own KL. Only a KL in the reward
    accounts for a token's effect on the KL of later tokens.
    """
    kl_coef: float = Field(default=0.05, ge=0)
    """Coefficient of the KL penalty, in reward units per nat of KL to the reference model."""

    @model_validator(mode="after")
    def _check_kl_and_clipping(self) -> PolicySettings:
        place, allowed = ("loss", ("k2", "k3")) if self.use_kl_loss else ("reward", ("k1", "abs", "k2", "full"))
        if self.kl_estimator not in allowed:
            raise ValueError(
                f"kl_estimator={self.kl_estimator} cannot be used in the {place}; choose one of {', '.join(allowed)}"
            )
        if self.clip_range is None and self.clip_range_high is not None:
            raise ValueError("clip_range_high has no effect with clip_range=null; set clip_range as well")
        if self.policy_loss == "cispo" and self.dual_clip is not None:
            raise ValueError("dual_clip has no effect with policy_loss=cispo, which clips the ratio of every token")
        return self

    @property
    def clip(self) -> tuple[float, float]:
        """How far the probability ratio may fall below 1 and rise above 1."""
        if self.clip_range is None:
            return 1.0, float("inf")
        return self.clip_range, self.clip_range_high or self.clip_range


class AdaptiveKL(Section):
    """Adjust kl_coef after each round so that the KL approaches `target` (Ziegler et al. 2019, section 2.2)."""

    target: float = Field(default=6.0, gt=0)
    """Target KL to the reference, in nats per response."""
    horizon: float = Field(default=10_000, gt=0)
    """Number of responses over which an error of 20 % changes the coefficient by 20 %."""


class ShapingSettings(Section):
    adaptive_kl: AdaptiveKL | None = None
    missing_eos_penalty: float = Field(default=0.0, ge=0)
    """Subtracted from the score of a response that is truncated at its length limit."""
    reward_baseline: float = 0.0
    """Subtracted from every score."""
    reward_scaling: Literal["none", "running", "first", "round"] = "none"
    """Divide scores by their standard deviation over all rounds so far (`running`), the `first` round or the current
    `round`. Except with `none`, kl_coef, reward_clip, reward_baseline and missing_eos_penalty are in standard
    deviations.
    """
    reward_center: bool = False
    """With reward_scaling, also subtract the mean score."""
    reward_clip: PositiveFloat | Annotated[tuple[float, float], AfterValidator(_require_ascending)] | None = None
    """Clip scores to [-reward_clip, reward_clip] after scaling, or to a range that is given as [low, high]."""


class MixedSettings(Section):
    path: str | tuple[str, ...]
    """A file, folder or Hub ID with the text to mix in."""
    kind: Literal["text", "demonstration"] = "text"
    """text trains on every token. demonstration trains on the responses only."""
    coef: float = Field(default=1.0, gt=0)
    """Weight of the mean per-token loss on this text, which is added to the policy loss."""
    batch_size: int = Field(default=8, ge=1)
    """Texts per optimizer step."""
    limit: int | None = Field(default=None, ge=1)
    """Use at most this many rows."""


class SamplingSettings(GenerationSettings):
    reward: RewardSource | None = None
    """The reward to optimise: a reward model, `module:function`, `rule:NAME`, a URL, an LLM judge, or a weighted list
    of these (docs/guides/rewards.md).
    """
    eval_rewards: dict[str, RewardSource] = Field(default_factory=dict[str, RewardSource])
    """Rewards, by name, that are only logged on the held-out prompts. The first also detects over-optimisation, so its
    higher scores must be better.
    """
    eval_rewards_each_round: bool = False
    """Also log eval_rewards in every round, on one response per prompt."""
    rollout_size: Annotated[int, Field(ge=1)] | Literal["all"] = 128
    """Prompts per round, or `all`.

    `auto` picks enough prompts for 32 to 512 responses.
    """
    epochs: int = Field(default=4, ge=1)
    """Epochs over each round, in steps of train.batch_size prompts.

    A minibatch contains all responses to its prompts.
    """
    reset_optimizer: bool = False
    """Reset the optimizer state at the start of each round."""
    lr_decay_per_round: float = Field(default=1.0, gt=0, le=1)
    """Multiply the learning rate by this factor after each round, in addition to `optim.schedule`."""
    pace: Literal["even", "auto"] = "even"
    """`even` spreads `optim.kl_budget` over the run. With `auto`, a run with a verifier may exceed an automatic budget.
    """
    early_stopping_rounds: int | None = Field(default=None, ge=1)
    """Stop when the score has not changed measurably for this many rounds.

    Their mean scores must all be within the 95 % confidence interval (over prompts) of the round before them, and the
    newest must not be the highest.
    """
    stop_when_overoptimised: bool | Literal["auto"] = False
    """Stop a run that has gone bad, and save its last sound weights. `auto` does so if it exploits a reward model.

    `auto` looks only for damage to the responses. `true` also stops when an evaluation finds any reward over-optimised.
    Otherwise the run saves its last weights, and `fairlead salvage` can recover earlier ones.
    """
    num_eval_prompts: int = Field(default=64, ge=1)
    """Number of held-out prompts to sample responses for at each evaluation."""
    eval_prompts: tuple[str, ...] = ()
    """A list of evaluation prompts to use instead of the held-out ones.

    The mean score of each is written to eval_prompts.jsonl.
    """
    eval_samples: int = Field(default=1, ge=1)
    """Responses per prompt at each evaluation. auto uses up to 4 when there are few held-out prompts."""
    eval_temperature: float | None = Field(default=None, gt=0)
    """Sampling temperature for evaluation. null uses `temperature`."""
    vllm_servers: tuple[str, ...] = ()
    """With engine=vllm, the URLs of `vllm serve` processes that do the sampling and can read the run directory. `$NAME`
    reads them from an environment variable.

    That variable separates the URLs with commas.
    """
    vllm_server_timeout: float = Field(default=600.0, gt=0)
    """The seconds to wait for a server that makes no progress.

    The run also waits this long while no server works.
    """

    @model_validator(mode="after")
    def _check_servers(self) -> Self:
        if self.vllm_servers and self.engine != "vllm":
            raise ValueError(f"vllm_servers has no effect with engine={self.engine}; set engine=vllm as well")
        return self

    @property
    def local_engine(self) -> Literal["native", "generate", "vllm"]:
        return "native" if self.vllm_servers else self.engine  # A teacher samples in this process.


class OnlineSettings(EpisodeSettings, PolicySettings, ShapingSettings, SamplingSettings):
    importance_sampling_clip_max: float | None = Field(default=2.0, gt=0)
    """With an engine other than native, each token is weighted by the ratio of the trainer's probability to the
    sampler's, up to this value. null disables the weighting.
    """
    ptx: MixedSettings | None = None
    """Text to train on in addition to the sampled responses (PPO-ptx)."""
    sample_ahead: bool | Annotated[int, Field(ge=0)] = False
    """Let vllm_servers sample this many rounds ahead of training; true means 1.

    A response then comes from a policy of up to that many rounds earlier, which the weights of
    importance_sampling_clip_max correct.
    """

    @model_validator(mode="after")
    def _check_sample_ahead(self) -> OnlineSettings:
        if self.sample_ahead and (not self.vllm_servers or self.importance_sampling_clip_max is None):
            raise ValueError("sample_ahead needs vllm_servers and importance_sampling_clip_max; set both")
        return self

    @model_validator(mode="after")
    def _check_adaptive_kl(self) -> OnlineSettings:
        if self.adaptive_kl is not None and (self.use_kl_loss or not self.kl_coef):
            raise ValueError(
                "adaptive_kl adjusts the KL penalty in the reward, so it needs use_kl_loss=false and kl_coef above 0"
            )
        return self


class GroupSettings(OnlineSettings):
    drop_responses: tuple[Literal["zero_std", "truncated"], ...] = ()
    """Responses to exclude from training (DAPO): `zero_std` for groups with equal scores, and `truncated` for those
    that were cut off.
    """
    max_refills: int = Field(default=0, ge=0)
    """Replace the prompts whose responses all have the same score, up to this many times per round (DAPO's dynamic
    sampling).

    Such prompts are then not trained on.
    """

    @model_validator(mode="after")
    def _check_refills(self) -> GroupSettings:
        if self.max_refills and self.rollout_size == "all":
            raise ValueError("max_refills has no other prompts to sample with rollout_size=all; give a number")
        return self
