"""Gives the rows of a data set the token ids, the loss mask and the order that they have in TRL.

TRL does not put strings into a chat template, and trains on everything that the template writes after the end token.
"""

from __future__ import annotations

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Any

import numpy as np
import torch

from fairlead.data.rendering.trees import GivenSplit, LengthCounts, Tree
from fairlead.errors import DataError, describe_error
from fairlead.images import rows as images
from fairlead.images.markers import has_image_ids, list_digests
from fairlead.images.processor import apply_chat_template, open_processor
from fairlead.types import Demonstration, Labelled, Preference, Prompt, Record, Text

Row = Mapping[str, Any]
Example = tuple[Record, Tree]
CONVERSATION_COLUMNS = ("messages", "prompt", "completion", "chosen", "rejected")
SHAREGPT_ROLES = {"human": "user", "gpt": "assistant"}


def is_conversational(row: Row) -> bool:
    names = ("messages", "conversations", "prompt", "chosen")
    return any(isinstance(row.get(name), list) for name in names)


def inline_images(row: Row, place: str) -> Row:
    """Return a row whose turns have plain texts, in which its images are markers."""
    converted = {name: value for name, value in row.items() if name not in images.COLUMNS}
    names = [name for name in CONVERSATION_COLUMNS if isinstance(row.get(name), list)]
    for name in names:
        converted[name] = [_join_parts(turn, place) for turn in row[name]]
    markers = images.read_columns(row, place)
    if markers and not names:
        raise DataError(f"{place} has an image, but no messages", hint="use TRL's conversational format")
    for name in ["prompt"] if "prompt" in names else names:
        converted[name] = list(images.insert_images(converted[name], markers, place))
        images.check_markers("".join(turn.get("content") or "" for turn in converted[name]), "", place)
    return converted


def _join_parts(turn: Row, place: str) -> Row:
    if not isinstance(turn.get("content"), list):
        return turn
    texts: list[str] = []
    for part in turn["content"]:
        if part["type"] not in ("text", *images.PART_TYPES):
            raise DataError(f"{place} has a part of type {part['type']!r}", hint="use only text and images")
        texts.append(part["text"] if part["type"] == "text" else images.read_part(part, place))
    return {**turn, "content": "".join(texts)}


def encode_turns(tokenizer: Any, turns: Sequence[Row], **options: Any) -> list[int]:
    """Tokenise a conversation. As in TRL, a model that has a processor gets typed content."""
    if tokenizer.init_kwargs.get("processor_class"):
        turns = [{**turn, "content": [{"type": "text", "text": turn.get("content") or ""}]} for turn in turns]
    text = apply_chat_template(tokenizer, turns, **options)
    tokenize = partial(tokenizer.encode, add_special_tokens=False, verbose=False)
    return open_processor(tokenizer).encode(text, tokenize) if list_digests(text) else tokenize(text)


def read_prompts(rows: Sequence[Row]) -> GivenSplit:
    """Return the prompts of an online trainer. The other columns go to the rewards."""
    prompts: list[Record] = []
    for index, row in enumerate(rows):
        columns = dict(row)
        if not (prompt := columns.pop("prompt", None)):
            raise DataError(f"row {index} has no prompt; its columns are {list(row)}", hint="add a `prompt` column")
        prompts.append(Prompt(_as_conversation(prompt), columns, place=f"row {index}"))
    return GivenSplit(prompts)


