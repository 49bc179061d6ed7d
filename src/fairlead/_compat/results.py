"""The results of a verdict as the constants that releases had. `Result` replaces them."""

from fairlead.results.diagnostics.outcome import Result

DAMAGED = Result.DAMAGED.value
IMPROVED = Result.IMPROVED.value
OVEROPTIMISED = Result.OVEROPTIMISED.value
SPECIALISED = Result.SPECIALISED.value
TOO_LITTLE = Result.TOO_LITTLE.value
UNCHANGED = Result.UNCHANGED.value
UNCONFIRMED = Result.UNCONFIRMED.value
WORSE = Result.WORSE.value
