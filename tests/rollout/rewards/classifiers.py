"""A tiny sentiment classifier."""

from __future__ import annotations

import functools
from pathlib import Path
from typing import Any

import torch

TEXTS = ["the lamp flickers", "loose", "why does the lamp flicker: the fuse is loose, the lamp is loose"]
TRAINING = ["Question: why does the lamp flicker?\n\nAnswer: the fuse is loose."] * 20
SENTIMENTS = {0: "NEGATIVE", 1: "POSITIVE"}


@functools.cache
def _train_word_pieces() -> Any:
    from tokenizers import Tokenizer, models, normalizers, pre_tokenizers, processors, trainers

    names = ["[PAD]", "[UNK]", "[CLS]", "[SEP]"]
    backend = Tokenizer(models.WordPiece(unk_token="[UNK]"))
    backend.normalizer, backend.pre_tokenizer = normalizers.BertNormalizer(), pre_tokenizers.BertPreTokenizer()
    backend.train_from_iterator(
        TRAINING, trainers.WordPieceTrainer(vocab_size=80, special_tokens=names, show_progress=False)
    )
    backend.post_processor = processors.BertProcessing(("[SEP]", 3), ("[CLS]", 2))
    return backend


def _make_bert_tokenizer(longest: int) -> Any:
    from transformers import PreTrainedTokenizerFast

    return PreTrainedTokenizerFast(
        tokenizer_object=_train_word_pieces(),
        pad_token="[PAD]",
        unk_token="[UNK]",
        cls_token="[CLS]",
        sep_token="[SEP]",
        model_max_length=longest,
        model_input_names=["input_ids", "attention_mask"],
    )


def _save_classifier(folder: Path, config: Any, model_tokenizer: Any) -> str:
    """Save a classifier whose random weights are large enough to give texts different scores."""
    from transformers import AutoModelForSequenceClassification

    with torch.random.fork_rng(), torch.no_grad():
        torch.manual_seed(0)
        model = AutoModelForSequenceClassification.from_config(config)
        for parameter in model.parameters():
            parameter.add_(torch.randn_like(parameter) * 0.5)
    model.save_pretrained(folder)
    model_tokenizer.save_pretrained(folder)
    return str(folder)


def save_distilbert(folder: Path, longest: int = 64, **config: Any) -> str:
    from transformers import DistilBertConfig

    sizes = {"vocab_size": 80, "dim": 16, "hidden_dim": 32, "n_layers": 2, "n_heads": 2, "max_position_embeddings": 64}
    return _save_classifier(folder, DistilBertConfig(**sizes, **config), _make_bert_tokenizer(longest))