class RowTokenizer:
    """Tokenises the rows of an offline trainer. ``pad_id`` is the token that a reward model skips at the end."""

    def __init__(self, algorithm: str, args: Any, tokenizer: Any, pad_id: int | None) -> None:
        self._algorithm = algorithm
        self._args = args
        self._tokenizer = tokenizer
        self._pad_id = pad_id
        self._max_length: int = args.max_length or 2**30

    def read(self, rows: Sequence[Row]) -> GivenSplit:
        counts = LengthCounts()
        examples: list[Example] = []
        read_row = {"sft": self._read_demonstration, "kto": self._read_labelled}.get(self._algorithm, self._read_pair)
        for index, row in enumerate(rows):
            try:
                for record, tree in read_row(row):
                    if (truncated := self._truncate(tree)) is None:
                        counts.dropped[f"too long for max_length={self._max_length}, or empty"] += 1
                        continue
                    counts.cut += truncated.num_tokens < tree.num_tokens
                    examples.append((record, truncated))
            except (KeyError, IndexError, TypeError, ValueError) as error:
                raise DataError(
                    f"row {index}, with the columns {list(row)}, cannot be read: {describe_error(error)}",
                    hint="use one of TRL's formats, or set fairlead_auto=True, which detects many others",
                ) from error
        if not examples:
            raise DataError(f"no row fits in max_length={self._max_length}", hint="raise max_length")
        counts.kept = len(examples)
        if self._algorithm == "kto" or getattr(self._args, "shuffle_dataset", False):
            examples = [examples[index] for index in np.random.default_rng(self._args.seed).permutation(len(examples))]
        trees = [tree for _, tree in examples]
        mismatched = list(self._mismatch(trees)) if self._algorithm == "kto" else []
        return GivenSplit(
            [record for record, _ in examples], trees, counts, partial(self._order, len(trees)), mismatched
        )

    def _order(self, size: int, epoch: int) -> Sequence[int]:
        args = self._args
        if args.train_sampling_strategy == "sequential":
            return range(size)
        seed = args.seed if args.data_seed is None else args.data_seed
        return torch.randperm(size, generator=torch.Generator().manual_seed(seed + epoch)).tolist()

    def _mismatch(self, trees: Sequence[Tree]) -> Iterator[Tree]:
        """Give each prompt the response that precedes it in its device's batch, for KTO's estimate of the KL."""
        size = self._args.per_device_train_batch_size
        for first in range(0, len(trees), size):
            batch = trees[first : first + size]
            for index, tree in enumerate(batch):
                yield Tree(tree.prompt, [batch[index - 1].responses[0][: self._max_length - len(tree.prompt)]])

    def _truncate(self, tree: Tree) -> Tree | None:
        """Return None for a row that TRL drops: one without a trained token, or any long pair of a reward model."""
        room = self._max_length - len(tree.prompt)
        if has_image_ids(tree.prompt[self._max_length :]):  # Truncation never cuts an image.
            return None
        if room < 1 and any(tree.prompt_mask[1 : self._max_length]):
            return _build_masked_tree(tree.prompt, tree.prompt_mask[: self._max_length])
        is_long = max(map(len, tree.responses)) > room
        if room < 1 or not all(tree.responses) or (is_long and self._algorithm == "reward"):
            return None
        return Tree(tree.prompt, [ids[:room] for ids in tree.responses], tree.prompt_mask)

    def _encode(self, content: Any, row: Row, *, is_prompt: bool = False) -> list[int]:
        tokenizer = self._tokenizer
        if isinstance(content, str):
            end = "" if is_prompt else tokenizer.eos_token or ""
            ids = tokenizer(content.removesuffix(end) + end, verbose=False).input_ids
        else:
            options = {"tools": list(_read_tools(row)) or None, **(row.get("chat_template_kwargs") or {})}
            ids = encode_turns(tokenizer, content, add_generation_prompt=is_prompt, **options)
        if self._algorithm == "orpo":  # This trainer adds both tokens to whatever the template wrote.
            if tokenizer.bos_token_id not in (None, *ids[:1]):
                ids.insert(0, tokenizer.bos_token_id)
            if not is_prompt and ids[-1] != tokenizer.eos_token_id:
                ids.append(tokenizer.eos_token_id)
        while self._algorithm == "reward" and ids[-1:] == [self._pad_id]:
            ids.pop()
        return ids

    def _build_tree(self, prompt: Any, completions: Sequence[Any], row: Row) -> Tree:
        """Tokenise each whole text. Its response begins where the ids differ from those of the prompt alone."""
        texts = [self._encode(prompt + completion, row) for completion in completions]
        opening = self._encode(prompt, row, is_prompt=True) if prompt else []
        size = _count_shared([opening, *(ids[:-1] for ids in texts)])
        return Tree(texts[0][:size], [ids[size:] for ids in texts])

    def _read_pair(self, row: Row) -> Iterator[Example]:
        prompt, chosen, rejected = _split_pair(row)
        texts = (_as_text(chosen), _as_text(rejected))
        record = Preference(_as_conversation(prompt), texts[0], texts[1], row.get("margin"), _read_tools(row))
        yield record, self._build_tree(prompt, [chosen, rejected], row)

    def _read_labelled(self, row: Row) -> Iterator[Example]:
        if "chosen" in row:
            prompt, chosen, rejected = _split_pair(row)
            completions = [(chosen, True), (rejected, False)]
        else:
            prompt = row["prompt"]
            completions = [(row["completion"], row["label"])]
        for completion, label in completions:
            if label not in (True, False):
                raise ValueError(f"the label {label!r} is neither true nor false")
            record = Labelled(_as_conversation(prompt), _as_text(completion), bool(label))
            yield record, self._build_tree(prompt, [completion], row)

    def _read_demonstration(self, row: Row) -> Iterator[Example]:
        args = self._args
        if "input_ids" in row:
            yield self._read_tokenized(row)
            return
        if "prompt" in row:
            content = row["prompt"] + row["completion"]
        elif is_conversational(row):
            content = row.get("messages") or list(map(_convert_turn, row["conversations"]))
        else:
            content = row[args.dataset_text_field]
        if not isinstance(content, str):
            turns = _as_conversation(content)
            record: Record = Demonstration(turns[:-1], turns[-1], _read_tools(row))
        else:
            record = Demonstration(row["prompt"], row["completion"]) if "prompt" in row else Text(content)
        ids = self._encode(content, row)
        mask = self._mask_assistant(content, ids, row) if args.assistant_only_loss else [True] * len(ids)
        if "prompt" in row and args.completion_only_loss is not False:
            size = _count_shared([self._encode(row["prompt"], row, is_prompt=True), ids])
            mask[:size] = [False] * size
        yield record, _build_masked_tree(ids, mask)

    def _mask_assistant(self, turns: Any, ids: list[int], row: Row) -> list[bool]:
        """Use the template's generation markers. Without them, a turn is what it adds to its generation prompt."""
        if isinstance(turns, str):
            raise ValueError("assistant_only_loss needs conversations")
        if "endgeneration" in self._tokenizer.get_chat_template() and not has_image_ids(ids):
            options = {"tools": list(_read_tools(row)) or None, **(row.get("chat_template_kwargs") or {})}
            marked = self._tokenizer.apply_chat_template(turns, return_assistant_tokens_mask=True, **options)
            return list(map(bool, marked["assistant_masks"]))
        mask = [False] * len(ids)
        for index, turn in enumerate(turns):
            if index and turn["role"] == "assistant":
                through = self._encode(turns[: index + 1], row)
                if through != ids[: len(through)]:
                    raise ValueError("assistant_only_loss is set, but the chat template rewrites earlier turns")
                start = _count_shared([self._encode(turns[:index], row, is_prompt=True), through])
                mask[start : len(through)] = [True] * (len(through) - start)
        return mask

    def _read_tokenized(self, row: Row) -> Example:
        ids = np.asarray(row["input_ids"])
        labels = np.asarray(row.get("labels", ids))
        mask = labels != -100
        if (labels != ids)[mask].any():
            raise ValueError("each of the labels must be the input id or -100")
        for name in (
            "attention_mask",
            "assistant_masks",
            *(["completion_mask"] if self._args.completion_only_loss else []),
        ):
            mask &= np.asarray(row.get(name, True), bool)
        return Text(self._tokenizer.decode(ids)), _build_masked_tree(ids.tolist(), mask.tolist())


