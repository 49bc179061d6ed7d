"""Compares language modelling with TRL's SFTTrainer on HH transcripts: tokens per second and peak memory.

    make bench NAME=sft
    make bench NAME=sft ARGS="--sizes S --steps 2 --repeats 1"

"wrapped" concatenates the transcripts into rows of 512 tokens that are attended to as one text, like TRL's wrapped
packing. "documents" packs whole transcripts best-fit, and each attends only to itself, like TRL's bfd packing.
"""

from __future__ import annotations

from collections.abc import Sequence
from itertools import accumulate
from pathlib import Path
from typing import Any

import given
import side_by_side as bench

BATCH = {"S": 8, "M": 4}
"""Rows per step."""
KINDS = {"S": ("wrapped", "documents"), "M": ("wrapped",)}
LEARNING_RATE = 3e-4
METRICS = {("tokens a second", "1/s"): (bench.rate, bench.rate), **bench.PEAK}
REMARK = (
    "Random Llamas in fp32 with AdamW, on the same HH rows in the same order. Fairlead runs the pretrain stage with "
    "all files that it writes; TRL writes no checkpoints. peer_name gives the number of rows per forward pass."
)


def pack_wrapped(texts: Sequence[str], tokenizer: Any, tokens: int) -> tuple[list[str], list[dict[str, Any]]]:
    """Return one concatenated text for Fairlead, and the rows that it is split into."""
    ids = [tokenizer(text + tokenizer.eos_token).input_ids for text in texts]
    number = count_texts_needed(ids, tokens)
    flat = [token for text_ids in ids[:number] for token in text_ids]
    rows = [flat[start : start + given.LENGTH] for start in range(0, len(flat) - given.LENGTH + 1, given.LENGTH)]
    return [tokenizer.eos_token.join(texts[:number])], [{"input_ids": row} for row in rows]


def pack_documents(texts: Sequence[str], tokenizer: Any, tokens: int) -> tuple[list[str], list[dict[str, Any]]]:
    """Return the texts for Fairlead, and their packed rows in the format of TRL's bfd packing."""
    from fairlead.data.pack import pack_whole
    from fairlead.data.rendering.render import Tree

    ids = {text: tokenizer(text + tokenizer.eos_token).input_ids for text in texts}
    fitting = [text for text in ids if len(ids[text]) <= given.LENGTH]
    fitting = fitting[: count_texts_needed([ids[text] for text in fitting], tokens)]
    rows: list[dict[str, Any]] = []
    for row in pack_whole([Tree((), (tuple(ids[text]),)) for text in fitting], given.LENGTH):
        flat = [token for tree in row for token in tree.responses[0]]
        rows.append({"input_ids": flat, "labels": flat, "seq_lengths": [tree.num_tokens for tree in row]})
    return fitting, rows


def count_texts_needed(ids: Sequence[Sequence[int]], tokens: int) -> int:
    """Return how many texts are needed to reach the given number of tokens."""
    return next(number for number, total in enumerate(accumulate(map(len, ids)), start=1) if total >= tokens)


PACKED = {
    "wrapped": (pack_wrapped, "wrapped", {"packing_strategy": "wrapped"}),
    "documents": (
        pack_documents,
        "best-fit",
        {"packing_strategy": "bfd", "dataset_kwargs": {"skip_prepare_dataset": True}},
    ),
}
"""For each kind of packing: the function that builds texts and rows, Fairlead's data.packing, and TRL's arguments."""


def ways(kind: str, model: Path, texts: Sequence[str], tokenizer: Any, batch: int, warmup: int, steps: int):
    make, packing, arguments = PACKED[kind]
    num_rows = (warmup + steps) * batch
    our_texts, rows = make(texts, tokenizer, num_rows * given.LENGTH)
    rows = given.as_read(rows)[:num_rows]
    ours = given.recipe(
        "pretrain",
        model,
        given.write_rows(model / f"{kind}-ours.jsonl", [{"text": text} for text in our_texts]),
        data={"packing": packing},
        optim={"learning_rate": LEARNING_RATE},
        train={"steps": warmup + steps, "batch_size": batch},
    )
    sizes = [len(row["input_ids"]) for row in rows]
    units = [sum(sizes[start : start + batch]) for start in range(0, num_rows, batch)]
    file = given.write_rows(model / f"{kind}-peer.jsonl", rows)
    for micro_batch_size in (batch, 1):
        peer = given.job(
            "sft",
            model,
            file,
            steps=warmup + steps,
            batch_size=batch,
            rows_at_once=micro_batch_size,
            learning_rate=LEARNING_RATE,
            arguments={"packing": True, "max_length": given.LENGTH, **arguments},
            texts=[[text, tokenizer(text).input_ids] for text in our_texts[:4]],
            ids=rows[:4],
        )
        yield bench.Way(
            f"TRL, {arguments['packing_strategy']}, {micro_batch_size} rows at once", ours, peer, units, warmup
        )


def main() -> None:
    parser = bench.options(__doc__, "sft")
    parser.add_argument("--warmup", type=int, default=1, help="number of untimed warm-up steps")
    parser.add_argument("--steps", type=int, default=4, help="number of timed steps for size S; M runs half as many")
    settings = parser.parse_args()
    data = bench.data_folder(parser, settings)
    texts = [row["chosen"] for row in given.transcripts(data)]
    cases: list[dict[str, Any]] = []
    with bench.scratch() as folder:
        for size in settings.sizes:
            tokenizer = given.save_model(folder / size, size, [*texts, *given.books(data)])
            steps = settings.steps if size == "S" else max(1, settings.steps // 2)
            for kind in KINDS[size]:
                comparisons = list(ways(kind, folder / size, texts, tokenizer, BATCH[size], settings.warmup, steps))
                runs = bench.interleave(f"{size}, {kind}", comparisons, settings.repeats)
                cases += bench.results(f"{size}, {kind}", comparisons, runs, METRICS)
    bench.write_results(settings.out, "sft", cases, bench.versions(runs), REMARK)


if __name__ == "__main__":
    main()
