"""Tests of the complete HTML report: its content, its escaping and its reproducibility."""

from __future__ import annotations

import json
import re
import subprocess
import sys
from pathlib import Path

import pytest
from tests.results.report.pages import Page
from tests.results.report.run_directories import make_estimate, make_responses, write_run

from fairlead.errors import RunError
from fairlead.results.report import build_report


def build_page(*runs: Path, before: str | None = None) -> Page:
    return Page(build_report(runs, runs[0].parent / "page.html", before=before))


def find_best_models(*runs: Path) -> dict[str, list[str]]:
    """Return the models that are marked as the best for each metric of the comparison table."""
    html = build_report(runs, runs[0].parent / "page.html").read_text("utf-8")
    best: dict[str, list[str]] = {}
    for row in html.partition('<table class="comparison">')[2].partition("</table>")[0].split("<tr>")[2:]:
        name, *cells = row.split("<td")
        texts = [" ".join(re.sub(r"<[^>]*>", " ", cell).split()[1:]) for cell in cells if "the best of this" in cell]
        if texts:
            key = re.sub(r"<[^>]*>", " ", name).split()[0]
            best[key] = [re.split(r" [\d\u2212]+\.", text)[0] for text in texts]
    return best


@pytest.fixture(scope="module")
def page(pipeline: Path) -> Page:
    return build_page(pipeline)


def test_the_headline_summarises_the_best_run(page: Page):
    assert "Compared with sft, ppo raised the gold score from 0.520 to 0.710. It is the best of 3 runs." in page.text
    assert (
        "0.710 [0.680, 0.740] the gold score of ppo" in page.text
        and "3.14 [2.51, 3.77] KL of ppo, in nats" in page.text
    )
    assert (
        "ppo raft dpo sft This shows the gold score of each run" in page.text
    )  # the names at the chart's axis, from the top


def test_an_insignificant_change_is_reported_as_noise(tmp_path: Path):
    scores = {"sft": {"p": [0.5], "q": [0.5]}, "dpo": {"p": [0.9], "q": [0.3]}}  # +0.4 and -0.2
    for name, mean in (("sft", 0.5), ("dpo", 0.6)):
        write_run(
            tmp_path / name,
            evaluation_metrics={"run": name, "reference": "sft", "metrics": {"gold": make_estimate(mean, 0.2)}},
            evaluation_responses=make_responses(scores[name]),
        )
    page = build_page(tmp_path / "sft", tmp_path / "dpo")
    assert "sft, dpo raised the gold score from 0.500 to 0.600. This change is within the noise" in page.text


def test_lower_perplexity_is_better_and_the_best_run_is_listed_first(tmp_path: Path):
    for name, mean in (("base", 40.0), ("a", 20.0), ("b", 30.0)):
        write_run(
            tmp_path / name,
            evaluation_metrics={"reference": "base", "metrics": {"perplexity": make_estimate(mean, 1.0)}},
            evaluation_responses=make_responses({"p": [0.0]}),
        )
    page = build_page(*(tmp_path / name for name in ("base", "b", "a")))
    assert "Compared with base, a lowered the perplexity from 40.0 to 20.0. It is the best of 2 runs." in page.text
    assert "a b base This shows the perplexity of each run" in page.text  # the names at the chart's axis, from the top
    changes = page.text.partition("Each run is compared with base")[2]
    assert changes.index("a gold") < changes.index("b gold")


def test_the_headline_has_the_verdict_on_every_run_but_not_on_its_stages(tmp_path: Path):
    results = {"one": "worse", "two/sft": "damaged", "two": "improved"}
    runs = [write_run(tmp_path / name, summary={"verdict": {"result": result}}) for name, result in results.items()]
    assert "one: worse. two: improved." in build_page(*runs).text


def test_a_run_without_an_evaluation_has_a_headline(tmp_path: Path):
    rows = [{"step": 1, "eval/loss": 2.5}, {"step": 9, "loss": 1.0}, {"step": 10, "eval/loss": 1.25}]
    page = build_page(write_run(tmp_path / "dpo", metrics=rows))
    assert "The held-out loss of dpo was 1.25 at step 10. The run has not been evaluated yet." in page.text


