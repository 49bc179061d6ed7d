"""Settings of reward models."""

from __future__ import annotations

from collections import Counter
from typing import TYPE_CHECKING, ClassVar, Literal

from pydantic import Field, model_validator

from fairlead.algorithms.settings.tuning import Rates, Tuning
from fairlead.config import Section
from fairlead.types import Labelled, Preference, Ranking

if TYPE_CHECKING:
    from fairlead.models.heads import RewardHeads

CENTRING = 0.01
"""The default centring weight for several heads. Pairs do not determine the offset of a head's scores, and the heads
must be comparable.
"""


class Settings(Section):
    tuning: ClassVar[Tuning] = Tuning(lambda settings: settings.record_type, Rates(4e-4, 4e-5))

    loss: Literal["bradley_terry", "plackett_luce", "regression", "binary"] = "bradley_terry"
    """`bradley_terry` trains on pairs, `plackett_luce` on rankings, `regression` on ratings, and `binary` on good and
    bad responses.

    regression minimises the squared error. With binary, sigmoid(score) is the probability of being good.
    """
    rankings: bool = False
    """Train on every untied pair of a ranking, instead of only the best against the worst (InstructGPT).

    All responses to a prompt share one row, and their pairs together have the weight of one pair. plackett_luce,
    regression and attributes always use all responses.
    """
    margin_coef: float = Field(default=0.0, ge=0)
    """Require a pair's scores to differ by this factor times its margin in the data (Llama 2).

    See equation 2 of the paper. Margins are in the data's own unit, such as a judge's points.
    """
    label_smoothing: float = Field(default=0.0, ge=0, lt=0.5)
    """Assumed fraction of flipped labels."""
    center_rewards_coefficient: float | None = Field(default=None, ge=0)
    """Weight of the penalty (chosen + rejected)^2, which keeps the mean score at zero. The default is 0.01 for several
    heads, and otherwise 0.

    Several heads need it only if they are trained on comparisons, so that their scores are comparable.
    """
    head_init: Literal["random", "zero"] = "random"
    """The initial weights of a new score head, `random` or `zero`.

    A random head gives random scores, which a small data set cannot fully unlearn. The heads of an ensemble are always
    random, so that they differ. Encoders and reward models that are continued have a head already.
    """
    ensemble_size: int | None = Field(default=None, ge=2)
    """Number of heads in an ensemble on one backbone.

    Each head has its own initialisation and its own bootstrap sample of the pairs or rankings.
    """
    attributes: tuple[str, ...] = ()
    """Train one head per attribute, such as [helpful, harmless].

    Missing scores are ignored.
    """
    attribute_weights: dict[str, float] = Field(default_factory=dict)
    """Weights for summing the attribute scores, which are otherwise averaged. Use a negative weight if lower is better.
    """
    combine: Literal["mean", "minimum", "mean-minus-disagreement"] = "mean"
    """Combine several heads by their `mean`, their `minimum`, or the mean minus the standard deviation
    (`mean-minus-disagreement`).
    """

    @property
    def record_type(self) -> type[Labelled | Ranking | Preference]:
        if self.loss == "binary":
            return Labelled
        return Ranking if self.takes_rankings else Preference

    @property
    def takes_rankings(self) -> bool:
        return self.rankings or self.loss in ("plackett_luce", "regression") or bool(self.attributes)

    @property
    def has_zero_head(self) -> bool:
        return self.head_init == "zero" and self.ensemble_size is None

    @property
    def names(self) -> tuple[str, ...]:
        """The names of the heads. Empty for a single unnamed head."""
        return self.attributes or tuple(f"member_{number + 1}" for number in range(self.ensemble_size or 0))

    @property
    def reward_heads(self) -> RewardHeads | None:
        """The description of the heads that is saved with the model, or None for a single head."""
        if len(self.names) < 2:
            return None
        from fairlead.models.heads import RewardHeads

        weights = tuple(self.attribute_weights[name] for name in self.attributes) if self.attribute_weights else None
        return RewardHeads("attributes" if self.attributes else "ensemble", self.names, self.combine, weights)

    @property
    def centring(self) -> float:
        if self.center_rewards_coefficient is not None:
            return self.center_rewards_coefficient
        return 0.0 if self.loss == "regression" or self.reward_heads is None else CENTRING

    @model_validator(mode="after")
    def _check_combinations(self) -> Settings:
        unsupported = {"bradley_terry": (), "binary": ("margin_coef",)}.get(
            self.loss, ("margin_coef", "label_smoothing")
        )
        if conflicts := [name for name in unsupported if getattr(self, name)]:
            raise ValueError(f"{' and '.join(conflicts)} cannot be used with loss={self.loss}; use loss=bradley_terry")
        if self.loss in ("regression", "binary") and self.center_rewards_coefficient:
            raise ValueError(f"center_rewards_coefficient needs a loss that compares responses, got loss={self.loss}")
        if self.loss == "binary" and (self.rankings or self.names):
            raise ValueError(
                "loss=binary trains one head on single responses; remove rankings, ensemble_size and attributes"
            )
        if duplicates := [name for name, number in Counter(self.attributes).items() if number > 1]:
            raise ValueError(f"attributes lists {', '.join(duplicates)} more than once")
        if self.attributes and self.ensemble_size is not None:
            raise ValueError("ensemble_size and attributes are mutually exclusive; remove one of them")
        if self.attributes and self.loss == "plackett_luce":
            raise ValueError("loss=plackett_luce does not support attributes: use bradley_terry or regression")
        if self.combine != "mean" and len(self.names) < 2:
            raise ValueError(f"combine={self.combine} needs several heads; set ensemble_size or several attributes")
        if self.combine == "mean-minus-disagreement" and self.attributes:
            raise ValueError(
                "combine=mean-minus-disagreement needs an ensemble; with attributes, use combine=mean or minimum"
            )
        if self.attribute_weights and set(self.attribute_weights) != set(self.attributes):
            raise ValueError(
                f"attribute_weights names {', '.join(self.attribute_weights)}, but attributes are "
                f"{', '.join(self.attributes) or 'none'}"
            )
        if self.attribute_weights and (self.combine != "mean" or len(self.attributes) < 2):
            raise ValueError("attribute_weights needs combine=mean and at least two attributes")
        return self
