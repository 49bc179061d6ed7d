"""Tests of the reward model section of the report, including missing and malformed values."""

from __future__ import annotations

import re
from pathlib import Path
from typing import Any

import pytest
from tests.results.report.run_directories import make_estimate, make_responses, write_run

from fairlead.results.diagnostics.runs import read_run
from fairlead.results.diagnostics.statistics import Estimate
from fairlead.results.report import build_report
from fairlead.results.report.charts import histogram, plot_reliability
from fairlead.results.report.reward import reward_view

METRICS = {
    "accuracy": make_estimate(0.7, 0.05, 400),
    "length_accuracy": make_estimate(0.55, 0.05, 400),
    "reward/accuracy_longer_chosen": make_estimate(0.83, 0.04, 220),
    "reward/accuracy_longer_rejected": make_estimate(0.52, 0.06, 170),
    "reward/ece": make_estimate(0.09, 0.02, 400),
    "reward/length_correlation": make_estimate(0.46, 0.04, 800),
}
QUALITY: dict[str, Any] = {
    "run": "reward",
    "pairs": 400,
    "by_source": [
        {"source": "kitchen", "accuracy": make_estimate(0.61, 0.04, 250)},
        {"source": "<b>shop</b>", "accuracy": make_estimate(0.85, 0.04, 150)},
    ],
    "by_margin": [{"from": 0.5, "to": 1.25, "accuracy": make_estimate(0.601, 0.05, 200)}],
    "by_length_difference": [
        {"from": -184.0, "to": -64.0, "accuracy": make_estimate(0.407, 0.05, 85)},
        {"from": 0.0, "to": 0.0, "accuracy": {"mean": 1.0, "low": None, "high": None, "n": 10}},
    ],
    "calibration": {
        "bins": 10,
        "ece_if_calibrated": 0.0391,
        "curve": [
            {"from": 0.5, "to": 0.55, "confidence": 0.53, "accuracy": make_estimate(0.5, 0.05, 300)},
            {"from": 0.9, "to": 0.95, "confidence": 0.92, "accuracy": make_estimate(0.8, 0.05, 100)},
        ],
    },
    "scores": {"edges": [-1.0, 0.0, 1.0], "chosen": [150, 250], "rejected": [220, 180]},
}


def write_reward_run(folder: Path, quality: Any = QUALITY) -> Path:
    evaluation = {"run": folder.name, "pairs": 400, "metrics": METRICS}
    return write_run(folder, evaluation_metrics=evaluation, evaluation_reward_quality=quality)


def read_page_text(page: Path) -> str:
    return " ".join(re.sub(r"<[^>]*>", " ", page.read_text("utf-8").partition("</style>")[2]).split())


def test_the_reward_section_contains_its_summary_tables_and_charts(tmp_path: Path):
    page = build_report([write_reward_run(tmp_path / "reward")], tmp_path / "page.html")
    section = page.read_text("utf-8").partition('<h2 id="rewards">')[2].partition('<h2 id="curves">')[0]
    assert section.count("<svg") == 2
    for text in (
        "Expected calibration error 0.0900 [0.0700, 0.1100] over 10 bins, while a perfectly calibrated "
        "model would get 0.039 by chance; accuracy 0.830 [0.790, 0.870] when the chosen response is longer and 0.520 "
        "[0.460, 0.580] when the rejected response is longer.",
        "kitchen 0.610 [0.570, 0.650] 250",
        "&lt;b&gt;shop&lt;/b&gt; 0.850 [0.810, 0.890] 150",
        "0.5 to 1.25 0.601 [0.551, 0.651] 200",
        "\u2212184 to \u221264 0.407 [0.357, 0.457] 85",
        "0 1.000 10",
        "reward/length_correlation 0.46 [0.420, 0.500] 800",
    ):
        assert text in read_page_text(page), text


