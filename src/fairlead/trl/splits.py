"""Reads a trainer's data sets: formats, truncates, packs and orders their rows as TRL does."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from fairlead.data.columns.sample import has_content
from fairlead.data.rendering.trees import GivenSplit, LengthCounts, Tree, count_tokens
from fairlead.errors import ConfigError, DataError, describe_error
from fairlead.images.markers import has_image_ids, keep_last
from fairlead.images.rows import COLUMNS as IMAGE_COLUMNS
from fairlead.images.rows import leave_undecoded, make_portable
from fairlead.run.arguments import as_rows
from fairlead.trl.collators import ConstantLengthDataset, PaddingCollator
from fairlead.trl.configs import OnlineConfig
from fairlead.trl.rows import Example, MaskedText, Row, RowTokenizer, build_masked_tree, inline_images, read_prompts
from fairlead.trl.settings import count_step_rows
from fairlead.types import Text

NO_LABEL = "no token has a label; check the masks, or the templates of data_collator"


def list_set_names(dataset: Any) -> list[str]:
    """Return the names of several held-out sets, or nothing for a single one."""
    return list(map(str, dataset)) if isinstance(dataset, Mapping) else []


class SplitReader:
    """Reads one data set as the split `train` or `eval`. A stream is read only as far as `max_steps` needs it."""

    def __init__(self, trainer: Any, dataset: Any, split: str) -> None:
        self._trainer = trainer
        self._dataset = dataset
        self._split = split
        self._args = args = trainer.args
        self._max_length: int = getattr(args, "max_length", None) or 2**30

        self.packing: str | None = None
        """The strategy, if this split is packed."""
        self.is_stream = not hasattr(dataset, "__len__")
        self._is_in_order = args.train_sampling_strategy == "sequential" or self.is_stream
        if isinstance(dataset, ConstantLengthDataset):
            self._max_length = dataset.seq_length
            self.is_stream = not hasattr(dataset.dataset, "__len__")
            self._is_in_order = not dataset.shuffle
        elif trainer.algorithm == "sft":
            is_packed = args.packing if split == "train" or args.eval_packing is None else args.eval_packing
            self.packing = args.packing_strategy if is_packed else None
        if self.packing and not args.max_length:
            raise ConfigError("packing=True, but max_length is None", hint="set the length of a packed row")

        tokenizer = trainer.processing_class
        collator = None if isinstance(trainer.data_collator, PaddingCollator) else trainer.data_collator
        self.tokenizer = RowTokenizer(trainer.algorithm, args, tokenizer, tokenizer.pad_token_id, collator)
        self.counts = LengthCounts()
        self.first_row: Row = {}
        self.position = 0
        """The index of the row that was read last."""

    def iter_rows(self) -> Iterator[Row]:
        """Convert each row as it is read, so that only one row's images are in memory at a time."""
        name = f"{self._split}_dataset"
        dataset = self._dataset.read_once() if isinstance(self._dataset, ConstantLengthDataset) else self._dataset
        for self.position, row in enumerate(leave_undecoded(as_rows(dataset, name))):
            for converted in self._convert(row, f"row {self.position}"):
                self.first_row = self.first_row or converted
                yield converted
        if not self.first_row:
            raise DataError(f"{name} is empty", hint="check the filters that were applied to it")

    def list_rows(self) -> list[Row]:
        return list(islice(self.iter_rows(), self._count_needed_rows()))

    def _count_needed_rows(self) -> int | None:
        if self._split != "train" or not self.is_stream:
            return None
        if self._args.max_steps < 1:
            raise ConfigError("train_dataset has no length", hint="set max_steps")
        return self._args.max_steps * count_step_rows(self._args)

    def _convert(self, row: Row, place: str) -> list[Row]:
        function = self._trainer.formatting_func
        if (getattr(self._args, "dataset_kwargs", None) or {}).get("skip_prepare_dataset") and self._has_collator:
            return [row]
        if function is not None and "input_ids" in row:
            self.tokenizer.notes.add(
                "warning: as in TRL, formatting_func is not called, because the rows already have input_ids; "
                "remove that column to train on the formatted text"
            )
        if function is None or "input_ids" in row:
            return [make_portable(row, place) if self._args.fairlead_auto else inline_images(row, place)]
        if images := {"image", "images"} & row.keys():
            raise DataError(f"formatting_func would drop the column {min(images)}", hint="remove one or the other")
        return [{self._args.dataset_text_field: text} for text in _format_row(function, row)]

    @property
    def _has_collator(self) -> bool:
        return not isinstance(self._trainer.data_collator, PaddingCollator | None)

    def read(self) -> GivenSplit:
        args = self._args
        if isinstance(args, OnlineConfig):
            prompts = read_prompts(self.list_rows())
            return prompts if args.shuffle_dataset else replace(prompts, order=lambda _: range(len(prompts.records)))

        examples = list(self._take_needed(self.iter_examples()))
        if not examples:
            hint = "raise max_length"
            if NO_LABEL in self.counts.dropped:
                hint = "a template can have other tokens inside a text than alone, so pass its token ids"
            raise DataError(f"no row of {self._split}_dataset is left: {'; '.join(self.counts.dropped)}", hint)
        self.counts.kept = len(examples)

        is_kto = self._trainer.algorithm == "kto"
        if is_kto or getattr(args, "shuffle_dataset", False):
            examples = [examples[index] for index in np.random.default_rng(args.seed).permutation(len(examples))]
        trees = [tree for _, tree in examples]
        epoch_size = None
        if args.dataloader_drop_last:
            epoch_size = len(trees) - len(trees) % (args.per_device_train_batch_size * args.world_size)
        order = partial(self._order, count_tokens(trees))
        mismatched = list(self._mismatch(trees)) if is_kto else []
        return GivenSplit([record for record, _ in examples], trees, self.counts, order, mismatched, epoch_size)

    def describe_columns(self) -> list[str]:
        """Name the columns of the first row that the model does not see. Call this after `read`."""
        row = {name: value for name, value in self.first_row.items() if has_content(value)}
        if isinstance(self._args, OnlineConfig):
            others = [name for name in row if name not in ("prompt", *IMAGE_COLUMNS)]
            return [f"columns for the reward only: {', '.join(others)}"] if others else []
        if self._has_collator:  # It may read any column, and need not be deterministic.
            return []

        original = self._try_reading(self.first_row)
        rests = {name: {key: value for key, value in self.first_row.items() if key != name} for name in row}
        unused = [name for name, rest in rests.items() if self._try_reading(rest) == original]
        return [f"columns not used: {', '.join(unused)}"] if unused else []

    def _try_reading(self, row: Row) -> list[Any] | None:
        tokenizer = self.tokenizer
        readers = {"sft": tokenizer.read_demonstration, "kto": tokenizer.read_labelled}
        try:
            return list(readers.get(self._trainer.algorithm, tokenizer.read_pair)(row))
        except (LookupError, TypeError, ValueError, DataError):
            return None

    def _take_needed(self, examples: Iterator[Example]) -> Iterator[Example]:
        remaining: float | None = self._count_needed_rows()
        for example in examples:
            yield example
            if remaining is not None:
                remaining -= example[1].num_tokens / self._max_length if self.packing else 1
                if remaining <= 0:
                    return

    def iter_examples(self) -> Iterator[Example]:
        if self._trainer.algorithm == "sft":
            yield from ((text.record, build_masked_tree(text.ids, text.mask)) for text in self.iter_texts())
            return
        read_row = self.tokenizer.read_labelled if self._trainer.algorithm == "kto" else self.tokenizer.read_pair
        for record, tree in self._tokenize(read_row):
            if (truncated := self._truncate(tree)) is None:
                self._count_too_long()
            else:
                self.counts.cut += truncated.num_tokens < tree.num_tokens
                yield record, truncated

    def iter_texts(self) -> Iterator[MaskedText]:
        """Yield the rows of SFT, each within `max_length`."""
        length = self._max_length
        texts = self._tokenize(self.tokenizer.read_demonstration)
        if self.packing == "wrapped":
            texts = self._wrap(texts)
        elif self.packing == "bfd_split":
            texts = (piece for text in texts for piece in (self._wrap([text]) if len(text.ids) > length else [text]))

        keeps_end = self._args.truncation_mode == "keep_end" and not self.packing
        kept_span, lost_span = (
            (slice(-length, None), slice(-length)) if keeps_end else (slice(length), slice(length, None))
        )
        for text in texts:
            kept = text.cut(kept_span)
            if not any(text.mask):
                self.counts.dropped[NO_LABEL] += 1
            elif has_image_ids(text.ids[lost_span]) or not any(kept.mask[1:]):  # Truncation never cuts an image.
                self._count_too_long()
            else:
                self.counts.cut += any(text.mask[lost_span])
                yield kept

    def _count_too_long(self) -> None:
        self.counts.dropped[f"too long for max_length={self._max_length}, or empty"] += 1

    def _tokenize[T](self, read_row: Callable[[Row], Iterator[T]]) -> Iterator[T]:
        for row in self.iter_rows():
            try:
                yield from read_row(row)
            except (KeyError, IndexError, TypeError, ValueError) as error:
                raise DataError(
                    f"row {self.position}, with the columns {list(row)}, cannot be read: {describe_error(error)}",
                    hint="use one of TRL's formats, or set fairlead_auto=True, which detects many others",
                ) from error

    def _wrap(self, texts: Iterable[MaskedText]) -> Iterator[MaskedText]:
        """Join the texts, and cut them into pieces of `max_length` tokens."""
        length = self._max_length
        ids: list[int] = []
        mask: list[bool] = []

        def take_piece() -> MaskedText:
            piece = MaskedText(Text(self._trainer.processing_class.decode(ids[:length])), ids[:length], mask[:length])
            del ids[:length], mask[:length]
            return piece

        for text in texts:
            if has_image_ids(text.ids):
                raise ConfigError(f"packing_strategy={self.packing} would cut images", hint="set packing=False")
            ids += text.ids
            mask += text.mask
            while len(ids) >= length:
                yield take_piece()
        if ids:
            yield take_piece()

    def _truncate(self, tree: Tree) -> Tree | None:
        """Return None for a row that TRL drops: one without a trained token, or any long pair of a reward model."""
        if self._trainer.algorithm == "reward":
            return tree if tree.length <= self._max_length and all(tree.responses) else None
        if self._trainer.algorithm == "dpo":
            tree = Tree(tree.prompt, [ids[: self._args.max_completion_length] for ids in tree.responses])
        prompt = self._shorten_prompt(tree)
        room = self._max_length - len(prompt)
        has_lost_image = sum(token < 0 for token in prompt) < sum(token < 0 for token in tree.prompt)
        if room < 1 or has_lost_image or not all(tree.responses):
            return None
        return Tree(prompt, [ids[:room] for ids in tree.responses])

    def _shorten_prompt(self, tree: Tree) -> tuple[int, ...]:
        args = self._args
        prompt = tree.prompt
        # Only the later versions of DPOTrainer also shortened the prompt of a row that fits.
        is_unconditional = self._trainer.algorithm == "dpo" and not args.moved_arguments
        if args.max_prompt_length and (is_unconditional or tree.length > self._max_length):
            keeps_start = "truncation_mode" in args.moved_arguments and args.truncation_mode == "keep_start"
            return prompt[: args.max_prompt_length] if keeps_start else keep_last(prompt, args.max_prompt_length)
        if args.truncation_mode == "keep_end":
            return keep_last(prompt, max(1, self._max_length - max(map(len, tree.responses))))
        return prompt

    def _order(self, lengths: Sequence[int], epoch: int) -> Sequence[int]:
        from transformers.trainer_pt_utils import get_length_grouped_indices

        args = self._args
        if self._is_in_order:
            return range(len(lengths))
        generator = torch.Generator().manual_seed((args.seed if args.data_seed is None else args.data_seed) + epoch)
        if args.train_sampling_strategy == "group_by_length" and not self.packing:
            size = args.per_device_train_batch_size * args.gradient_accumulation_steps
            return get_length_grouped_indices(lengths, size, generator=generator)
        return torch.randperm(len(lengths), generator=generator).tolist()

    def _mismatch(self, trees: Sequence[Tree]) -> Iterator[Tree]:
        """Give each prompt the response that precedes it in its device's batch, for KTO's estimate of the KL."""
        size = self._args.per_device_train_batch_size
        for first in range(0, len(trees), size):
            batch = trees[first : first + size]
            for index, tree in enumerate(batch):
                yield Tree(tree.prompt, [batch[index - 1].responses[0][: self._max_length - len(tree.prompt)]])


def _format_row(function: Callable[[Any], Any], row: Row) -> list[str]:
    """Call `formatting_func`, which returns the text of a row or, up to TRL 0.19, a list of texts for a batch."""
    failure: Exception = DataError(
        "formatting_func did not return a string", hint="it receives one row, and returns its text"
    )
    try:
        if isinstance(text := function(row), str):
            return [text]
    except Exception as error:  # A function for batches fails on a row in any way.
        failure = error
    try:
        texts = function({name: [value] for name, value in row.items()})
    except Exception:
        raise failure from None
    if not isinstance(texts, list) or not all(isinstance(text, str) for text in texts):
        raise failure
    return texts
