"""The two demos on a pretrained chat model, which show responses to held-out questions before and after training.

`fairlead demo rlhf` teaches a friendly tone from preference pairs. `fairlead demo chat` teaches one-sentence answers
with rules as the reward.
"""

from __future__ import annotations

import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from fairlead.utils import messages, system

QUESTIONS = Path(__file__).with_name("questions")
"""The folder with 64 training questions and their answers, and 64 held-out questions. A model wrote all of them."""
MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"

FRIENDLY = "Great question!"
"""The opening of the chosen responses in the manual's pairs."""
NUM_EXAMPLES = 6
"""The number of questions whose responses are printed."""
METRIC_LABELS = {
    "friendly": "fraction with a friendly opening",
    "short": "fraction answered in one short sentence",
    "right": "fraction with a correct keyword",
    "length": "tokens per response (at most 64)",
}


def right(outputs: Sequence[str], answer: Sequence[Sequence[str]]) -> list[float]:
    """Return a reward of 1 for each response that contains a keyword of the correct answer, and 0 otherwise."""
    return [
        float(any(word.lower() in output.lower() for word in words))
        for output, words in zip(outputs, answer, strict=True)
    ]


def is_friendly(outputs: Sequence[str]) -> list[float]:
    return [float(output.startswith(FRIENDLY)) for output in outputs]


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


def run_rlhf(out: Path, pairs: Path, *, model: str = MODEL, seed: int = 0) -> dict[str, Any]:
    """Run `align` in ``out`` with only paths set, test its model on new questions, and return the run's summary."""
    from fairlead.apps.align.api import align
    from fairlead.evaluation import evaluate

    # The run refers to its file, so that must stay where it is when Fairlead is upgraded.
    data = out.with_name(f"{out.name}-pairs.csv")
    data.parent.mkdir(parents=True, exist_ok=True)
    shutil.copyfile(pairs, data)

    messages.log(
        "This demo teaches a small chat model a friendly tone from 48 script-labelled pairs. It runs\n"
        f"  fairlead align {system.quote(f'model.path={model}')} {system.quote(f'data.path={data}')}\n"
        "and then tests the result on 64 new questions.\n"
    )
    result = align({"run.directory": str(out.parent), "run.name": out.name, "seed": seed}, model=model, data=data)

    questions = QUESTIONS / "heldout_prompts.jsonl"
    scores = {"friendly": is_friendly, "right": right}
    # The responses are greedy, because the luck of one sample per question would outweigh a change in the keywords.
    evaluate(out, reference=model, prompts=questions, scores=scores, max_new_tokens=64, temperature=0.0, seed=seed)
    return result.summary


def show(out: Path) -> None:
    """Print example responses before and after training, and the change in each metric."""
    from rich.console import Console
    from rich.markup import escape
    from rich.table import Table

    from fairlead.results.diagnostics.runs import read_run
    from fairlead.results.diagnostics.statistics import estimate_change

    final = out if (out / "model").is_dir() else out / "grpo"
    after = read_run(final)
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
    program = (
        "fairlead"
        if shutil.which("fairlead")
        else system.quote(os.path.relpath(Path(sys.executable).with_name("fairlead")))
    )
    print(f"\nThe report is in {out / 'report.html'}. Next, you can:")
    print(f"  chat with the model:  {program} chat {system.quote(str(final))}")
    print(f"  open the studio:      {program} studio {system.quote(str(out.parent))}")
    print(f"  use your own data:    {program} align model.path=MODEL data.path=FILE")


def _format_response(row: dict[str, Any]) -> str:
    return " ".join(row["response"].split()) + ("" if row["finished"] else " ...")


def _get_metric(row: dict[str, Any], name: str) -> float:
    return float(row["scores"][name] if name in row["scores"] else row[name])
