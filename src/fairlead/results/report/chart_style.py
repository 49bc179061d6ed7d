"""Defines the colours and axes that all charts share, and converts a matplotlib figure to inline SVG."""

from __future__ import annotations

import re
import warnings
from collections.abc import Sequence
from contextlib import AbstractContextManager
from io import StringIO
from typing import Any

import numpy as np
from markupsafe import Markup
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullLocator, SymmetricalLogLocator

from fairlead.results.diagnostics.numbers import compact

# These placeholder colours are replaced by CSS variables in the SVG.
INK = "#0a0001"
MUTED = "#0a0002"
_RULE = "#0a0003"
GOOD = "#0a0004"
BAD = "#0a0005"
PALETTE = ("#0b0001", "#0b0002", "#0b0003", "#0b0004")
_CSS_VARIABLES = {
    INK: "--ink",
    MUTED: "--muted",
    _RULE: "--rule",
    GOOD: "--good",
    BAD: "--bad",
    **{colour: f"--series-{i}" for i, colour in enumerate(PALETTE, start=1)},
}
_STYLE: dict[str, Any] = {
    "svg.fonttype": "none",
    "font.size": 8,
    "text.color": INK,
    "text.parse_math": False,
    "axes.edgecolor": _RULE,
    "axes.labelcolor": MUTED,
    "axes.linewidth": 0.6,
    "axes.grid": True,
    "axes.grid.axis": "y",
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.spines.left": False,
    "grid.color": _RULE,
    "grid.linewidth": 0.5,
    "xtick.color": _RULE,
    "ytick.color": _RULE,
    "xtick.labelcolor": MUTED,
    "ytick.labelcolor": MUTED,
    "xtick.major.size": 2.5,
    "ytick.major.size": 0,
    "lines.linewidth": 1.3,
    "lines.markeredgewidth": 0,
    "lines.markersize": 4,
    "lines.solid_joinstyle": "round",
}
_MAX_LABEL_LENGTH = 24
_OUTLIER_FACTOR = 1e4
"""A value is an outlier if its magnitude is more than this many times the median magnitude."""

# Matches everything up to the end of matplotlib's style sheet, and captures the viewBox attribute.
_ROOT = re.compile(r'^.*?<svg[^>]*?(viewBox="[^"]*")[^>]*>\s*<defs>\s*<style.*?</defs>', re.DOTALL)
_TAG = re.compile(r"<[^>]*>")
_TAG_REPLACEMENTS = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r' id="[A-Za-z0-9.]*_\d+"', ""),  # IDs such as line2d_7 repeat in every chart and are never referenced.
        (r"xlink:href", "href"),
        (r"font-family: [^;\"]*;? ?", ""),
        (r"(\d\.\d\d)\d+", r"\1"),
        (r"\s+", " "),
    )
]


def create_axes(width: float, height: float) -> tuple[Figure, Axes]:
    figure = Figure(figsize=(width, height))
    return figure, figure.add_subplot()


def set_linear_ticks(axis: Axis, num_ticks: int, *, integer: bool = False) -> None:
    axis.set_major_locator(MaxNLocator(num_ticks, steps=[1, 2, 2.5, 5, 10], integer=integer))
    axis.set_major_formatter(FuncFormatter(compact))


def set_y_scale(axes: Axes, values: Sequence[float]) -> None:
    """Use a linear y axis, or a logarithmic one if an outlier would flatten the other values."""
    magnitudes = np.abs([value for value in values if value != 0.0])
    typical = float(np.median(magnitudes)) if len(magnitudes) else 0.0
    if typical == 0.0 or float(magnitudes.max()) <= _OUTLIER_FACTOR * typical:
        set_linear_ticks(axes.yaxis, 5)
        return

    if min(values) > 0:
        axes.set_yscale("log")
        axes.yaxis.set_major_locator(LogLocator(numticks=5))
    else:
        axes.set_yscale("symlog", linthresh=typical)
        locator = SymmetricalLogLocator(base=10, linthresh=typical)
        locator.set_params(numticks=5)
        axes.yaxis.set_major_locator(locator)
    axes.yaxis.set_minor_locator(NullLocator())
    axes.yaxis.set_major_formatter(FuncFormatter(compact))


def shorten_label(name: str) -> str:
    if len(name) <= _MAX_LABEL_LENGTH:
        return name
    return f"{name[: _MAX_LABEL_LENGTH - 1]}…"


def use_style(key: str) -> AbstractContextManager[None]:
    """Apply the report's style, ignoring the user's matplotlibrc. ``key`` makes the SVG's IDs unique on the page."""
    return style.context(["default", {**_STYLE, "svg.hashsalt": key}])


def render_svg(figure: Figure, *, tight: bool = True) -> Markup:
    """Return the figure as SVG without the XML prolog, namespaces, fonts and excess digits."""
    file = StringIO()
    box: dict[str, Any] = {"bbox_inches": "tight", "pad_inches": 0.03} if tight else {}
    metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph")  # The browser renders the text with its own fonts.
        figure.savefig(file, format="svg", transparent=True, metadata=metadata, **box)

    svg = _ROOT.sub(r"<svg \1>", file.getvalue(), count=1)
    return Markup(_TAG.sub(lambda tag: _simplify_tag(tag[0]), svg))


def _simplify_tag(tag: str) -> str:
    for pattern, replacement in _TAG_REPLACEMENTS:
        tag = pattern.sub(replacement, tag)
    for colour, variable in _CSS_VARIABLES.items():
        tag = tag.replace(colour, f"var({variable})")
    return tag
