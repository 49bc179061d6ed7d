"""Describes which tensors a run's checkpoints have, where its recipe does not say so."""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

from fairlead.results.tracking import RunDirectory
from fairlead.training.checkpoint import list_checkpoints
from fairlead.training.sharded_tensors import StoredTensors


@dataclass(frozen=True, slots=True)
class WeightLayout:
    """The field `layout` of the manifest. A resumed run must build the same tensors to load its checkpoints."""

    loads_text_model_only: bool = False
    """Whether only the text model of a multimodal checkpoint is loaded."""
    keeps_untrained_end_token: bool = False
    """Whether an untrained end token is neither replaced nor learned by adding the output head to the adapter."""
    adapts_no_experts: bool = False
    """Whether `target_modules` never names fused experts."""
    may_omit_mlp_layers: bool = False
    """Whether the adapter of a mixture of experts may lack the dense and shared layers that its settings select."""
    separates_shared_layers: bool = False
    """Whether sharded checkpoints have separate weights for the layers that the roles share."""
    trains_whole_given_model: bool = False
    """Whether a model from Python is trained in its own dtype, including the weights that the user has frozen."""


def list_saved_layers(run: Path) -> set[str]:
    """Return the full names of the layers that have an adapter in a checkpoint of the run."""
    checkpoints = list_checkpoints(RunDirectory(run).checkpoints)
    keys = StoredTensors(checkpoints[0], "model").names if checkpoints else ()
    return {key.split(".lora_")[0].partition("base_model.model.")[2] for key in keys if ".lora_" in key}
