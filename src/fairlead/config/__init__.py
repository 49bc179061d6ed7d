"""Recipe configuration: the settings schema, recipe files, command-line overrides and their precedence."""

from fairlead.config.model_section import AdapterSection, ModelSection, QuantizeSection, ScratchSection
from fairlead.config.schema import (
    DataSection,
    FilterSection,
    OptimSection,
    Recipe,
    RunSection,
    Section,
    TrackingSection,
    TrainSection,
    parse_interval,
)

__all__ = [
    "AdapterSection",
    "DataSection",
    "FilterSection",
    "ModelSection",
    "OptimSection",
    "QuantizeSection",
    "Recipe",
    "RunSection",
    "ScratchSection",
    "Section",
    "TrackingSection",
    "TrainSection",
    "parse_interval",
]
