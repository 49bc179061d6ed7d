"""Shows a data set with TRL's columns of token ids, and computes a model's predictions for it.

Training reads neither. They exist for scripts that inspect their rows or compute metrics of their own.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping
from itertools import chain, islice
from typing import Any

import torch
from transformers import EvalPrediction
from transformers.trainer_pt_utils import nested_concat, nested_numpify

from fairlead.data.batching.pack import best_fit
from fairlead.errors import ConfigError
from fairlead.images.rows import COLUMNS as IMAGE_COLUMNS
from fairlead.trl.collators import IGNORED_LABEL, PaddingCollator
from fairlead.trl.configs import OnlineConfig
from fairlead.trl.rows import PAIR_ID_COLUMNS
from fairlead.trl.splits import SplitReader
from fairlead.types import Labelled

_CONSUMED_COLUMNS = {"attention_mask", "assistant_masks", "completion_mask", "seq_lengths"}
_CONSUMED_COLUMNS |= {
    name.format(side) for name in (*PAIR_ID_COLUMNS, "attention_mask_{}") for side in ("chosen", "rejected")
}


def iter_token_columns(reader: SplitReader, algorithm: str) -> Iterator[dict[str, Any]]:
    if algorithm == "sft":
        yield from (text.as_columns() for text in reader.iter_texts())
        return
    for record, tree in reader.iter_examples():
        prompt = list(tree.prompt)
        responses = list(map(list, tree.responses))
        if isinstance(record, Labelled):
            yield {"prompt_ids": prompt, "completion_ids": responses[0], "label": record.label}
        elif algorithm == "reward":
            yield {"chosen_ids": prompt + responses[0], "rejected_ids": prompt + responses[1]}
        else:
            yield {"prompt_ids": prompt, "chosen_ids": responses[0], "rejected_ids": responses[1]}


class _TokenizedStream(torch.utils.data.IterableDataset):
    def __init__(self, trainer: Any, dataset: Any, split: str) -> None:
        self._trainer = trainer
        self._dataset = dataset
        self._split = split

    def __iter__(self) -> Iterator[dict[str, Any]]:
        return iter_token_columns(SplitReader(self._trainer, self._dataset, self._split), self._trainer.algorithm)


def show_tokenized(trainer: Any, dataset: Any, split: str) -> Any:
    """Return what TRL's `trainer.train_dataset` has. Prompts, images and plain lists of rows stay as they are."""
    import datasets

    if isinstance(trainer.args, OnlineConfig) or trainer.args.fairlead_auto:
        return dataset
    if isinstance(dataset, Mapping):
        return {name: show_tokenized(trainer, each, split) for name, each in dataset.items()}
    is_dataset = isinstance(dataset, datasets.Dataset | datasets.IterableDataset)
    if not is_dataset or set(dataset.column_names or ()).intersection(IMAGE_COLUMNS):
        return dataset
    if isinstance(dataset, datasets.IterableDataset):
        return _TokenizedStream(trainer, dataset, split)

    reader = SplitReader(trainer, dataset, split)
    numbered = [(reader.position, columns) for columns in iter_token_columns(reader, trainer.algorithm)]
    rows = [columns for _, columns in numbered]
    if reader.packing:
        return datasets.Dataset.from_list(rows if reader.packing == "wrapped" else _pack(rows, trainer.args.max_length))
    tokens = datasets.Dataset.from_list(rows)
    kept = [name for name in dataset.column_names if name not in (*_CONSUMED_COLUMNS, *tokens.column_names)]
    if not kept:
        return tokens
    originals = dataset.with_format(None).select_columns(kept).select([position for position, _ in numbered])
    return datasets.concatenate_datasets([originals, tokens], axis=1)


def _pack(rows: list[dict[str, Any]], max_length: int) -> list[dict[str, Any]]:
    lengths = [len(row["input_ids"]) for row in rows]
    return [
        {name: list(chain.from_iterable(rows[index][name] for index in indices)) for name in ("input_ids", "labels")}
        | {"seq_lengths": [lengths[index] for index in indices]}
        for indices in best_fit(lengths, max_length)
    ]


def build_dataloader(trainer: Any, dataset: Any, split: str) -> Any:
    """Return padded batches of a data set, in its own order."""
    size = getattr(trainer.args, f"per_device_{split}_batch_size")
    if isinstance(trainer.args, OnlineConfig):
        return torch.utils.data.DataLoader(dataset, size, collate_fn=list)
    require_trl_rows(trainer, f"get_{split}_dataloader")
    reader = SplitReader(trainer, dataset, split)
    rows: Any = _TokenizedStream(trainer, dataset, split)
    if not reader.is_stream:
        rows = list(rows) if reader.packing in (None, "wrapped") else _pack(list(rows), trainer.args.max_length)
    return torch.utils.data.DataLoader(rows, size, collate_fn=PaddingCollator(trainer.processing_class.pad_token_id))


def require_trl_rows(trainer: Any, feature: str) -> None:
    if trainer.args.fairlead_auto:
        raise ConfigError(f"{feature} cannot be combined with fairlead_auto", hint="remove one or the other")


@torch.no_grad()
def predict_rows(trainer: Any, dataset: Any) -> Any:
    """Return the `EvalPrediction` of the user's own model. Without `preprocess_logits_for_metrics`, it has all logits.

    A reward model gives the probabilities [pairs, 2] that the chosen and the rejected text win, with the label 0.
    """
    model = trainer.model.eval()
    rows = iter(_TokenizedStream(trainer, dataset, "eval"))
    collate = PaddingCollator(trainer.processing_class.pad_token_id)
    collected: Any = None
    while part := list(islice(rows, trainer.args.per_device_eval_batch_size)):
        batch = {name: tensor.to(model.device) for name, tensor in collate(part).items()}
        ids = batch["input_ids"]
        if (ids < 0).any():
            raise ConfigError("predict and compute_metrics cannot read images", hint="use a callback")
        logits = model(input_ids=ids, attention_mask=batch["attention_mask"]).logits.float()
        labels = batch.get("labels", ids)
        if trainer.algorithm == "reward":
            logits = logits.view(2, -1).softmax(0).T
            labels = logits.new_zeros(len(part))
        if trainer.preprocess_logits_for_metrics is not None:
            logits = trainer.preprocess_logits_for_metrics(logits, labels)
        arrays = nested_numpify((logits, labels, ids))
        collected = arrays if collected is None else nested_concat(collected, arrays, IGNORED_LABEL)
    predictions, labels, ids = collected
    return EvalPrediction(predictions, labels, ids if "inputs" in trainer.args.include_for_metrics else None)


def compute_own_metrics(trainer: Any, dataset: Any) -> dict[str, float]:
    """Return the results of the user's `compute_metrics`, named as the metrics of a run's evaluation."""
    sets = (
        {f"eval/sets/{name}/": each for name, each in dataset.items()}
        if isinstance(dataset, Mapping)
        else {"eval/": dataset}
    )
    metrics: dict[str, float] = {}
    for prefix, each in sets.items():
        for name, value in trainer.compute_metrics(predict_rows(trainer, each)).items():
            try:
                metrics[prefix + name.removeprefix("eval_")] = float(value)
            except (TypeError, ValueError) as error:
                raise ConfigError(f"compute_metrics returned {name}={value!r}", hint="return only numbers") from error
    return metrics
