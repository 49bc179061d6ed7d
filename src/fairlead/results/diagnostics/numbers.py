"""Formats numbers for text and for the axes of charts."""

from __future__ import annotations

import math
from collections.abc import Iterable, Sequence

from fairlead.results.diagnostics.runs import finite
from fairlead.results.diagnostics.statistics import Estimate

_MINUS = "\u2212"
_DASH = "\u2013"


def number(value: object, places: int | None = None) -> str:
    """Format a number with up to four significant digits. Integers are exact, and a missing value becomes a dash."""
    x = finite(value)
    if x is None:
        return _DASH
    if isinstance(value, int) and abs(x) < 1e15:
        text = f"{value:,}"
    elif abs(x) >= 1e9 or (places is None and 0 < abs(x) < 1e-4):
        text = _format_scientific(x)
    else:
        digits = choose_decimals([x]) if places is None else places
        text = f"{round(x, digits):z,.{max(digits, 0)}f}"
        text = text.rstrip("0").rstrip(".") if places is None and digits > 0 else text
    return text.replace("-", _MINUS)


def choose_decimals(values: Iterable[float]) -> int:
    """Return the number of decimals that shows three significant digits of the largest value, or four from 1,000 on.

    A negative result means rounding to tens, hundreds and so on.
    """
    largest = max((abs(v) for v in values), default=0.0)
    if largest == 0.0:
        return 0
    exponent = math.floor(math.log10(largest))
    return min(2 - exponent, 6) if exponent < 3 else 3 - exponent


def signed(value: float, places: int | None = None) -> str:
    return f"+{number(value, places)}" if value > 0 else number(value, places)


def interval(e: Estimate | None, places: int | None = None) -> str:
    """Format an estimate's interval as `[low, high]`. Return "" if it has none."""
    if e is None or e.low is None or e.high is None:
        return ""
    digits = max(choose_decimals([e.mean]), 0) if places is None else places
    return f"[{number(e.low, digits)}, {number(e.high, digits)}]"


def duration(seconds: object) -> str:
    x = finite(seconds)
    if x is None:
        return _DASH
    if x < 60:
        return f"{number(x)} s"
    minutes = round(x / 60)
    return f"{minutes} min" if minutes < 60 else f"{minutes // 60:,} h {minutes % 60} min"


def compact(value: float, _: object = None) -> str:
    """Format a number for an axis tick, such as 0.25, 20k or 1.5M."""
    size = abs(value)
    if size >= 1e9 or 0 < size < 1e-3:
        text = _format_scientific(value)
    elif size >= 1e4:
        text = f"{value / 1e6:.4g}M" if size >= 1e6 else f"{value / 1e3:.4g}k"
    else:
        text = f"{value:.4g}"
    return text.replace("-", _MINUS)


def widen_flat_range(values: Sequence[float]) -> tuple[float, float] | None:
    """Return axis limits for values that differ only by rounding noise, or None if the values really vary.

    Without such limits, an axis would magnify a change from 0.9999999 to 1.0000001 to the full height of a chart.
    """
    if not values:
        return None
    low = min(values)
    high = max(values)
    center = (low + high) / 2
    if high - low > max(1e-3 * abs(center), 1e-4):
        return None
    half_range = max(0.05 * abs(center), 1e-3)
    return center - half_range, center + half_range


def _format_scientific(value: float) -> str:
    mantissa, _, exponent = f"{value:.2e}".partition("e")
    return f"{mantissa.rstrip('0').rstrip('.')}e{int(exponent)}"