def test_the_best_run_is_only_marked_for_metrics_with_a_preferred_direction(tmp_path: Path):
    for name, mean in (("a", 1.0), ("b", 2.0)):
        metrics = {metric: make_estimate(mean, 0.1) for metric in ("gold", "perplexity", "length", "kl")}
        write_run(tmp_path / name, evaluation_metrics={"run": name, "metrics": metrics})
    assert find_best_models(tmp_path / "a", tmp_path / "b") == {"gold": ["b"], "perplexity": ["a"]}


def test_best_of_n_is_listed_in_the_comparison_under_the_name_of_its_run(tmp_path: Path):
    for name, mean in (("sft", 0.5), ("dpo", 0.6)):
        write_run(tmp_path / name, evaluation_metrics={"run": name, "metrics": {"gold": make_estimate(mean, 0.01)}})
    best = {"metrics": {"gold": make_estimate(0.7, 0.01), "kl": {"mean": 0.636, "low": None, "high": None, "n": 64}}}
    (tmp_path / "sft" / "evaluation" / "best_of_4.json").write_text(json.dumps(best))
    assert find_best_models(tmp_path / "sft", tmp_path / "dpo") == {"gold": ["sft best of 4"]}


def test_a_run_with_a_doubtful_gain_is_not_highlighted(tmp_path: Path):
    """The run has the highest reward, but its gold score fell. The page explains this in one line."""
    figures = {"sft": (0.60, -0.7, 0.0), "dpo": (0.77, -0.2, 0.6), "no_kl": (0.48, 1.1, 7.8)}
    for name, (gold, score, kl) in figures.items():
        metrics = {"gold": make_estimate(gold, 0.04), "score": make_estimate(score, 0.1), "kl": make_estimate(kl, 0.1)}
        write_run(
            tmp_path / name,
            evaluation_metrics={"run": name, "reference": "sft", "metrics": metrics},
            evaluation_responses=make_responses({"p": [gold]}),
        )
    runs = [tmp_path / name for name in figures]
    assert find_best_models(*runs) == {"gold": ["dpo"], "score": ["dpo"]}
    text = build_page(*runs).text
    assert "Compared with sft, dpo raised the gold score from 0.600 to 0.770" in text
    assert "no_kl : the gold score fell from 0.6 to 0.48 while the reward rose. A run is not highlighted" in text
    assert find_best_models(runs[0], runs[2]) == {}  # The reference alone is not marked as the best.


def test_the_headline_names_a_trade_off_between_two_rewards_in_full_sentences(tmp_path: Path):
    for name, scores in (("sft", {"short": 0.25, "right": 0.9}), ("grpo", {"short": 0.875, "right": 0.7})):
        metrics = {reward: make_estimate(mean, 0.05) for reward, mean in scores.items()}
        write_run(
            tmp_path / name,
            evaluation_metrics={"reference": "sft", "metrics": metrics},
            evaluation_responses=[{"prompt": "p", "response": "r", "scores": scores}],
        )
    assert (
        "Compared with sft, grpo raised the \u201cshort\u201d reward from 0.250 to 0.875. The model may not be better "
        "overall, because the \u201cright\u201d reward fell from 0.9 to 0.7 while the \u201cshort\u201d reward rose."
    ) in build_page(tmp_path / "sft", tmp_path / "grpo").text


def test_one_run_and_paths_as_strings_are_accepted(tmp_path: Path):
    run = write_run(tmp_path / "dpo")
    expected = build_report([run], tmp_path / "a.html").read_bytes()
    assert build_report(str(run), str(tmp_path / "b.html")).read_bytes() == expected


