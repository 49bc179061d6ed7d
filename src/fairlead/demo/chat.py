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

from fairlead.errors import RunError
from fairlead.utils import messages, system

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
    "stages.grpo.model.adapter": "lora",
    "stages.grpo.grpo.max_new_tokens": 40,
    "stages.grpo.train.num_samples": 0,
    "stages.grpo.train.steps": 4,
    "stages.grpo.optim.kl_budget": 4,  # The automatic budget of so short a run would be spent in its first round.
}
"""These settings shorten the demo to a few minutes on a CPU."""
_SFT_PREFIX = "stages.sft."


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


@messages.hide_repetitions()
def run_rlhf(out: Path, *, model: str = MODEL, seed: int = 0) -> dict[str, Any]:
    """Run SFT and then `align` in ``out``, and return the summary. The data are written next to ``out``."""
    from fairlead.apps.align.run import plan_alignment, run_plan
    from fairlead.apps.align.show import format_plan
    from fairlead.config.files import find_file, read_mapping
    from fairlead.demo.tones import write_data
    from fairlead.results.diagnostics.wording import format_verdict

    messages.log(
        "This demo runs RLHF on a small chat model. SFT first teaches it 24 short\n"
        "answers, of which a third are friendly and a third are rude. `fairlead align`\n"
        "then learns from 24 script-labelled pairs which tone is preferred, and trains\n"
        "the model towards it. The result is tested on 64 new questions.\n"
    )
    data = out.with_name(f"{out.name}-data")
    write_data(QUESTIONS, data)

    start = _teach_mixed_tones(out, data, model, seed)
    paths = {"data.path": str(data / "pairs.jsonl"), "data.eval_path": str(data / "validation_pairs.jsonl")}
    location = {"run.directory": str(out.parent), "run.name": out.name}
    settings = {key: value for key, value in SHORT_RUN.items() if not key.startswith(_SFT_PREFIX)}
    plan = plan_alignment(
        {"model.path": str(start), **paths, **location, "seed": seed, "method": FINAL_RUN, **settings}
    )
    messages.log(f"\n{format_plan(plan)}\n")

    # The plan is an ordinary pipeline, so the demo can add its own test before the result.
    test = read_mapping(find_file("demo-rlhf", "pipeline"))[0]["stages"]["evaluation"]
    ending = {name: plan["stages"].pop(name) for name in ("result", "report")}
    plan["stages"] |= {"test": test | {"reference": "beginning", "seed": seed}, **ending}
    summary = run_plan(plan | {"data": str(data)})
    messages.log(f"\n{format_verdict(summary['verdict'])}\n")
    return summary


def _teach_mixed_tones(out: Path, data: Path, model: str, seed: int) -> Path:
    """Train the model that the demo aligns, unless it exists."""
    from fairlead.results.diagnostics.outcome import read_verdict
    from fairlead.run.resolve import match_stored_recipe, resolve
    from fairlead.run.train import run_stage

    paths = {"model.path": model, "data.path": str(data / "sft.jsonl"), "run.directory": str(out)}
    settings = {key.removeprefix(_SFT_PREFIX): value for key, value in SHORT_RUN.items() if key.startswith(_SFT_PREFIX)}
    resolved = resolve("sft", paths | settings | {"data.eval_path": str(data / "validation_sft.jsonl"), "seed": seed})
    folder = out / "sft"
    try:
        match_stored_recipe(folder, resolved)
    except RunError as error:
        raise RunError(error.message, hint="choose another folder with --out") from error
    if read_verdict(folder).result is None:
        run_stage(resolved)
    return folder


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
    program = (
        "fairlead"
        if shutil.which("fairlead")
        else system.quote(os.path.relpath(Path(sys.executable).with_name("fairlead")))
    )
    final = out if (out / "model").is_dir() else out / FINAL_RUN
    print(f"\nThe report is in {out / 'report.html'}. Next, you can:")
    print(f"  chat with the model:  {program} chat {system.quote(str(final))}")
    print(f"  open the studio:      {program} studio {system.quote(str(out.parent))}")
    print(f"  use your own data:    {program} align model.path=MODEL data.path=FILE")


def _format_response(row: dict[str, Any]) -> str:
    return " ".join(row["response"].split()) + ("" if row["finished"] else " ...")


def _get_metric(row: dict[str, Any], name: str) -> float:
    return float(row["scores"][name] if name in row["scores"] else row[name])
