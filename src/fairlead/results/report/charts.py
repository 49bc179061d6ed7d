"""Draws charts as inline SVG with matplotlib.

The output is deterministic. Colours are CSS variables, so the same chart works in light mode, dark mode and print.
"""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np
from markupsafe import Markup
from matplotlib.axes import Axes
from matplotlib.figure import Figure
from matplotlib.ticker import FuncFormatter, LogLocator, NullLocator
from numpy.typing import NDArray

from fairlead.results.diagnostics.numbers import compact, signed, widen_flat_range
from fairlead.results.diagnostics.runs import finite
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.report.chart_style import (
    BAD,
    GOOD,
    INK,
    MUTED,
    PALETTE,
    create_axes,
    render_svg,
    set_linear_ticks,
    set_y_scale,
    shorten_label,
    use_style,
)
from fairlead.results.report.thinning import downsample

Floats = NDArray[np.float64]

_SIDES = ("chosen", "rejected")
_MIN_SMOOTHED_POINTS = 60  # From this length on, a curve has a running mean and no markers.
_MAX_DISCRETE_CHANGES = 9
_NUM_CHANGE_BINS = 14
_MAX_LABELLED_POINTS = 12
_DASHED = (0, (3, 2))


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
        return [value for value in self.values if value is not None]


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
    for name in names:
        if name in margins.values():
            continue

        logged = [row for row in rows if name in row]
        steps = [row["step"] for row in logged]
        values = [finite(row[name]) for row in logged]
        if len(set(values) - {None}) < 2:
            constant.append((name, logged[-1][name], steps[-1]))
            continue

        title = name.removeprefix("eval/")
        stem, _, suffix = title.rpartition("/")
        if suffix in _SIDES and all(f"{stem}/{side}" in bases for side in _SIDES):
            title = f"{stem}/{', '.join(_SIDES)}"

        half_widths: list[float | None] = []
        if name in margins:
            half_widths = [finite(row.get(margins[name])) for row in logged]
        held_out = name.startswith("eval/")
        series = Series(name, held_out, [float(step) for step in steps], values, half_widths)
        panels.setdefault(title, []).append(series)
    return panels, constant


def plot_curves(series: Sequence[Series], *, key: str, max_points: int = 400) -> Markup:
    """Plot metrics over steps. Held-out curves are dashed, and long training curves get a running mean."""
    with use_style(key):
        figure, axes = create_axes(3.0, 1.7)
        # Margins in points are the same for every panel, so that a row of them lines up.
        figure.subplots_adjust(left=0.145, right=0.985, bottom=0.13, top=0.96)
        for index, curve in enumerate(series):
            _draw_curve(axes, curve, PALETTE[index % len(PALETTE)], max_points)

        plotted = [value for curve in series for value in curve.finite]
        set_y_scale(axes, plotted)
        if series and series[0].name != "learning_rate":
            limits = widen_flat_range(plotted)
            if limits:
                axes.set_ylim(*limits)
        set_linear_ticks(axes.xaxis, 4, integer=True)
        return render_svg(figure, tight=False)