def test_text_from_models_and_users_is_escaped(tmp_path: Path):
    evil = "<script>alert(1)</script>"
    for name in ("a", "b"):
        write_run(
            tmp_path / name,
            recipe={"algorithm": "dpo", "data": {"path": evil}},
            manifest={"algorithm": evil, "notes": [evil], "versions": {evil: evil}},
            metrics=[{"step": 1, evil: 1.0}, {"step": 2, evil: 2.0, "eval/x": evil}],
            samples=[{"step": 1, "prompt": evil, "response": evil, "finished": True}],
            alarms=[{"step": 1, "alarm": evil, "message": evil}],
            summary={"status": evil, "metrics": {evil: {"mean": 1.0}}},
            evaluation_metrics={
                "reference": evil,
                "metrics": {evil: make_estimate(1.0, 0.1), "gold": make_estimate(1.0, 0.1)},
            },
            evaluation_responses=make_responses({evil: [1.0]}, text=evil),
        )
    page = build_page(tmp_path / "a", tmp_path / "b")
    assert "script" not in page.tags
    assert page.text.count(evil) > 20


def test_the_page_loads_no_external_resources(page: Page):
    html = page.html
    assert "http" not in html
    assert not {"script", "link", "img", "iframe"} & set(page.tags)
    assert "src" not in dict(page.attributes)
    assert "@import" not in html
    assert set(re.findall(r"url\(([^)]{2})", html)) == {"#p"}  # These are the page's own clip paths.


def test_ids_are_unique_and_links_point_to_them(page: Page):
    ids = [value for name, value in page.attributes if name == "id"]
    assert len(ids) == len(set(ids))
    links = {value[1:] for name, value in page.attributes if name == "href" and value}
    assert links <= set(ids)


@pytest.mark.slow
def test_the_same_runs_give_the_same_bytes_in_every_process(pipeline: Path, tmp_path: Path):
    runs = [pipeline / "dpo", pipeline / "sft"]
    first = build_report(runs, tmp_path / "first.html").read_bytes()
    code = "import sys; from fairlead.results.report import build_report; build_report(sys.argv[2:], sys.argv[1])"
    environment = {"PYTHONPATH": ":".join(sys.path), "PYTHONHASHSEED": "7", "TZ": "Asia/Tokyo"}
    command = [sys.executable, "-c", code, str(tmp_path / "second.html"), *map(str, runs)]
    subprocess.run(command, check=True, env=environment, cwd=tmp_path)
    assert (tmp_path / "second.html").read_bytes() == first


def test_every_metric_of_every_run_is_shown(pipeline: Path, page: Page):
    names = {
        name
        for file in pipeline.glob("*/metrics.jsonl")
        for line in file.read_text().splitlines()
        for name in json.loads(line)
    } - {"step", "seconds", "tokens"}
    assert len(names) > 15
    assert [name for name in sorted(names) if name not in page.text] == []


def test_a_metric_seen_once_or_never_finite_is_listed(tmp_path: Path):
    rows = [{"step": 1, "once": 4.5, "never": None}, {"step": 2, "never": float("nan")}]
    page = build_page(write_run(tmp_path / "a", metrics=rows))
    assert "once 4.5 at step 1" in page.text
    assert "never NaN at step 2" in page.text


def test_the_page_counts_prompts_that_got_better_and_worse(tmp_path: Path):
    # The changes are +0.4 for p, -0.2 for q and 0 for r. A share of 0.367 can rise by at most 0.633.
    write_run(tmp_path / "sft", evaluation_responses=make_responses({"p": [0.1, 0.3], "q": [0.6, 0.2], "r": [0.5]}))
    write_run(tmp_path / "ppo", evaluation_responses=make_responses({"p": [0.4, 0.8], "q": [0.2], "r": [0.5]}))
    page = build_page(tmp_path / "sft", tmp_path / "ppo")
    assert "gold +0.067 [\u22120.367, 0.633] over 3 prompts: 1 better, 1 worse, 1 equal" in page.text
    assert [page.html.count(f"fill: var(--{side})") for side in ("good", "bad")] == [1, 1]  # the bars
    assert "+0.400 gold 0.2 \u2192 0.6 2 responses each" in page.text
    assert "\u22120.200 gold 0.4 \u2192 0.2 2 and 1 responses" in page.text


