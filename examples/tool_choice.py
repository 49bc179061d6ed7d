"""Teaches a model, from pairs alone, when to call a tool and when to answer.

    python -m examples.tool_choice HuggingFaceTB/SmolLM2-135M-Instruct

Each pair has a call and an answer. The call is preferred if the question needs the tool, and the answer otherwise.
"""

from __future__ import annotations

import json
import random
import sys
from collections.abc import Mapping
from pathlib import Path

import fairlead

TOOL = {"type": "function", "function": {"name": "track", "description": "Find a parcel.", "parameters": {}}}
NEEDS_TOOL = ("Where is parcel {}?", "Has parcel {} left the depot?", "When will parcel {} arrive?")
GENERAL = ("Is {} a valid parcel number?", "How many digits does parcel number {} have?", "Does {} have 4 digits?")
UNSEEN = {"Where has parcel {} got to?": True, "Could {} be a parcel number?": False}
"""Wordings that no pair has, and whether they need the tool."""
TEMPLATE = {"data.template": "chatml"}
"""SmolLM2's own template has no place for tools."""


def write_pairs(path: Path, count: int) -> None:
    rng = random.Random(0)
    with path.open("w", encoding="utf-8") as file:
        for index, number in enumerate(rng.sample(range(1000, 7000), count)):
            call = {"role": "assistant", "tool_calls": [{"name": "track", "arguments": {"parcel": number}}]}
            if index % 2:
                question, chosen, rejected = rng.choice(NEEDS_TOOL), call, "It is on its way."
            else:
                question, chosen, rejected = rng.choice(GENERAL), "It has 4 digits, like every parcel number.", call
            row = {"prompt": question.format(number), "tools": [TOOL], "chosen": chosen, "rejected": rejected}
            file.write(json.dumps(row) + "\n")


def count_right_choices(model: Path | str, questions: Mapping[str, bool]) -> tuple[int, int]:
    """Return how many greedy responses call the tool exactly if it is needed, and how many were sampled."""
    needs_tool = {text.format(number): needs for text, needs in questions.items() for number in range(7301, 7306)}
    prompts = [{"prompt": text, "tools": [TOOL]} for text in needs_tool]
    rows = fairlead.generate(model, prompts, TEMPLATE, num_samples=1, top_k=1, max_new_tokens=32)
    return sum(('"name": "track"' in row["response"]) == needs_tool[row["prompt"]] for row in rows), len(rows)


def main(model: str, num_pairs: int = 96) -> None:
    write_pairs(Path("tool-pairs.jsonl"), num_pairs)
    run = fairlead.align(TEMPLATE, model=model, data="tool-pairs.jsonl")

    known: dict[str, bool] = {text: text in NEEDS_TOOL for text in (*NEEDS_TOOL, *GENERAL)}
    for name, questions in (("new parcels", known), ("new wordings", UNSEEN)):
        (before, total), (after, _) = (count_right_choices(each, questions) for each in (model, run.path))
        print(f"{name}: right choices before {before}, after {after}, of {total}")


if __name__ == "__main__":
    main(sys.argv[1])
