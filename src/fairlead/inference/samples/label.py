"""`fairlead label`: an LLM judge turns unlabelled responses into preference pairs, marked as model-labelled."""

from __future__ import annotations

import os
from collections import Counter
from itertools import combinations
from pathlib import Path
from typing import Any

from fairlead.data.reading.comparisons import read_items
from fairlead.data.sources import write_jsonl
from fairlead.data.sources.labels import build_pair_row
from fairlead.errors import DataError
from fairlead.evaluation.responses import as_text
from fairlead.inference.samples.settings import require_jsonl
from fairlead.results.tracking import ProgressLines
from fairlead.rollout.pairwise_judge import Contest, Judge
from fairlead.rollout.reply_cache import keep_replies_until_done


def label(
    file: str | Path, *, judge: str, out: str | Path, rubric: str | Path | None = None, judge_model: str | None = None
) -> dict[str, Any]:
    """Compare every two responses to a prompt in both orders, and write the pairs on which both orders agree.

        fairlead.label("samples.jsonl", judge="http://127.0.0.1:8080/v1", rubric="Be brief.", out="pairs.jsonl")

    Args:
        file: the samples of `fairlead generate`, or rows with a prompt and two responses. Existing labels are ignored.
        judge: an OpenAI-compatible URL.
        rubric: what makes a response better, as a text or the path of a file.
        judge_model: the name of the judge's model on its server. The default is the first one listed.

    Returns:
        ``out``, the name of the ``judge``, the number of ``pairs`` written, and the number ``dropped`` by reason.
    """
    require_jsonl(out)
    model = Judge(judge, model=judge_model, rubric=rubric)
    pairs = [(prompt, pair) for prompt, responses in read_items(os.fspath(file)) for pair in combinations(responses, 2)]
    if not pairs:
        raise DataError(
            f"{file} has no prompt with two responses", hint="create them with `fairlead generate --samples 2`"
        )
    contests = [Contest(as_text(prompt), first["text"], second["text"]) for prompt, (first, second) in pairs]
    with keep_replies_until_done(out) as cache:
        model = model.with_cache(cache)
        verdicts = model(contests, progress=ProgressLines())

    rows = list[dict[str, Any]]()
    dropped = Counter[str]()
    for (prompt, pair), verdict in zip(pairs, verdicts, strict=True):
        if verdict.win is None:
            dropped["no verdict"] += 1
            continue
        if verdict.win not in (0, 1):
            dropped["tie" if verdict.agrees else "the orders disagree"] += 1
            continue
        chosen, rejected = pair if verdict.win else pair[::-1]
        finished = [response.get("finished", True) for response in (chosen, rejected)]
        row = build_pair_row(prompt, chosen, rejected) | {"finished": finished}
        rows.append(row | {"labelled_by": "model", "judge": model.name})
    if not rows:
        reasons = "; ".join(f"{reason}: {count}" for reason, count in dropped.items())
        raise DataError(
            f"the judge found a winner in none of the {len(pairs)} pairs ({reasons})",
            hint="use a larger judge, or a rubric that distinguishes the responses",
        )
    write_jsonl(out, rows)
    return {"out": str(out), "judge": model.name, "pairs": len(rows), "dropped": dict(dropped)}
