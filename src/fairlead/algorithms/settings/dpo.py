"""Settings of the DPO family. Offline and online DPO share the settings of the loss."""

from __future__ import annotations

from dataclasses import replace
from typing import ClassVar, Literal

from pydantic import Field, model_validator

from fairlead.algorithms.settings.responses import LengthSettings
from fairlead.algorithms.settings.tuning import PAIRWISE, Tuning
from fairlead.config.files import suggest

LOSSES_WITHOUT_REQUIREMENTS = {
    *("sigmoid", "robust", "ipo", "hinge", "nca", "bco", "sppo", "cal", "apo_zero", "apo_down"),
    *("discopop", "aot", "aot_unpaired", "sft"),
}
"""Losses that are valid without further settings. They are accepted without loading the loss table, which imports
torch.
"""


class LossSettings(LengthSettings):
    """Settings of the DPO losses."""

    loss: str | dict[str, float] = "sigmoid"
    """One loss, or several with weights, such as {sigmoid: 1, sft: 0.5} (docs/reference/preference-losses.md)."""
    beta: float = Field(default=0.1, gt=0)
    """Strength of the KL constraint to the reference model; lower values allow a larger deviation."""
    label_smoothing: float = Field(default=0.0, ge=0, lt=0.5)
    """Assumed fraction of flipped labels. It turns sigmoid into conservative DPO."""
    divergence: Literal["reverse_kl", "forward_kl", "js", "alpha"] = "reverse_kl"
    """The divergence from the reference model (f-DPO)."""
    divergence_alpha: float = Field(default=0.5, gt=0)
    """The parameter of divergence=alpha."""
    margin_coef: float = Field(default=0.0, ge=0)
    """Require a pair's implicit rewards to differ by this factor times its margin in the data (ODPO).

    See Amini et al. 2024. The implicit reward is beta times the log-ratio.
    """
    length_penalty: float = Field(default=0.0, ge=0)
    """Penalty per token, which stops the policy from learning that longer is better (R-DPO).

    See Park et al. 2024, equation 9.
    """
    weighting: Literal["none", "wpo"] = "none"
    """`wpo` weights each pair by how likely the policy is to generate it (Zhou et al. 2024), and `none` weights them
    equally.
    """
    discopop_tau: float = Field(default=0.05, gt=0)
    """Temperature with which the discopop loss blends its logistic and exponential parts."""
    measure: tuple[Literal["entropy", "logits"], ...] = ()
    """Also log the `entropy` or the mean `logits`, which slows training down."""

    @property
    def weights(self) -> dict[str, float]:
        return {self.loss: 1.0} if isinstance(self.loss, str) else self.loss

    @model_validator(mode="after")
    def _check_losses(self) -> LossSettings:
        if not self.weights:
            raise ValueError("loss is empty; name at least one loss, such as sigmoid")
        options = {
            "divergence": self.divergence != "reverse_kl",
            "margin_coef": self.margin_coef > 0,
            "length_penalty": self.length_penalty > 0,
        }
        if set(self.weights) <= (
            {"sigmoid"} if self.label_smoothing or any(options.values()) else LOSSES_WITHOUT_REQUIREMENTS
        ):
            return self
        from fairlead.algorithms.shared.offline.dpo_losses import AUXILIARY_LOSSES, LOSSES, get_loss_settings

        for name in self.weights:
            if name not in LOSSES and name not in AUXILIARY_LOSSES:
                raise ValueError(f"unknown loss {name!r}; {suggest(name, [*LOSSES, *AUXILIARY_LOSSES])}")
        pair_losses = {name: LOSSES[name] for name in self.weights if name in LOSSES}
        if self.label_smoothing and not any(
            "label_smoothing" in get_loss_settings(loss) for loss in pair_losses.values()
        ):
            raise ValueError(
                f"label_smoothing has no effect on {', '.join(self.weights)}; remove it, or use a loss such as sigmoid"
            )
        if "exo" in pair_losses and not self.label_smoothing:
            raise ValueError("exo needs label_smoothing > 0, for example 0.001")
        unsupported = [name for name, loss in pair_losses.items() if not loss.takes_difference]
        if unsupported and any(options.values()):
            names = ", ".join(name for name, is_set in options.items() if is_set)
            raise ValueError(
                f"{names} cannot be used with {', '.join(unsupported)}: the loss must depend only on the "
                "difference of the two rewards, as sigmoid does"
            )
        return self


def _has_sft_term(settings: Settings) -> bool:
    return "sft" in settings.weights


class Settings(LossSettings):
    tuning: ClassVar[Tuning] = replace(PAIRWISE, is_contrastive=True, has_likelihood_term=_has_sft_term)

    ref_model_sync_steps: int | None = Field(default=None, ge=1)
    """Move the reference model towards the policy at this interval (TR-DPO). The reference is then run at every step.

    See Gorbatovski et al. 2024.
    """
    ref_model_mixup_alpha: float = Field(default=1.0, gt=0, le=1)
    """Weight of the policy when the reference model is updated. It must be 1 with adapters."""