def test_reward_model_and_policy_metrics_are_in_separate_tables(tmp_path: Path):
    policy = {"run": "sft", "prompts": 8, "draws": 2, "metrics": {"score": make_estimate(0.5, 0.1)}}
    runs = [write_reward_run(tmp_path / "reward"), write_run(tmp_path / "sft", evaluation_metrics=policy)]
    page = build_report(runs, tmp_path / "page.html")
    tables = page.read_text("utf-8").split('<table class="comparison">')[1:]
    names = [re.findall(r'<th scope="row">(\w+)', table.partition("</table>")[0]) for table in tables]
    assert names == [["score"], ["accuracy", "length_accuracy"]]
    assert "evaluated in different ways" not in read_page_text(page)


def test_a_page_without_a_reward_model_has_no_reward_section(tmp_path: Path):
    run = write_run(tmp_path / "sft", evaluation_responses=make_responses({"p": [1.0]}))
    assert "rewards" not in build_report([run], tmp_path / "page.html").read_text("utf-8")
    assert "evaluation/reward_quality.json" not in read_run(run).missing


def test_malformed_values_are_omitted_and_a_truncated_file_is_reported(tmp_path: Path):
    malformed = {
        "by_source": [{"accuracy": 3}, {"source": None, "accuracy": make_estimate(0.5, 0.1)}, 7],
        "by_margin": "many",
        "by_length_difference": [{"from": None, "to": "x", "accuracy": {"mean": 0.25}}],
        "calibration": {"curve": [{"confidence": None, "accuracy": make_estimate(0.5, 0.1)}], "bins": None},
        "scores": {"edges": [0.0, 1.0], "chosen": [1, 2], "rejected": [None]},
    }
    view = reward_view(read_run(write_reward_run(tmp_path / "odd", malformed)))
    assert view is not None
    assert (view["reliability"], view["histogram"]) == (None, None)
    assert [(table["title"], [name for name, _ in table["rows"]]) for table in view["tables"]] == [
        ("Source", ["not named"]),
        ("Length of chosen minus rejected, in characters", ["\u2013"]),
    ]
    build_report([tmp_path / "odd"], tmp_path / "page.html")
    truncated = write_reward_run(tmp_path / "torn")
    (truncated / "evaluation" / "reward_quality.json").write_text('{"run": "re')
    assert read_run(truncated).damage == ("evaluation/reward_quality.json is not readable",)
    assert reward_view(read_run(truncated)) is None


def test_reliability_points_are_placed_by_accuracy_and_sized_by_count():
    points = [(0.55, Estimate(0.5, 0.4, 0.6, 100)), (0.75, Estimate(0.7, n=25)), (0.95, Estimate(0.9, 0.8, 1.0, 4))]
    svg = str(plot_reliability(points, label="confidence", key="a"))
    dots = re.findall(r'<use href="#(\w+)" x="([\d.]+)" y="([\d.]+)"[^>]*series-1', svg)
    (x0, y0), (x1, y1), (x2, y2) = ((float(x), float(y)) for _, x, y in dots)
    assert x1 - x0 == pytest.approx(x2 - x1, abs=0.1) and x0 < x1
    assert y0 - y1 == pytest.approx(y1 - y2, abs=0.1) and y0 > y1
    # The radius in points is (2.5 + 5 sqrt(n / largest n)) / 2, for the ratios 1, 1/4 and 1/25.
    radii = [re.search(f'id="{shape}" d="M 0 ([\\d.]+)', svg) for shape, _, _ in dots]
    assert [float(match[1]) for match in radii if match] == [3.75, 2.5, 1.75]
    assert svg == str(plot_reliability(points, label="confidence", key="a"))


def test_the_histogram_series_have_the_colours_of_the_legend():
    svg = str(histogram([0.0, 1.0, 2.0], [("chosen", [1, 3]), ("rejected", [2, 0])], label="score", key="a"))
    assert svg.count("stroke: var(--series-1)") == svg.count("stroke: var(--series-2)") == 1
    assert svg.count("fill: var(--series-1)") == svg.count("fill: var(--series-2)") == 1
