"""Describes which tensors a run's checkpoints have, where its recipe does not say so."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(frozen=True, slots=True)
class WeightLayout:
    """The field `layout` of the manifest. A resumed run must build the same tensors to load its checkpoints."""

    loads_text_model_only: bool = False
    """Whether only the text model of a multimodal checkpoint is loaded."""
    keeps_untrained_end_token: bool = False
    """Whether an untrained end token is neither replaced nor learned by adding the output head to the adapter."""
    adapts_no_experts: bool = False
    """Whether `target_modules` never names fused experts."""
    separates_shared_layers: bool = False
    """Whether sharded checkpoints have separate weights for the layers that the roles share."""
    trains_whole_given_model: bool = False
    """Whether a model from Python is trained in its own dtype, including the weights that the user has frozen."""
