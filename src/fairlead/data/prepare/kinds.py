"""Lists the data sets that `prepare` supports, with their sources, licences and converters."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from fnmatch import fnmatch
from functools import partial
from pathlib import Path
from typing import Annotated, Any

from pydantic import Field

from fairlead.data.prepare import parsers, stack_exchange
from fairlead.data.prepare.arithmetic import ArithmeticOptions, write_problems
from fairlead.data.prepare.kind import Kind, PublishedSource, Say
from fairlead.data.prepare.parsers import MathOptions, PairOptions, ReviewOptions
from fairlead.data.prepare.rows import open_outputs
from fairlead.data.prepare.sets import SetOptions, write_set
from fairlead.data.prepare.walks import WalkOptions, write_walks
from fairlead.data.reading import hh
from fairlead.data.reading.text import find_text_files, read_documents
from fairlead.data.sources import Counts, find_files, get_format_suffix
from fairlead.data.splitting.splits import assign_split
from fairlead.errors import DataError


@dataclass(frozen=True, slots=True)
class HHOptions:
    heldout: Annotated[float, Field(ge=0, le=1)] = 0.15
    """The fraction of conversations to hold out for evaluation. The rest are used for every stage."""
    pretrain_on_chosen: bool = True
    """Whether to add the chosen training transcripts to the pretraining file. If false, that file has only the
    --text documents, so a model pretrained on it has seen no response from any cross-validation fold.
    """


def _find_hh_files(path: Path) -> list[Path]:
    """Find the HH-RLHF files, except the red-team attempts, which are not pairs."""

    def accepts(file: Path) -> bool:
        return get_format_suffix(file) == ".jsonl" and file.parent.name != "red-team-attempts"

    return find_files(path, accepts, ".jsonl or .jsonl.gz files")


def _write_hh(paths: Sequence[Path], folder: Path, options: HHOptions, seed: int, say: Say) -> dict[str, Any]:
    """Write HH-RLHF. The split depends on the first user turn, because its prompts can be prefixes of each other."""
    counts = Counts()
    splits = Counter[str]()
    shares = {"train": 1 - options.heldout, "heldout": options.heldout}
    with open_outputs(folder) as outputs:
        for prompt, chosen, rejected in hh.read_pairs(paths, counts):
            split = assign_split(prompt[0]["content"], shares, seed)
            splits[split] += 1
            prefix = "heldout_" if split == "heldout" else ""
            outputs.add(f"{prefix}sft", {"prompt": prompt, "response": chosen})
            outputs.add(f"{prefix}preference", {"prompt": prompt, "chosen": chosen, "rejected": rejected})
            outputs.add(f"{prefix}prompts", {"prompt": prompt})
            if split == "train" and options.pretrain_on_chosen:
                outputs.add("pretrain", {"text": hh.format_transcript(prompt, chosen)})
    return counts.as_dict() | {"splits": dict(sorted(splits.items())), "equal_rows_merged": dict(outputs.merged)}


@dataclass(frozen=True, slots=True)
class TextOptions:
    heldout: Annotated[float, Field(ge=0, le=1)] = 0.05
    """The fraction of documents to hold out for evaluation, selected by a hash."""
    max_characters: Annotated[int, Field(ge=1)] = 4000
    """The maximum length of a document. Longer texts are split, at blank lines if possible."""


def _write_text(paths: Sequence[Path], folder: Path, options: TextOptions, seed: int, say: Say) -> dict[str, Any]:
    counts = Counts()
    splits = Counter[str]()
    shares = {"train": 1 - options.heldout, "heldout": options.heldout}
    with open_outputs(folder) as outputs:
        for document in read_documents(paths, counts, max_characters=options.max_characters):
            split = assign_split(document["text"], shares, seed)
            splits[split] += 1
            outputs.add("heldout_pretrain" if split == "heldout" else "pretrain", document)
    return counts.as_dict() | {"splits": dict(sorted(splits.items())), "equal_rows_merged": dict(outputs.merged)}


def _make_file_finder(*patterns: str) -> Callable[[Path], list[Path]]:
    """Return a function that finds the files matching the patterns, and checks that no shard is missing."""

    def find(path: Path) -> list[Path]:
        files = find_files(path, lambda file: any(fnmatch(file.name, p) for p in patterns), " or ".join(patterns))
        names = [(file.parent, re.fullmatch(r"(.*-)\d{5}-of-(\d{5}).*", file.name)) for file in files if path.is_dir()]
        parts = Counter((parent, name[1], int(name[2])) for parent, name in names if name)
        for (parent, name, total), number in parts.items():
            if number < total:
                raise DataError(
                    f"{parent} contains only {number} of the {total} parts of {name}*",
                    "download the missing parts; running the command without --from resumes the download",
                )
        return files

    return find


def _get_splits_by_folder(file: Path) -> tuple[str, ...]:
    """Return the split of a stack-exchange-paired file. It depends on the folder, as every file is named train."""
    return ("heldout",) if file.parent.name == "evaluation" else ("train",)


def _make_hub_source(name: str, *files: str, checksums: dict[str, str] | None = None) -> PublishedSource:
    return PublishedSource(f"https://huggingface.co/datasets/{name}", name, files, checksums or {})


KINDS = {
    kind.name: kind
    for kind in (
        Kind(
            "hh-rlhf",
            "preferences between two assistant responses, for helpfulness and harmlessness (Bai et al. 2022)",
            _make_hub_source("Anthropic/hh-rlhf", "harmless-base/*.jsonl.gz", "helpful-*/*.jsonl.gz"),
            "MIT",
            HHOptions,
            _find_hh_files,
            _write_hh,
        ),
        Kind(
            "stack-exchange",
            "data dumps: questions with two or more answers, scored by votes (Askell et al. 2021)",
            PublishedSource("https://archive.org/details/stackexchange"),
            "CC BY-SA 4.0, 3.0 or 2.5 by date of post: name the author and link the post",
            stack_exchange.StackExchangeOptions,
            stack_exchange.posts_files,
            stack_exchange.write,
        ),
        Kind(
            "stack-exchange-paired",
            "questions with a better and a worse answer, used to train StackLLaMA (Beeching et al. 2023)",
            _make_hub_source("lvwerra/stack-exchange-paired", "data/*/*.parquet"),
            "CC BY-SA 4.0, that of the posts: name the author and link the post",
            SetOptions,
            _make_file_finder("*.parquet", "*.jsonl", "*.json"),
            partial(write_set, parsers.parse_paired_answers, parts=_get_splits_by_folder),
        ),
        Kind(
            "ultrafeedback",
            "instructions with two of four responses scored by GPT-4, used to train Zephyr (Cui et al. 2023)",
            _make_hub_source("HuggingFaceH4/ultrafeedback_binarized", "data/*_prefs-*.parquet"),
            "MIT",
            PairOptions,
            _make_file_finder("*_prefs-*.parquet", "*.jsonl", "*.json"),
            partial(write_set, parsers.parse_pair),
        ),
        Kind(
            "alpaca-eval",
            "pairs of responses to 805 instructions, judged by GPT-4 (Li et al. 2023)",
            PublishedSource("https://github.com/tatsu-lab/alpaca_eval/tree/main/results"),
            "CC BY-NC 4.0",
            SetOptions,
            _make_file_finder("*annotations.json"),
            partial(write_set, parsers.parse_pair, parts=lambda file: ("train",)),
            research_only=True,
        ),
        Kind(
            "alpaca",
            "52,002 instructions with responses from text-davinci-003 (Taori et al. 2023)",
            _make_hub_source("tatsu-lab/alpaca", "data/*.parquet"),
            "CC BY-NC 4.0",
            SetOptions,
            _make_file_finder("*alpaca_data*.json", "*.parquet"),
            partial(write_set, parsers.parse_demonstration),
            research_only=True,
        ),
        Kind(
            "gsm8k",
            "grade-school mathematics problems with solutions that end in a number (Cobbe et al. 2021)",
            _make_hub_source("openai/gsm8k", "main/*.parquet", checksums={
                "train.jsonl": "sha256:17f347dc51477c50d4efb83959dbb7c56297aba886e5544ee2aaed3024813465",
                "test.jsonl": "sha256:3730d312f6e3440559ace48831e51066acaca737f6eabec99bccb9e4b3c39d14",
            }),
            "MIT",
            MathOptions,
            _make_file_finder("train.jsonl", "test.jsonl", "train-*.parquet", "test-*.parquet"),
            partial(write_set, parsers.parse_math_problem),
        ),
        Kind(
            "imdb",
            "film reviews with sentiment labels (Maas et al. 2011)",
            _make_hub_source("stanfordnlp/imdb", "plain_text/*.parquet", checksums={
                "aclImdb_v1.tar.gz": "md5:7c2ac02c03563afcf9b574c7e56c153a",
            }),
            "none stated: for research, with citation; the reviews belong to their authors",
            ReviewOptions,
            _make_file_finder("aclImdb*.tar.gz", "*.parquet"),
            partial(write_set, parsers.parse_review),
            research_only=True,
        ),
        Kind(
            "rt-polarity",
            "sentences from film reviews with sentiment labels (Pang and Lee 2005)",
            _make_hub_source("cornell-movie-review-data/rotten_tomatoes", "*.parquet"),
            "CC BY 4.0, as its authors state",
            ReviewOptions,
            _make_file_finder("rt-polarity.pos", "rt-polarity.neg", "*.parquet"),
            partial(write_set, parsers.parse_review),
        ),
        Kind(
            "text",
            "your own plain text for pretraining: .txt files in any encoding, or the text field of .jsonl files",
            PublishedSource(""),
            "yours to know",
            TextOptions,
            find_text_files,
            _write_text,
        ),
        Kind(
            "random-walks",
            "generated walks on a small graph that should reach a goal node; trlX's toy task for testing algorithms",
            PublishedSource("https://github.com/CarperAI/trlx/tree/main/examples/randomwalks"),
            "none needed: numbers drawn by a program",
            WalkOptions,
            None,
            write_walks,
        ),
        Kind(
            "arithmetic",
            "generated sums whose responses end in a number, as in GSM8K; some are solved step by step",
            PublishedSource(""),
            "none needed: numbers drawn by a program",
            ArithmeticOptions,
            None,
            write_problems,
        ),
    )
}  # fmt: skip
"""The supported data sets by name, in the order in which they are listed."""
