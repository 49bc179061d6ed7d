"""Turns the outputs of a reward model with several heads into one score."""

from __future__ import annotations

from dataclasses import dataclass, replace

from torch import Tensor

from fairlead.config.files import suggest
from fairlead.errors import ConfigError
from fairlead.models.heads import RewardHeads
from fairlead.ops.scores import disagreement
from fairlead.rollout.rewards.settings import ModelSource


@dataclass(frozen=True, slots=True)
class Heads:
    """Combines the outputs of several heads into one score. The settings can override the saved method."""

    saved: RewardHeads
    disagreement_weight: float = 1.0
    picked: int | None = None
    """The index of the only head to use, if `label` selects one."""

    @classmethod
    def of(cls, saved: RewardHeads | None, options: ModelSource | None, place: object) -> Heads | None:
        """Return None for a single-head model. Raises ConfigError for options that do not apply to this model."""
        settings = (
            {} if options is None else options.model_dump(include={"label", "use", "combine", "disagreement_weight"})
        )
        overrides = {key: value for key, value in settings.items() if value is not None}
        if options is not None and options.inputs is not None:
            raise ConfigError(
                f"inputs has no effect on {place}, because a trained reward model uses its own template",
                hint="remove inputs",
            )
        if saved is None:
            overrides.pop("use", None)
            if overrides:
                key = next(iter(overrides))
                raise ConfigError(f"{key} has no effect on {place}, which has a single head", hint=f"remove {key}")
            return None
        if "use" in overrides:
            raise ConfigError(
                f"use={overrides['use']} does not apply to {place}: the combined score of several heads is not a logit",
                hint="remove use",
            )
        picked = None
        if "label" in overrides:
            if overrides["label"] not in saved.names:
                raise ConfigError(
                    f"{place} has no head {overrides['label']!r}; its heads are {', '.join(saved.names)}",
                    hint=suggest(overrides["label"], saved.names),
                )
            if len(overrides) > 1:
                raise ConfigError(
                    f"label={overrides['label']} selects one head of {place}, so there is nothing to combine",
                    hint="remove either label, or combine and disagreement_weight",
                )
            picked = saved.names.index(overrides["label"])
        saved = replace(saved, combine=overrides.get("combine", saved.combine))
        if "disagreement_weight" in overrides and saved.combine != "mean-minus-disagreement":
            raise ConfigError(
                f"disagreement_weight has no effect on {place}, which uses combine={saved.combine}",
                hint="set combine=mean-minus-disagreement",
            )
        return cls(saved, overrides.get("disagreement_weight", 1.0), picked)

    def combined(self, scores: Tensor) -> Tensor:
        """Reduce the scores of the heads, [R, K], to [R]."""
        if self.picked is not None:
            return scores[:, self.picked]
        if self.saved.combine == "mean-minus-disagreement":
            return self.saved.mean(scores) - self.disagreement_weight * disagreement(scores)
        return self.saved.combined(scores)

    def parts(self, scores: Tensor) -> dict[str, tuple[float, ...]]:
        """Return the scores of each head by name and, for an ensemble, the members' disagreement."""
        parts = dict(zip(self.saved.names, map(tuple, scores.T.tolist()), strict=True))
        if self.saved.kind == "ensemble":
            parts["disagreement"] = tuple(disagreement(scores).tolist())
        return parts
