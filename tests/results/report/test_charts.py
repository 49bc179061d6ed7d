"""Tests of the SVG charts in the report."""

from __future__ import annotations

import math
import re

import numpy as np
import pytest

from fairlead.results.report.charts import (
    Series,
    group_metrics,
    plot_changes,
    plot_curves,
    running_mean,
    scatter,
)
from fairlead.results.report.thinning import downsample


def test_downsampling_keeps_both_ends_and_a_spike():
    x = np.arange(5000.0)
    y = np.zeros(5000)
    y[1234] = 7.0
    thin_x, thin_y = downsample(x, y, 400)
    assert len(thin_x) <= 400
    assert (thin_x[0], thin_x[-1]) == (0.0, 4999.0)
    assert thin_y[thin_x == 1234.0] == [7.0]


def test_the_running_mean_ignores_non_finite_values():
    # With a window of three, the means are (1+2)/2, (1+2)/2, (2+6)/2, 6, 6, and then undefined.
    values = np.array([1.0, 2.0, math.nan, 6.0, math.nan, math.nan, math.nan])
    expected = [1.5, 1.5, 4.0, 6.0, 6.0, math.nan, math.nan]
    np.testing.assert_allclose(running_mean(values, 3), expected)


def test_training_and_eval_metrics_share_a_panel_as_do_chosen_and_rejected():
    names = ("loss", "eval/loss", "rewards/chosen", "rewards/rejected", "eval/rewards/chosen", "logps/chosen")
    rows = [{"step": step, **dict.fromkeys(names, float(step)), "price": 0.3} for step in (1, 2)]
    rows[1]["memory"] = 3.0
    panels, rare = group_metrics(rows, leave_out=("step",))
    assert {title: [one.name for one in series] for title, series in panels.items()} == {
        "loss": ["loss", "eval/loss"],
        "rewards/chosen, rejected": ["rewards/chosen", "rewards/rejected", "eval/rewards/chosen"],
        "logps/chosen": ["logps/chosen"],
    }
    assert rare == [("price", 0.3, 2), ("memory", 3.0, 2)]


def test_a_margin_is_drawn_as_a_band_around_its_metric():
    rows = [{"step": step, "eval/score": step, "eval/score_margin": 0.5, "odd_margin": step} for step in (1, 2)]
    panels, _ = group_metrics(rows, leave_out=("step",))
    assert list(panels) == ["score", "odd_margin"] and panels["score"][0].margins == [0.5, 0.5]
    bare = Series("eval/score", True, [1.0, 2.0], [1.0, 1.0])
    assert "fill-opacity: 0.15" in plot_curves(panels["score"], key="a") and "fill-opacity" not in plot_curves(
        [bare], key="a"
    )


def test_a_chart_is_deterministic_and_has_no_external_links():
    series = [Series("loss", False, [1.0, 2.0, 3.0], [3.0, None, 1e30])]
    svg = plot_curves(series, key="a")
    assert svg == plot_curves(series, key="a")
    assert svg.startswith("<svg viewBox=")
    assert "http" not in svg
    assert re.search(r"\d\.\d{3}", svg) is None
    assert "var(--series-1)" in svg
    assert "#0b0001" not in svg


@pytest.mark.parametrize("values", [[1.0, 1.0, 1e9], [-1.0, 1.0, 1e9]])
def test_one_huge_value_does_not_flatten_the_others(values: list[float]):
    # On a linear axis of 100 units, the first two points would both be 1e-7 units above the bottom.
    svg = plot_curves([Series("ratio", False, [1.0, 2.0, 3.0], list(values))], key="a")
    heights = [float(y) for y in re.findall(r"<use[^>]* y=\"([\d.]+)\"[^>]*series-1", svg)]
    assert len(heights) == 3
    assert heights[1] - heights[2] > 20
    assert (heights[0] == heights[1]) == (values[0] == values[1])


def test_downsampling_keeps_a_gap():
    y = np.zeros(4000)
    y[1000:2000] = math.nan
    _, thin_y = downsample(np.arange(4000.0), y, 40)
    assert np.isnan(thin_y).any()


def test_a_scatter_plot_marks_the_best_point_labels_its_ticks_and_supports_a_log_scale():
    x, values = [0.0, 1.0, 1.0], [11.0, 13.0, 12.0]
    kwargs = {"label": "<b>", "key": "a", "ticks": ["adamw", "lion"], "line": [11.0, 13.0, 13.0]}
    svg = scatter(x, values, best=1, **kwargs)
    assert svg == scatter(x, values, best=1, **kwargs) != scatter(x, values, best=2, **kwargs)
    assert "&lt;b&gt;" in svg and "<b>" not in svg and "var(--good)" in svg
    assert {"adamw", "lion"} <= _find_labels(svg).keys()
    positions = _find_labels(scatter([1e-5, 1e-3, 1e-1], values, best=1, label="rate", key="a", is_log=True))
    assert positions["0.001"] == pytest.approx((positions["1e\u22125"] + positions["0.1"]) / 2, abs=0.02)


def test_gains_of_a_pass_or_fail_reward_are_three_labelled_bars():
    svg = plot_changes([1.0] * 53 + [0.0] * 9 + [-1.0] * 2, key="a", label="change in short")
    x = _find_labels(svg)
    assert (x["53"], x["2"]) == (x["+1"], x["\u22121"]) and x["2"] < x["9"] < x["53"]
    assert {"change in short", "prompts"} <= set(re.findall(r">([^<]+)</text>", svg))
    assert [svg.count(f"fill: var(--{side})") for side in ("good", "bad")] == [1, 1]


def test_continuous_gains_are_binned_without_mixing_gains_and_losses():
    svg = plot_changes([0.001 * n for n in range(1, 24)] + [-0.001, 14.0 - 0.001], key="a")
    assert [svg.count(f"fill: var(--{side})") for side in ("good", "bad")] == [2, 1] and "23" in _find_labels(svg)


def test_rounding_noise_is_drawn_as_a_flat_line():
    svg = plot_curves([Series("policy/ratio", False, [1.0, 2.0], [0.9999999, 1.0000002])], key="a")
    first, second = (float(y) for y in re.findall(r"<use[^>]* y=\"([\d.]+)\"[^>]*series-1", svg))
    assert abs(first - second) < 0.1


def _find_labels(svg: str) -> dict[str, float]:
    """Return the text labels of a chart with their horizontal positions."""
    return {text: float(x) for x, text in re.findall(r'<text[^>]* x="([\d.]+)"[^>]*>([^<]*)<', svg)}
