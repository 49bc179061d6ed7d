"""Convert TRL's names for DPO losses, which Axolotl and LLaMA-Factory also use."""

from __future__ import annotations

from collections.abc import Sequence

from fairlead.apps.migration.draft import RecipeDraft
from fairlead.config.files import suggest
from fairlead.errors import ConfigError

DPO_LOSSES = {
    "sigmoid": "sigmoid",
    "hinge": "hinge",
    "ipo": "ipo",
    "robust": "robust",
    "aot": "aot",
    "aot_unpaired": "aot_unpaired",
    "apo_zero": "apo_zero",
    "apo_down": "apo_down",
    "discopop": "discopop",
    "sft": "sft",
    "exo_pair": "exo",
    "nca_pair": "nca",
    "bco_pair": "bco",
    "sppo_hard": "sppo",
    "sigmoid_norm": "sigmoid",
    "aot_pair": "aot",
}
BY_LENGTH = ("ipo", "sigmoid_norm")
"""The losses for which TRL averages log-probabilities over tokens. The others use the sum."""


def put_dpo_losses(
    draft: RecipeDraft, key: str, names: Sequence[str], weights: Sequence[float], smoothing: float, *, sft: float = 0
) -> None:
    """Write the DPO losses to the recipe.

    ``key`` is the source setting that names them, and ``sft`` is the weight of an additional SFT loss.
    """
    for name in names:
        if name not in DPO_LOSSES:
            hint = "use the kto algorithm instead" if "kto" in name else suggest(name, DPO_LOSSES)
            raise ConfigError(f"{key}={name!r} is not a supported DPO loss", hint)

    weights = weights or [1] * len(names)
    if len(weights) != len(names):
        raise ConfigError(
            f"{key} has {len(names)} losses, but the weights are {list(weights)}", "give one weight per loss"
        )
    loss_weights = {DPO_LOSSES[name]: weight for name, weight in zip(names, weights, strict=True)}
    if sft:
        loss_weights["sft"] = sft
    if list(loss_weights.values()) == [1]:
        (only_loss,) = loss_weights
        draft.put("dpo.loss", only_loss, key)
    else:
        draft.put("dpo.loss", loss_weights, key)

    normalised = [name for name in names if name in BY_LENGTH]
    if normalised:
        draft.put("dpo.length", "mean", f"{key}={normalised[0]}")
        if set(names) - {*BY_LENGTH, "sft"}:
            draft.note_difference(
                key, f"all losses average log-probabilities over tokens; TRL does this only for {normalised[0]}"
            )

    if smoothing and {"robust", "exo_pair"} & set(names):
        draft.put("dpo.label_smoothing", smoothing, "label_smoothing")
    elif smoothing:
        draft.note_unsupported(
            "label_smoothing", "TRL's sigmoid loss ignores it; set dpo.label_smoothing for conservative DPO"
        )
