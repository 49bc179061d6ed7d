"""The errors that a user can cause and fix. Each class has its own exit code.

FairleadError           1
├── ConfigError         2   a recipe, setting or argument is invalid
├── DataError           3   a data file, a row or a template cannot be used
├── ModelError          4   a model, tokenizer or adapter cannot be loaded or is not supported
├── TrainingError       5   a step cannot be taken, for example because the gradient is not finite
├── CheckpointError     6   a checkpoint is damaged, has another format version, or cannot be written
├── RunError            7   a run directory is missing, cannot be written, or belongs to another recipe
├── RanksError          8   another process of the run failed, died or hangs
├── NoGain              9   with --require-gain, the verdict is neither improved nor specialised
└── Interrupted       130   the user stopped the run (SIGINT); it can be resumed
    └── Terminated    143   the system stopped the run (SIGTERM); it can be resumed
"""

from __future__ import annotations

from typing import ClassVar

from fairlead.utils.sanitize import escape_control_characters


class FairleadError(Exception):
    """A problem that the user can fix. `message` says what is wrong, and `hint` says what to do."""

    exit_code: ClassVar[int] = 1

    def __init__(self, message: str, hint: str | None = None) -> None:
        message = escape_control_characters(message)  # It may quote the user's data.
        super().__init__(message)
        self.message = message
        self.hint = None if hint is None else escape_control_characters(hint)

    def __str__(self) -> str:
        return self.message if self.hint is None else f"{self.message}\nhint: {self.hint}"


class ConfigError(FairleadError):
    exit_code = 2


class DataError(FairleadError):
    exit_code = 3


class ModelError(FairleadError):
    exit_code = 4


class TrainingError(FairleadError):
    exit_code = 5


class MemoryLimitError(TrainingError):
    """Memory ran out, and no remedy that keeps the result is left."""


class CheckpointError(FairleadError):
    exit_code = 6


class RunError(FairleadError):
    exit_code = 7


class RanksError(FairleadError):
    exit_code = 8


class NoGain(FairleadError):
    exit_code = 9


class Interrupted(FairleadError):
    exit_code = 130


class Terminated(Interrupted):
    exit_code = 143


def describe_error(error: BaseException) -> str:
    """Return one line about an exception, for use inside another message."""
    if isinstance(error, FairleadError):
        return error.message
    message = str(error).strip().replace(":\n", ": ", 1)  # torch.compile puts the cause on the second line.
    return ": ".join([type(error).__name__, *message.splitlines()[:1]])[:300]
