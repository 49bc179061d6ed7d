"""Draws charts as inline SVG with matplotlib.

The output is deterministic. Colours are CSS variables, so the same chart works in light mode, dark mode and print.
"""

from __future__ import annotations

import math
import re
import warnings
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from contextlib import AbstractContextManager
from dataclasses import dataclass, field
from io import StringIO
from typing import Any

import numpy as np
from markupsafe import Markup
from matplotlib import style
from matplotlib.axes import Axes
from matplotlib.axis import Axis
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, MaxNLocator, NullLocator, SymmetricalLogLocator
from numpy.typing import NDArray

from fairlead.results.diagnostics.numbers import compact, signed, widen_flat_range
from fairlead.results.diagnostics.runs import finite
from fairlead.results.diagnostics.statistics import Estimate

Floats = NDArray[np.float64]

# These placeholder colours are replaced by CSS variables in the SVG.
_INK = "#0a0001"
_MUTED = "#0a0002"
_RULE = "#0a0003"
_GOOD = "#0a0004"
_BAD = "#0a0005"
_SERIES = ("#0b0001", "#0b0002", "#0b0003", "#0b0004")
_VARIABLES = {
    _INK: "--ink",
    _MUTED: "--muted",
    _RULE: "--rule",
    _GOOD: "--good",
    _BAD: "--bad",
    **{colour: f"--series-{i}" for i, colour in enumerate(_SERIES, start=1)},
}
_STYLE: dict[str, Any] = {
    "svg.fonttype": "none",
    "font.size": 8,
    "text.color": _INK,
    "text.parse_math": False,
    "axes.edgecolor": _RULE,
    "axes.labelcolor": _MUTED,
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
    "xtick.labelcolor": _MUTED,
    "ytick.labelcolor": _MUTED,
    "xtick.major.size": 2.5,
    "ytick.major.size": 0,
    "lines.linewidth": 1.3,
    "lines.markeredgewidth": 0,
    "lines.markersize": 4,
    "lines.solid_joinstyle": "round",
}
_SIDES = ("chosen", "rejected")
_MIN_SMOOTHED_POINTS = 60  # From this length on, a curve has a running mean and no markers.
_MAX_DISCRETE_CHANGES = 9

_ROOT = re.compile(r'^.*?<svg[^>]*?(viewBox="[^"]*")[^>]*>\s*<defs>\s*<style.*?</defs>', re.DOTALL)
_TAG = re.compile(r"<[^>]*>")
_TRIM = [
    (re.compile(pattern), replacement)
    for pattern, replacement in (
        (r' id="[A-Za-z0-9.]*_\d+"', ""),  # IDs such as line2d_7 repeat in every chart and are never referenced.
        (r"xlink:href", "href"),
        (r"font-family: [^;\"]*;? ?", ""),
        (r"(\d\.\d\d)\d+", r"\1"),
        (r"\s+", " "),
    )
]


@dataclass(frozen=True, slots=True)
class Series:
    """One curve. A value that was not finite is None and leaves a gap."""

    name: str
    held_out: bool
    steps: list[float]
    values: list[float | None]
    margins: list[float | None] = field(default_factory=list[float | None])
    """The half-width of each value's interval, if `NAME_margin` was logged."""

    @property
    def finite(self) -> list[float]:
        return [v for v in self.values if v is not None]


def group_metrics(
    rows: Sequence[Mapping[str, Any]], *, leave_out: Collection[str]
) -> tuple[dict[str, list[Series]], list[tuple[str, Any, Any]]]:
    """Group metrics into charts. Return the series by chart title, and (name, value, step) of each constant metric.

    A metric shares a chart with its `eval/` counterpart, and chosen shares one with rejected. `NAME_margin` becomes
    a band. A metric with fewer than two distinct finite values counts as constant.
    """
    names = dict.fromkeys(key for row in rows for key in row if key not in leave_out)
    margins = {name: f"{name}_margin" for name in names if f"{name}_margin" in names}
    bases = {name.removeprefix("eval/") for name in names}
    panels: dict[str, list[Series]] = {}
    constant: list[tuple[str, Any, Any]] = []
    for name in (name for name in names if name not in margins.values()):
        points = [(row["step"], row[name]) for row in rows if name in row]
        values = [finite(value) for _, value in points]
        if len({value for value in values if value is not None}) < 2:
            constant.append((name, points[-1][1], points[-1][0]))
            continue
        title = base = name.removeprefix("eval/")
        stem, _, side = base.rpartition("/")
        if side in _SIDES and {f"{stem}/{side}" for side in _SIDES} <= bases:
            title = f"{stem}/{', '.join(_SIDES)}"
        half_widths = [finite(row.get(margins[name])) for row in rows if name in row] if name in margins else []
        series = Series(name, name != base, [float(step) for step, _ in points], values, half_widths)
        panels.setdefault(title, []).append(series)
    return panels, constant