def _draw_curve(axes: Axes, curve: Series, colour: str, max_points: int) -> None:
    steps = np.array(curve.steps)
    values = _fill_gaps_with_nan(curve.values)
    if curve.margins:
        half_widths = _fill_gaps_with_nan(curve.margins)
        axes.fill_between(steps, values - half_widths, values + half_widths, color=colour, alpha=0.15, linewidth=0)

    is_long = len(steps) >= _MIN_SMOOTHED_POINTS
    is_smoothed = is_long and not curve.held_out
    axes.plot(
        *downsample(steps, values, max_points),
        color=colour,
        linestyle="--" if curve.held_out else "-",
        linewidth=0.6 if is_smoothed else 1.2,
        alpha=0.35 if is_smoothed else 1.0,
        marker="" if is_long else "o",
        markersize=2.8,
    )

    if is_smoothed:
        window = max(3, len(values) // 20)
        axes.plot(*downsample(steps, running_mean(values, window), max_points), color=colour)


def _fill_gaps_with_nan(values: Sequence[float | None]) -> Floats:
    return np.array([math.nan if value is None else value for value in values])


def plot_intervals(rows: Sequence[tuple[str, Estimate]], *, label: str, key: str) -> Markup:
    """Plot one estimate per run with its interval, with the first run at the top."""
    with use_style(key):
        figure, axes = create_axes(4.2, 0.6 + 0.24 * max(len(rows), 4))
        for y, (_, estimate) in enumerate(rows):
            if estimate.low is not None and estimate.high is not None:
                axes.plot([estimate.low, estimate.high], [y, y], color=PALETTE[0], linewidth=2.6, alpha=0.35)
            axes.plot([estimate.mean], [y], color=PALETTE[0], marker="o")

        axes.set_yticks(range(len(rows)), [shorten_label(name) for name, _ in rows])
        axes.tick_params(axis="y", labelcolor=INK)
        axes.set_ylim(len(rows) - 0.5, -0.5)
        axes.grid(visible=True, axis="x")
        axes.grid(visible=False, axis="y")
        axes.set_xlabel(label)
        set_linear_ticks(axes.xaxis, 5)
        return render_svg(figure)


def plot_frontier(points: Sequence[tuple[str, float, Estimate]], *, label: str, key: str) -> Markup:
    """Plot each run's result against its KL. Each point is (name, KL in nats, estimate)."""
    with use_style(key):
        figure, axes = create_axes(4.2, 0.6 + 0.24 * min(max(len(points), 5), 12))
        kl_range = np.ptp([kl for _, kl, _ in points])
        mean_range = np.ptp([estimate.mean for _, _, estimate in points])

        for index, (name, kl, estimate) in enumerate(points):
            if estimate.low is not None and estimate.high is not None:
                axes.plot([kl, kl], [estimate.low, estimate.high], color=PALETTE[0], linewidth=2.6, alpha=0.35)
            axes.plot([kl], [estimate.mean], color=PALETTE[0], marker="o")

            if len(points) <= _MAX_LABELLED_POINTS:
                # Near an earlier point, the label goes on the left so that the two labels do not overlap.
                is_crowded = any(
                    abs(kl - other_kl) <= 0.15 * kl_range and abs(estimate.mean - other.mean) <= 0.1 * mean_range
                    for _, other_kl, other in points[:index]
                )
                offset, alignment = (-5, "right") if is_crowded else (5, "left")
                axes.annotate(
                    shorten_label(name), (kl, estimate.mean), (offset, 2), textcoords="offset points", ha=alignment
                )

        axes.margins(x=0.14, y=0.1)
        axes.set_xlabel("KL to the reference, nats")
        axes.set_ylabel(label)
        set_linear_ticks(axes.xaxis, 5)
        set_y_scale(axes, [estimate.mean for _, _, estimate in points])
        return render_svg(figure)


def plot_changes(changes: Sequence[float], *, key: str, label: str = "change") -> Markup:
    """Plot a histogram of the change per prompt, with gains in green and losses in red.

    A reward with few distinct values, such as pass or fail, gets one bar per value.
    """
    with use_style(key):
        figure, axes = create_axes(4.8, 1.7)
        counts = Counter(round(change, 9) for change in changes)
        if len(counts) <= _MAX_DISCRETE_CHANGES:
            values = sorted({0.0, *counts})
            width = 0.6
            tie_width = 0.6
            positions = list(range(len(values)))
            axes.set_xticks(positions, [signed(value) for value in values])
            axes.set_xlim(-0.8, len(values) - 0.2)
        else:
            bin_width = (max(0, *changes) - min(0, *changes)) / _NUM_CHANGE_BINS
            counts = Counter(_find_bin_centre(change, bin_width) for change in changes)
            positions = values = sorted(counts)
            width = 0.8 * bin_width
            tie_width = 0.2 * bin_width
            set_linear_ticks(axes.xaxis, 6)

        for position, value in zip(positions, values, strict=True):
            if value > 0:
                colour = GOOD
            elif value < 0:
                colour = BAD
            else:
                colour = MUTED
            bar = axes.bar(position, counts[value], width=width if value else tie_width, color=colour, linewidth=0)
            axes.bar_label(bar, padding=1)

        axes.margins(y=0.15)
        axes.set_xlabel(label)
        axes.set_ylabel("prompts")
        set_linear_ticks(axes.yaxis, 4, integer=True)
        return render_svg(figure)


def _find_bin_centre(change: float, bin_width: float) -> float:
    """Return the centre of a change's bin. Zero is a bin edge, and ties stay on it to get a bar of their own."""
    bin_number = math.ceil(abs(change) / bin_width)
    return float(np.sign(change)) * (bin_number - 0.5) * bin_width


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
    with use_style(key):
        figure, axes = create_axes(4.2, 2.4)
        if line:
            axes.plot(x, line, color=MUTED, linewidth=0.8, drawstyle="steps-post")
        axes.plot(x, values, color=PALETTE[0], linestyle="", marker="o", alpha=0.75)
        axes.plot([x[best]], [values[best]], color=GOOD, marker="o", markersize=7)

        set_y_scale(axes, values)
        set_linear_ticks(axes.xaxis, 5)
        if ticks:
            axes.set_xticks(range(len(ticks)), [shorten_label(tick) for tick in ticks])
            axes.set_xlim(-0.5, len(ticks) - 0.5)
        elif is_log:
            axes.set_xscale("log")
            ticks_per_decade = (1,) if max(x) > 100 * min(x) else (1, 2, 5)
            axes.xaxis.set_major_locator(LogLocator(subs=ticks_per_decade, numticks=5))
            axes.xaxis.set_minor_locator(NullLocator())
            axes.xaxis.set_major_formatter(FuncFormatter(compact))
        axes.set_xlabel(label)
        return render_svg(figure)


def plot_reliability(points: Sequence[tuple[float, Estimate]], *, label: str, key: str) -> Markup:
    """Draw a reliability diagram from (confidence, accuracy) per bin. Larger dots mean more pairs."""
    with use_style(key):
        figure, axes = create_axes(4.2, 3.0)
        confidences = [confidence for confidence, _ in points]
        accuracies = [estimate.mean for _, estimate in points]

        # A perfectly calibrated model lies on the diagonal.
        axes.plot([0.5, 1.0], [0.5, 1.0], color=MUTED, linewidth=0.8, linestyle=_DASHED)
        for x, estimate in points:
            if estimate.low is not None and estimate.high is not None:
                axes.plot([x, x], [estimate.low, estimate.high], color=PALETTE[0], linewidth=2.6, alpha=0.35)
        axes.plot(confidences, accuracies, color=PALETTE[0], linewidth=0.8)

        max_pairs = max((estimate.n or 1 for _, estimate in points), default=1)
        for x, estimate in points:
            marker_size = 2.5 + 5 * math.sqrt((estimate.n or 1) / max_pairs)
            axes.plot([x], [estimate.mean], color=PALETTE[0], marker="o", markersize=marker_size)

        lower_bounds = [estimate.low for _, estimate in points if estimate.low is not None]
        axes.set_xlim(0.49, 1.01)
        axes.set_ylim(min([0.48, *accuracies, *lower_bounds]), 1.02)
        axes.set_xlabel(label)
        axes.set_ylabel("accuracy")
        set_linear_ticks(axes.xaxis, 5)
        set_linear_ticks(axes.yaxis, 5)
        return render_svg(figure)


def histogram(edges: Sequence[float], sides: Sequence[tuple[str, Sequence[float]]], *, label: str, key: str) -> Markup:
    """Draw several histograms over the same bins."""
    with use_style(key):
        figure, axes = create_axes(4.2, 3.0)
        for (_, counts), colour in zip(sides, PALETTE, strict=False):
            axes.stairs(counts, edges, color=colour, fill=True, alpha=0.25, linewidth=0)
            axes.stairs(counts, edges, color=colour, linewidth=1.2)
        axes.set_xlabel(label)
        axes.set_ylabel("responses")
        set_linear_ticks(axes.xaxis, 6)
        set_linear_ticks(axes.yaxis, 5, integer=True)
        return render_svg(figure)


def plot_overoptimisation(
    x: Sequence[float],
    curves: Sequence[tuple[str, Sequence[float]]],
    *,
    label: str,
    peak: int,
    key: str,
) -> Markup:
    """Plot the proxy above the gold score on a shared x axis, with a dashed line at index ``peak``."""
    with use_style(key):
        figure = Figure(figsize=(4.6, 3.0))
        panels = figure.subplots(len(curves), 1, sharex=True)
        colours = (PALETTE[1], PALETTE[0])
        for axes, (name, values), colour in zip(panels, curves, colours, strict=True):
            axes.axvline(x[peak], color=MUTED, linewidth=0.7, linestyle=_DASHED)
            axes.plot(x, values, color=colour, marker="o", ms=2.8)
            axes.set_ylabel(name)
            set_y_scale(axes, values)

        panels[-1].set_xlabel(label)
        set_linear_ticks(panels[-1].xaxis, 5)
        figure.align_ylabels(panels)
        return render_svg(figure)


def running_mean(values: Floats, width: int) -> Floats:
    """Return the centred mean of the finite values in each window of ``width``, or NaN if there are none."""
    is_finite = np.isfinite(values)
    kernel = np.ones(min(width, len(values)))
    total = np.convolve(np.where(is_finite, values, 0.0), kernel, "same")
    count = np.convolve(is_finite.astype(float), kernel, "same")
    return np.divide(total, count, out=np.full(len(values), math.nan), where=count > 0.5)