def test_the_largest_gains_largest_losses_and_median_prompts_are_shown(tmp_path: Path):
    write_run(tmp_path / "sft", evaluation_responses=make_responses({f"q{i}!": [0.0] for i in range(101)}))
    write_run(tmp_path / "ppo", evaluation_responses=make_responses({f"q{i}!": [i - 50.0] for i in range(101)}))
    page = build_page(tmp_path / "sft", tmp_path / "ppo")
    shown = [int(i) for i in re.findall(r"q(\d+)!", page.text)]
    assert shown[:12] == [100, 99, 98, 97, 52, 51, 50, 49, 3, 2, 1, 0]
    assert sorted(shown) == list(range(101))  # The others follow in a closed section.


def test_before_names_the_run_to_compare_with(tmp_path: Path):
    runs = [
        write_run(tmp_path / n, evaluation_responses=make_responses({"p": [s]})) for n, s in (("a", 1.0), ("b", 3.0))
    ]
    assert "Each run is compared with b on" in build_page(*runs, before="b").text
    assert "a gold \u22122.00 over 1 prompt:" in build_page(*runs, before="b").text
    with pytest.raises(RunError, match="cannot compare with 'rloo': no run has that name") as error:
        build_page(*runs, before="rloo")
    assert error.value.hint == "choose one of: a, b"


def test_runs_are_compared_with_the_most_common_reference(tmp_path: Path):
    references = {"dpo": "base", "sft": "runs/sft", "ppo": "sft", "base": None}
    for name, reference in references.items():
        rows = make_responses({"p": [1.0]})
        write_run(tmp_path / name, evaluation_metrics={"reference": reference}, evaluation_responses=rows)
    assert "Each run is compared with sft on" in build_page(*(tmp_path / name for name in references)).text


def test_over_optimisation_is_detected_from_the_curve(tmp_path: Path):
    # Gold peaks at step 40 with 0.7; from there the proxy goes 1.2 -> 3.0 and gold 0.7 -> 0.5.
    gold, proxy = [0.5, 0.7, 0.6, 0.5], [0.3, 1.2, 2.0, 3.0]
    rows = [
        {"step": 40 * i, "eval/score": p, "eval/gold": g, "eval/kl": 1.5 * i}
        for i, (p, g) in enumerate(zip(proxy, gold, strict=True))
    ]
    page = build_page(write_run(tmp_path / "ppo", metrics=rows))
    sentence = (
        "over-optimised after step 40. From step 40 to step 120, the reward went from 1.2 to 3, while the second "
        "reward, gold, went from 0.7 to 0.5."
    )
    assert page.text.count(sentence) == 2  # Once in the remarks and once next to the figure.


def test_gold_that_fell_with_its_proxy_is_mentioned_only_once(tmp_path: Path):
    rows = [{"step": i, "eval/score": v, "eval/gold": v} for i, v in enumerate((0.0, 3.0, 1.0))]
    page = build_page(write_run(tmp_path / "ppo", metrics=rows))
    assert page.text.count("the proxy fell by 2 while gold fell by 2 after its peak of 3 at step 1.") == 1


def test_gold_that_never_fell_is_not_over_optimisation(tmp_path: Path):
    rows = [{"step": i, "eval/score": 2.0 * i, "eval/gold": 0.1 * i} for i in range(4)]
    page = build_page(write_run(tmp_path / "ppo", metrics=rows))
    assert "gold was highest at the last step, after the proxy had changed by +6, so there is no sign of" in page.text


def test_missing_files_are_listed(tmp_path: Path):
    page = build_page(write_run(tmp_path / "fresh"))
    for text in (
        "Nothing has been logged or evaluated yet.",
        "Not evaluated yet: fresh.",
        "There are no responses to show",
        "metrics.jsonl is missing or empty",
        "Files that this run does not have: ",
    ):
        assert text in page.text
    missing = page.text.partition("Files that this run does not have: ")[2].partition(". Data")[0]
    assert set(missing.split(", ")) == {
        "summary.json",
        "metrics.jsonl",
        "samples.jsonl",
        "alarms.jsonl",
        "evaluation/metrics.json",
        "evaluation/responses.jsonl",
    }