def plot_curves(series: Sequence[Series], *, key: str, max_points: int = 400) -> Markup:
    """Plot metrics over steps. Held-out curves are dashed, and long training curves get a running mean."""
    with _use_style(key):
        figure, axes = _create_axes(3.0, 1.7)
        # Margins in points are the same for every panel, so that a row of them lines up.
        figure.subplots_adjust(left=0.145, right=0.985, bottom=0.13, top=0.96)
        for i, curve in enumerate(series):
            steps = np.array(curve.steps)
            values = np.array([math.nan if v is None else v for v in curve.values])
            is_long = len(steps) >= _MIN_SMOOTHED_POINTS
            if curve.margins:
                half_widths = np.array([math.nan if v is None else v for v in curve.margins])
                band = (values - half_widths, values + half_widths)
                axes.fill_between(steps, *band, color=_SERIES[i % len(_SERIES)], alpha=0.15, linewidth=0)
            smooth = is_long and not curve.held_out
            axes.plot(
                *downsample(steps, values, max_points),
                color=_SERIES[i % len(_SERIES)],
                linestyle="--" if curve.held_out else "-",
                linewidth=0.6 if smooth else 1.2,
                alpha=0.35 if smooth else 1.0,
                marker="" if is_long else "o",
                markersize=2.8,
            )
            if smooth:
                mean = running_mean(values, max(3, len(values) // 20))
                axes.plot(*downsample(steps, mean, max_points), color=_SERIES[i % len(_SERIES)])
        plotted = [value for curve in series for value in curve.finite]
        _set_y_scale(axes, plotted)
        if series and series[0].name != "learning_rate" and (limits := widen_flat_range(plotted)):
            axes.set_ylim(*limits)
        _set_linear_ticks(axes.xaxis, 4, integer=True)
        return _to_svg(figure, tight=False)


def plot_intervals(rows: Sequence[tuple[str, Estimate]], *, label: str, key: str) -> Markup:
    """Plot one estimate per run with its interval, with the first run at the top."""
    with _use_style(key):
        figure, axes = _create_axes(4.2, 0.6 + 0.24 * max(len(rows), 4))
        for y, (_, e) in enumerate(rows):
            if e.low is not None and e.high is not None:
                axes.plot([e.low, e.high], [y, y], color=_SERIES[0], linewidth=2.6, alpha=0.35)
            axes.plot([e.mean], [y], color=_SERIES[0], marker="o")
        axes.set_yticks(range(len(rows)), [_shorten(name) for name, _ in rows])
        axes.tick_params(axis="y", labelcolor=_INK)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.grid(visible=True, axis="x")
        axes.grid(visible=False, axis="y")
        axes.set_xlabel(label)
        _set_linear_ticks(axes.xaxis, 5)
        return _to_svg(figure)


def plot_frontier(points: Sequence[tuple[str, float, Estimate]], *, label: str, key: str) -> Markup:
    """Plot each run's result against its KL. Each point is (name, KL in nats, estimate)."""
    with _use_style(key):
        figure, axes = _create_axes(4.2, 0.6 + 0.24 * min(max(len(points), 5), 12))
        width = np.ptp([kl for _, kl, _ in points])
        height = np.ptp([e.mean for _, _, e in points])
        for i, (name, kl, e) in enumerate(points):
            if e.low is not None and e.high is not None:
                axes.plot([kl, kl], [e.low, e.high], color=_SERIES[0], linewidth=2.6, alpha=0.35)
            axes.plot([kl], [e.mean], color=_SERIES[0], marker="o")
            crowded = any(
                abs(kl - other) <= 0.15 * width and abs(e.mean - near.mean) <= 0.1 * height
                for _, other, near in points[:i]
            )
            if len(points) <= 12:
                x, side = (-5, "right") if crowded else (5, "left")
                axes.annotate(_shorten(name), (kl, e.mean), (x, 2), textcoords="offset points", ha=side)
        axes.margins(x=0.14, y=0.1)
        axes.set_xlabel("KL to the reference, nats")
        axes.set_ylabel(label)
        _set_linear_ticks(axes.xaxis, 5)
        _set_y_scale(axes, [e.mean for _, _, e in points])
        return _to_svg(figure)


def plot_changes(changes: Sequence[float], *, key: str, label: str = "change") -> Markup:
    """Plot a histogram of the change per prompt, with gains in green and losses in red.

    A reward with few distinct values, such as pass or fail, gets one bar per value.
    """
    with _use_style(key):
        figure, axes = _create_axes(4.8, 1.7)
        counts = Counter(round(change, 9) for change in changes)
        if len(counts) <= _MAX_DISCRETE_CHANGES:
            values = sorted({0.0, *counts})
            width = 0.6
            tie_width = 0.6
            positions = list(range(len(values)))
            axes.set_xticks(positions, [signed(value) for value in values])
            axes.set_xlim(-0.8, len(values) - 0.2)
        else:
            step = (max(0, *changes) - min(0, *changes)) / 14  # Zero is a bin edge, and ties get a thin bar on it.
            counts = Counter(float(np.sign(c)) * (math.ceil(abs(c) / step) - 0.5) * step for c in changes)
            positions = values = sorted(counts)
            width = 0.8 * step
            tie_width = 0.2 * step
            _set_linear_ticks(axes.xaxis, 6)
        for position, value in zip(positions, values, strict=True):
            if value > 0:
                colour = _GOOD
            elif value < 0:
                colour = _BAD
            else:
                colour = _MUTED
            bar = axes.bar(position, counts[value], width=width if value else tie_width, color=colour, linewidth=0)
            axes.bar_label(bar, padding=1)
        axes.margins(y=0.15)
        axes.set_xlabel(label)
        axes.set_ylabel("prompts")
        _set_linear_ticks(axes.yaxis, 4, integer=True)
        return _to_svg(figure)


def scatter(
    x: Sequence[float],
    values: Sequence[float],
    *,
    best: int,
    label: str,
    key: str,
    ticks: Sequence[str] = (),
    line: Sequence[float] = (),
    is_log: bool = False,
) -> Markup:
    """Draw a scatter plot that highlights the point at index ``best``.

    ``ticks`` labels the x positions 0, 1 and so on. ``line`` is drawn as a step line over the same x values.
    """
    with _use_style(key):
        figure, axes = _create_axes(4.2, 2.4)
        if line:
            axes.plot(x, line, color=_MUTED, linewidth=0.8, drawstyle="steps-post")
        axes.plot(x, values, color=_SERIES[0], linestyle="", marker="o", alpha=0.75)
        axes.plot([x[best]], [values[best]], color=_GOOD, marker="o", markersize=7)
        _set_y_scale(axes, values)
        _set_linear_ticks(axes.xaxis, 5)
        if ticks:
            axes.set_xticks(range(len(ticks)), [_shorten(tick) for tick in ticks])
            axes.set_xlim(-0.5, len(ticks) - 0.5)
        elif is_log:
            axes.set_xscale("log")
            axes.xaxis.set_major_locator(LogLocator(subs=(1,) if max(x) > 100 * min(x) else (1, 2, 5), numticks=5))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.xaxis.set_major_formatter(FuncFormatter(compact))
        axes.set_xlabel(label)
        return _to_svg(figure)


def plot_reliability(points: Sequence[tuple[float, Estimate]], *, label: str, key: str) -> Markup:
    """Draw a reliability diagram from (confidence, accuracy) per bin. Larger dots mean more pairs."""
    with _use_style(key):
        figure, axes = _create_axes(4.2, 3.0)
        largest = max((e.n or 1 for _, e in points), default=1)
        axes.plot([0.5, 1.0], [0.5, 1.0], color=_MUTED, linewidth=0.8, linestyle=(0, (3, 2)))
        for x, e in points:
            if e.low is not None and e.high is not None:
                axes.plot([x, x], [e.low, e.high], color=_SERIES[0], linewidth=2.6, alpha=0.35)
        axes.plot([x for x, _ in points], [e.mean for _, e in points], color=_SERIES[0], linewidth=0.8)
        for x, e in points:
            axes.plot([x], [e.mean], color=_SERIES[0], marker="o", markersize=2.5 + 5 * math.sqrt((e.n or 1) / largest))
        axes.set_xlim(0.49, 1.01)
        axes.set_ylim(min([0.48, *(e.mean for _, e in points), *(e.low for _, e in points if e.low is not None)]), 1.02)
        axes.set_xlabel(label)
        axes.set_ylabel("accuracy")
        _set_linear_ticks(axes.xaxis, 5)
        _set_linear_ticks(axes.yaxis, 5)
        return _to_svg(figure)


def histogram(edges: Sequence[float], sides: Sequence[tuple[str, Sequence[float]]], *, label: str, key: str) -> Markup:
    """Draw several histograms over the same bins."""
    with _use_style(key):
        figure, axes = _create_axes(4.2, 3.0)
        for (_, counts), colour in zip(sides, _SERIES, strict=False):
            axes.stairs(counts, edges, color=colour, fill=True, alpha=0.25, linewidth=0)
            axes.stairs(counts, edges, color=colour, linewidth=1.2)
        axes.set_xlabel(label)
        axes.set_ylabel("responses")
        _set_linear_ticks(axes.xaxis, 6)
        _set_linear_ticks(axes.yaxis, 5, integer=True)
        return _to_svg(figure)


def plot_overoptimisation(
    x: Sequence[float],
    curves: Sequence[tuple[str, Sequence[float]]],
    *,
    label: str,
    peak: int,
    key: str,
) -> Markup:
    """Plot the proxy above the gold score on a shared x axis, with a dashed line at index ``peak``."""
    with _use_style(key):
        figure = Figure(figsize=(4.6, 3.0))
        panels = figure.subplots(len(curves), 1, sharex=True)
        for axes, (name, values), colour in zip(panels, curves, _SERIES[1::-1], strict=True):
            axes.axvline(x[peak], color=_MUTED, linewidth=0.7, linestyle=(0, (3, 2)))
            axes.plot(x, values, color=colour, marker="o", ms=2.8)
            axes.set_ylabel(name)
            _set_y_scale(axes, values)
        panels[-1].set_xlabel(label)
        _set_linear_ticks(panels[-1].xaxis, 5)
        figure.align_ylabels(panels)
        return _to_svg(figure)


def downsample(x: Floats, y: Floats, max_points: int) -> tuple[Floats, Floats]:
    """Downsample to at most ``max_points`` (4 or more), keeping both ends and each bucket's minimum and maximum."""
    if len(x) <= max_points:
        return x, y
    keep = {0, len(x) - 1}
    for bucket in np.array_split(np.arange(len(x)), max_points // 2 - 1):
        if np.isnan(y[bucket]).all():
            keep.add(int(bucket[0]))
        else:
            keep |= {int(bucket[np.nanargmin(y[bucket])]), int(bucket[np.nanargmax(y[bucket])])}
    index = sorted(keep)
    return x[index], y[index]


def running_mean(values: Floats, width: int) -> Floats:
    """Return the centred mean of the finite values in each window of ``width``, or NaN if there are none."""
    is_finite = np.isfinite(values)
    kernel = np.ones(min(width, len(values)))
    total = np.convolve(np.where(is_finite, values, 0.0), kernel, "same")
    count = np.convolve(is_finite.astype(float), kernel, "same")
    return np.divide(total, count, out=np.full(len(values), math.nan), where=count > 0.5)


def _create_axes(width: float, height: float) -> tuple[Figure, Axes]:
    figure = Figure(figsize=(width, height))
    return figure, figure.add_subplot()


def _set_linear_ticks(axis: Axis, num_ticks: int, *, integer: bool = False) -> None:
    axis.set_major_locator(MaxNLocator(num_ticks, steps=[1, 2, 2.5, 5, 10], integer=integer))
    axis.set_major_formatter(FuncFormatter(compact))


def _set_y_scale(axes: Axes, values: Sequence[float]) -> None:
    """Use a linear y axis, or a logarithmic one if an outlier would flatten the other values."""
    sizes = np.abs([v for v in values if v != 0.0])
    typical = float(np.median(sizes)) if len(sizes) else 0.0
    if typical == 0.0 or float(sizes.max()) <= 1e4 * typical:
        _set_linear_ticks(axes.yaxis, 5)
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


def _shorten(name: str) -> str:
    return name if len(name) <= 24 else f"{name[:23]}…"


def _use_style(key: str) -> AbstractContextManager[None]:
    """Apply the report's style, ignoring the user's matplotlibrc. ``key`` makes the SVG's IDs unique on the page."""
    return style.context(["default", {**_STYLE, "svg.hashsalt": key}])


def _to_svg(figure: Figure, *, tight: bool = True) -> Markup:
    """Return the figure as SVG without the XML prolog, namespaces, fonts and excess digits."""
    file = StringIO()
    box: dict[str, Any] = {"bbox_inches": "tight", "pad_inches": 0.03} if tight else {}
    metadata = dict.fromkeys(("Creator", "Date", "Format", "Type"))
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", message="Glyph")  # The browser renders the text with its own fonts.
        figure.savefig(file, format="svg", transparent=True, metadata=metadata, **box)
    svg = _ROOT.sub(r"<svg \1>", file.getvalue(), count=1)
    return Markup(_TAG.sub(lambda tag: _trim(tag[0]), svg))


def _trim(tag: str) -> str:
    for pattern, replacement in _TRIM:
        tag = pattern.sub(replacement, tag)
    for colour, variable in _VARIABLES.items():
        tag = tag.replace(colour, f"var({variable})")
    return tag