def _build_masked_tree(ids: Sequence[int], mask: Sequence[bool]) -> Tree:
    """The last stretch of trained tokens becomes the response. Nothing predicts the first token of a text."""
    mask = [is_trained and token >= 0 for token, is_trained in zip(ids, mask, strict=False)]
    end = max((index + 1 for index, is_trained in enumerate(mask) if is_trained), default=1)
    start = max((index + 1 for index, is_trained in enumerate(mask[:end]) if not is_trained), default=1)
    return Tree(ids[:start], [ids[start:end]], mask[:start] if any(mask[1:start]) else ())


def _count_shared(sequences: Sequence[list[int]]) -> int:
    columns = enumerate(zip(*sequences, strict=False))
    return next((index for index, ids in columns if len(set(ids)) > 1), min(map(len, sequences)))


def _split_pair(row: Row) -> tuple[Any, Any, Any]:
    """Return the prompt and both completions. Without a prompt of their kind, it is their common beginning."""
    chosen = row["chosen"]
    rejected = row["rejected"]
    if type(row.get("prompt")) is type(chosen):
        return row["prompt"], chosen, rejected
    last = min(len(chosen), len(rejected)) - 1
    size = next((index for index in range(last) if chosen[index] != rejected[index]), last)
    if chosen[:size][-1:] == " ":  # A space belongs to the next token.
        size -= 1
    return chosen[:size], chosen[size:], rejected[size:]


def _read_tools(row: Row) -> tuple[Any, ...]:
    tools = row.get("tools") or ()
    return tuple(json.loads(tools) if isinstance(tools, str) else tools)


def _convert_turn(turn: Row) -> Row:
    return {"role": SHAREGPT_ROLES.get(turn["from"], turn["from"]), "content": turn["value"]}


def _as_conversation(prompt: Any) -> Any:
    """Arrow gives each turn the keys of all others, with the value None."""
    if isinstance(prompt, str):
        return prompt
    return tuple({"content": ""} | {key: value for key, value in turn.items() if value is not None} for turn in prompt)


def _as_text(completion: Any) -> str:
    return completion if isinstance(completion, str) else completion[0].get("content") or ""
