"""The two demos on a pretrained chat model, which show responses to held-out questions before and after training.

`fairlead demo rlhf` teaches a friendly tone from preference pairs. `fairlead demo chat` teaches one-sentence answers
with rules as the reward.
"""

from __future__ import annotations

import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

QUESTIONS = Path(__file__).with_name("questions")
"""The folder with 64 training questions and their answers, and 64 held-out questions. A model wrote all of them."""
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

FINAL_RUN = "grpo"
"""The pipeline's last run."""
NUM_EXAMPLES = 6
"""The number of questions whose responses are printed."""
METRIC_LABELS = {
    "friendly": "fraction with a friendly opening",
    "rude": "fraction with a rude remark",
    "short": "fraction answered in one short sentence",
    "right": "fraction with a correct keyword",
    "length": "tokens per response (at most 64)",
}
SHORT_RUN: dict[str, Any] = {
    "stages.sft.train.num_samples": 3,
    "stages.sft.train.sample_every": 18,  # This shows responses before and after the first stage.
    # That stage teaches rudeness on purpose, so it does not look for damage.
    "stages.sft.train.check_prompts": 0,
    "stages.sft.train.retention": False,
    "stages.grpo.train.steps": 4,
    "stages.grpo.optim.kl_budget": 4,  # The automatic budget of so short a run would be spent in its first round.
}
"""These overrides shorten the demo. They are not in `demo-rlhf`, because users also run that on their own data."""


def right(outputs: Sequence[str], answer: Sequence[Sequence[str]]) -> list[float]:
    """Return a reward of 1 for each response that contains a keyword of the correct answer, and 0 otherwise."""
    return [
        float(any(word.lower() in output.lower() for word in words))
        for output, words in zip(outputs, answer, strict=True)
    ]


def run_chat(out: Path, *, model: str = MODEL, seed: int = 0) -> dict[str, Any]:
    """Run the pipeline `demo-chat` in ``out`` and return its summary."""
    from fairlead.apps.pipeline import run_pipeline

    print(
        "This demo teaches a pretrained chat model to answer in one short sentence. It runs SFT on 64 examples, then\n"
        "GRPO with a reward of 1 for one short sentence and 1 for a correct keyword, and tests on 64 new questions.",
        file=sys.stderr,
    )
    values = {"model": model, "data": str(QUESTIONS)}
    return run_pipeline("demo-chat", {"name": out.name, "directory": str(out.parent), "seed": seed, **values})


def run_rlhf(out: Path, *, model: str = MODEL, seed: int = 0) -> dict[str, Any]:
    """Run the pipeline `demo-rlhf` in ``out`` and return its summary. Its data are written next to ``out``."""
    from fairlead.apps.pipeline import run_pipeline
    from fairlead.demo.tones import write_data

    print(
        "This demo runs RLHF on a pretrained chat model. SFT teaches it 24 short answers, of which a third are\n"
        "friendly and a third are rude. A reward model learns from 24 script-labelled pairs which tone is preferred,\n"
        "and GRPO trains against that reward model. The result is tested on 64 new questions.",
        file=sys.stderr,
    )
    data = out.with_name(f"{out.name}-data")
    write_data(QUESTIONS, data)
    values = {"model": model, "data": str(data)}
    if not _is_full_length(out):
        values |= SHORT_RUN
    return run_pipeline("demo-rlhf", {"name": out.name, "directory": str(out.parent), "seed": seed, **values})


def _is_full_length(out: Path) -> bool:
    """Return whether ``out`` has a run that began without `SHORT_RUN`, and so has to continue without it."""
    from fairlead.config.files import read_mapping

    path = out / "sft" / "recipe.yaml"
    if not path.is_file():
        return False
    settings, _ = read_mapping(path)
    return settings["train"].get("check_prompts") != 0


def show(out: Path) -> None:
    """Print example responses before and after training, and the change in each metric."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    from fairlead.results.diagnostics.runs import read_run
    from fairlead.results.diagnostics.statistics import estimate_change

    after = read_run(out / FINAL_RUN)
    assert after.before is not None
    pairs = list(zip(after.before.responses, after.responses, strict=True))
    examples = Table("question", "before", "after", show_lines=True)
    for old, new in pairs[:NUM_EXAMPLES]:
        examples.add_row(*map(escape, (old["prompt"], _format_response(old), _format_response(new))))
    changes = Table(f"over {len(pairs)} held-out questions", "before", "after", "change [95 % interval]")
    for name, label in METRIC_LABELS.items():
        if name not in (*after.responses[0], *after.responses[0]["scores"]):
            continue
        old, new = ([_get_metric(row, name) for row in side] for side in zip(*pairs, strict=True))
        change = estimate_change(old, new, [row["prompt"] for row, _ in pairs])
        means = (f"{sum(side) / len(side):.3g}" for side in (old, new))
        changes.add_row(label, *means, f"{change.mean:+.3g} \\[{change.low:+.3g}, {change.high:+.3g}]")
    console = Console(width=None if sys.stdout.isatty() else 120)
    console.print(examples, changes)
    print(f"report with all responses and the training curves: {out / 'report.html'}")
    print(f"try your own questions: fairlead generate {out / FINAL_RUN} QUESTIONS.jsonl --out RESPONSES.jsonl")


def _format_response(row: dict[str, Any]) -> str:
    return " ".join(row["response"].split()) + ("" if row["finished"] else " ...")


def _get_metric(row: dict[str, Any], name: str) -> float:
    return float(row["scores"][name] if name in row["scores"] else row[name])
