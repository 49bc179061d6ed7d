"""The counterpart of `trl.experimental.kto`."""

from fairlead.trl import KTOConfig, KTOTrainer

__all__ = ["KTOConfig", "KTOTrainer"]