def test_failures_and_alarms_appear_at_the_top(tmp_path: Path):
    alarms = [{"step": step, "alarm": "kl_negative", "message": "KL fell below zero"} for step in (10, 30)]
    page = build_page(write_run(tmp_path / "ppo", alarms=alarms, summary={"status": "failed", "steps": 31}))
    head = page.text.partition("Comparison")[0]
    assert "ppo failed. ppo raised 2 alarms." in head
    assert "ppo kl_negative 2 10 to 30 KL fell below zero" in page.text


def test_settings_counts_parameters_and_inputs_are_listed(pipeline: Path):
    page = build_page(pipeline / "dpo")
    for text in (
        "optim.learning_rate 0.0003",
        "optim.betas [0.9, 0.95]",
        "model.scratch null",
        "train 12,480 12,377 41 prompt longer than max_prompt_length: 62; equal pair: 41",
        "trainable 4,213,760 (100 %)",
        "heads.value 257",
        "torch 2.13.0",
        "processor x86-64, 2 cores",
        f"data.path.sha256 {'9f2c' * 16}",
    ):
        assert text in page.text


def test_samples_of_the_first_and_last_step_are_shown_side_by_side(tmp_path: Path):
    rows = [{"step": s, "prompt": "p", "response": f"at {s}", "finished": s > 0, "score": s / 4} for s in (0, 5, 10)]
    page = build_page(write_run(tmp_path / "ppo", samples=rows))
    assert "step 0 and step 10" in page.text
    assert "p at 0 truncated at the length limit score 0 at 10 score 2.5" in page.text
    assert "at 5" not in page.text


def test_watched_prompts_are_shown_side_by_side_with_their_mean_scores(tmp_path: Path):
    rows = [
        {"step": step, "prompt": "The film was", "score": score, "scores": [score], "response": f"at {step}"}
        for step, score in ((0, 0.84), (40, 0.22), (80, 0.95))
    ]
    page = build_page(write_run(tmp_path / "ppo", eval_prompts=rows))
    assert "Watched prompts with their mean scores: step 0 and step 80" in page.text
    assert "The film was at 0 score 0.84 at 80 score 0.95" in page.text


def test_different_evaluation_settings_are_reported(tmp_path: Path):
    for name, draws in (("a", 1), ("b", 2)):
        metrics = {"gold": make_estimate(0.5, 0.1)}
        write_run(tmp_path / name, evaluation_metrics={"prompts": 8, "draws": draws, "metrics": metrics})
    page = build_page(tmp_path / "a", tmp_path / "b")
    assert "The runs were evaluated in different ways; compare with care." in page.text
    assert "a: 8 prompts, 1 response per prompt b: 8 prompts, 2 responses per prompt" in page.text


def test_malformed_values_do_not_break_the_page(tmp_path: Path):
    rows = [
        {"step": s, "loss": 1e38 if s == 7 else float("nan") if s % 50 == 0 else 0.1, "big": 10**400, "flag": True}
        for s in range(3000)
    ]
    manifest = {"data": [1], "notes": "x", "parameters": 3, "versions": None, "inputs": [], "created": None}
    evaluation = {"metrics": {"gold": {"mean": 1e38, "low": None, "high": 1e99}, "x": {}, "y": 3}}
    response_rows = [{"prompt": [{"role": "user", "content": "hi"}], "response": None, "scores": None}]
    for name in ("\u6f22 $x$", "<b>"):
        write_run(
            tmp_path / name,
            manifest=manifest,
            metrics=rows,
            alarms=[{}],
            samples=[{"step": 1, "response": "\ud800"}],
            evaluation_metrics=evaluation,
            evaluation_responses=response_rows,
            summary={"status": None, "metrics": [1]},
        )
    page = build_page(tmp_path / "<b>", tmp_path / "\u6f22 $x$")
    assert "60 not finite" in page.text
    assert "user: hi" in page.text


def test_a_folder_gets_report_html_and_no_other_file(tmp_path: Path):
    run = write_run(tmp_path / "dpo")
    before = set(run.iterdir())
    assert build_report([run], run) == run / "report.html"
    assert set(run.iterdir()) - before == {run / "report.html"}
