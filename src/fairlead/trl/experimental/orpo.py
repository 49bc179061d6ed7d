"""The counterpart of `trl.experimental.orpo`."""

from fairlead.trl import ORPOConfig, ORPOTrainer

__all__ = ["ORPOConfig", "ORPOTrainer"]
