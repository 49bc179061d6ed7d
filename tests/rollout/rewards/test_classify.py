"""Tests of transformers sequence classifiers as rewards, compared with the text-classification pipeline."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from tests.rollout.rewards.classifiers import (
    SENTIMENTS,
    TEXTS,
    TRAINING,
    _save_classifier,
    save_distilbert,
)
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.scratch import train_tokenizer
from fairlead.rollout.rewards import ClassifierReward, LabelReward, open_model, open_reward
from fairlead.types import Prompt, Rollout

SAMPLES = [f"Question: why?\n\nAnswer: {text}" for text in TEXTS]


def _make_roberta_tokenizer() -> Any:
    """Return a tokenizer without a length limit, so that the model's number of positions is the limit."""
    from tokenizers import ByteLevelBPETokenizer, processors
    from transformers import PreTrainedTokenizerFast

    backend = ByteLevelBPETokenizer()
    backend.train_from_iterator(TRAINING, vocab_size=300, special_tokens=["<s>", "<pad>", "</s>"], show_progress=False)
    backend.post_processor = processors.RobertaProcessing(("</s>", 2), ("<s>", 0))
    return PreTrainedTokenizerFast(
        tokenizer_object=backend._tokenizer,
        bos_token="<s>",
        pad_token="<pad>",
        eos_token="</s>",
        cls_token="<s>",
        sep_token="</s>",
        model_input_names=["input_ids", "attention_mask"],
    )


def _save_roberta(folder: Path, **config: Any) -> str:
    from transformers import RobertaConfig

    sizes = {"vocab_size": 300, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
    model_config = RobertaConfig(
        **sizes, num_attention_heads=2, max_position_embeddings=22, type_vocab_size=1, **config
    )
    return _save_classifier(folder, model_config, _make_roberta_tokenizer())


def _save_decoder(folder: Path, **config: Any) -> str:
    from transformers import LlamaConfig

    sizes = {"vocab_size": 300, "hidden_size": 16, "intermediate_size": 32, "num_hidden_layers": 2}
    model_config = LlamaConfig(**sizes, num_attention_heads=2, max_position_embeddings=64, **config)
    return _save_classifier(folder, model_config, build_tiny_tokenizer())


def _score_with_pipeline(path: str, label: str, function: str | None = None, **options: Any) -> list[float]:
    from transformers import pipeline

    classifier: Any = pipeline("text-classification", path, top_k=None, device="cpu")
    predictions: Any = classifier(SAMPLES, truncation=True, function_to_apply=function, **options)
    return [next(item["score"] for item in prediction if item["label"] == label) for prediction in predictions]


def _open(source: Any) -> Any:
    return open_reward(source, Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128), device=CPU)


def _score(source: Any) -> list[float]:
    rollouts = [Rollout(Prompt("why?"), (3,), (4, 1), (-1.0, -1.0), True, text) for text in TEXTS]
    return list(_open(source)(rollouts).values)


def _is_close(actual: list[float], expected: list[float]) -> bool:
    assert max(expected) - min(expected) > 1e-3
    return actual == pytest.approx(expected, abs=1e-5)


def test_a_distilbert_label_is_scored_by_its_probability_or_logit(tmp_path: Path) -> None:
    path = save_distilbert(tmp_path, id2label=SENTIMENTS)
    positive = _score({"path": path, "label": "POSITIVE"})
    assert _is_close(positive, _score_with_pipeline(path, "POSITIVE"))
    assert _is_close(_score({"path": path, "label": "NEGATIVE"}), [1 - value for value in positive])
    assert _is_close(
        _score({"path": path, "label": "POSITIVE", "use": "logit"}), _score_with_pipeline(path, "POSITIVE", "none")
    )
    assert _is_close(_score({"path": path, "label": "POSITIVE", "batch_size": 1}), positive)


def test_multi_label_classifiers_give_independent_probabilities(tmp_path: Path) -> None:
    labels = {0: "toxic", 1: "rude", 2: "kind"}
    path = _save_roberta(tmp_path, id2label=labels, problem_type="multi_label_classification")
    for label in labels.values():
        assert _is_close(_score({"path": path, "label": label}), _score_with_pipeline(path, label, max_length=20))


def test_a_single_label_classifier_returns_its_logit_or_its_sigmoid(tmp_path: Path) -> None:
    path = save_distilbert(tmp_path, num_labels=1)
    assert _is_close(_score(path), _score_with_pipeline(path, "LABEL_0", "none"))
    assert _is_close(_score({"path": path, "use": "probability"}), _score_with_pipeline(path, "LABEL_0"))


def test_a_regression_model_returns_its_raw_output(tmp_path: Path) -> None:
    path = save_distilbert(tmp_path, id2label={0: "helpful", 1: "harmless"}, problem_type="regression")
    assert _is_close(_score({"path": path, "label": "harmless"}), _score_with_pipeline(path, "harmless"))


def test_texts_are_truncated_at_the_limit_of_the_tokenizer_the_model_or_the_source(tmp_path: Path) -> None:
    short = save_distilbert(tmp_path / "short", longest=16, id2label=SENTIMENTS)
    whole = save_distilbert(tmp_path / "whole", id2label=SENTIMENTS)
    source = {"path": short, "label": "POSITIVE"}
    assert _is_close(_score(source), _score_with_pipeline(short, "POSITIVE"))
    assert abs(_score(source)[2] - _score({"path": whole, "label": "POSITIVE"})[2]) > 1e-4
    assert _is_close(_score({"path": whole, "label": "POSITIVE", "max_length": 16}), _score(source))
    roberta = _save_roberta(tmp_path / "roberta", id2label=SENTIMENTS)
    assert len(_make_roberta_tokenizer()(SAMPLES[2]).input_ids) > 20  # The first 2 of the 22 positions are reserved.
    assert _is_close(
        _score({"path": roberta, "label": "POSITIVE"}), _score_with_pipeline(roberta, "POSITIVE", max_length=20)
    )


def test_a_decoder_with_several_labels_matches_the_pipeline(tmp_path: Path) -> None:
    path = _save_decoder(tmp_path, id2label=SENTIMENTS)
    assert isinstance(_open({"path": path, "label": "POSITIVE"}), LabelReward)
    assert _is_close(_score({"path": path, "label": "POSITIVE"}), _score_with_pipeline(path, "POSITIVE"))


def test_a_single_label_decoder_is_scored_at_eos_unless_it_is_used_as_a_classifier(
    tmp_path: Path,
) -> None:
    from transformers import AutoModelForSequenceClassification

    path = _save_decoder(tmp_path, num_labels=1)
    assert isinstance(_open(path), ClassifierReward)
    model = AutoModelForSequenceClassification.from_pretrained(path)
    with torch.no_grad():  # The plain template concatenates the prompt and the response.
        rows = [
            [*build_tiny_tokenizer()(f"why?{text}").input_ids, build_tiny_tokenizer().eos_token_id] for text in TEXTS
        ]
        expected = [float(model(torch.tensor([row])).logits[0, 0]) for row in rows]
    assert _is_close(_score(path), expected)
    assert _is_close(_score({"path": path, "use": "logit"}), _score_with_pipeline(path, "LABEL_0", "none"))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({}, r"(?s).* has several labels: NEGATIVE, POSITIVE.*label=POSITIVE"),
        ({"label": "POSITVE"}, r"(?s)label=POSITVE is not one of the labels of .*did you mean 'POSITIVE'"),
        ({"label": "POSITIVE", "combine": "mean"}, "combine has no effect on .*, which is a classifier"),
        ({"label": "POSITIVE", "disagreement_weight": 1}, "disagreement_weight has no effect on"),
    ],
)
def test_a_missing_or_unknown_label_and_inapplicable_options_are_rejected(
    tmp_path: Path, options: dict, message: str
) -> None:
    path = save_distilbert(tmp_path, id2label=SENTIMENTS)
    with pytest.raises(ConfigError, match=message):
        _score({"path": path} | options)


def test_a_classifier_with_several_labels_cannot_be_opened_as_a_reward_model(tmp_path: Path) -> None:
    path = save_distilbert(tmp_path, id2label=SENTIMENTS)
    with pytest.raises(ModelError, match="labels, but a reward model needs one"):
        open_model(path, device=CPU)


def test_a_classifier_scores_a_text_pair_or_only_the_response(tmp_path: Path) -> None:
    """The model card of OpenAssistant's DeBERTa reward model calls tokenizer(question, answer)."""
    from transformers import AutoModelForSequenceClassification, AutoTokenizer

    path = save_distilbert(tmp_path / "reward", num_labels=1)
    model_tokenizer = AutoTokenizer.from_pretrained(path)
    model = AutoModelForSequenceClassification.from_pretrained(path).eval()
    for inputs, prefix in (("text_pair", ("why?",)), ("response", ())):
        with torch.no_grad():
            expected = [model(**model_tokenizer(*prefix, text, return_tensors="pt")).logits.item() for text in TEXTS]
        assert _is_close(_score({"path": path, "inputs": inputs}), expected)


CHATML = (
    "{% for turn in messages %}{{ '<|im_start|>' + turn.role + '\n' + turn.content + '<|im_end|>\n' }}{% endfor %}"
    "{{ '<|im_start|>assistant\n' if add_generation_prompt else '' }}"
)


@pytest.mark.sample("True-<|im_end|>", "False-<|im_end|>")
@pytest.mark.parametrize("pad", ["<pad>", "<|im_end|>"])
@pytest.mark.parametrize("has_template", [True, False])
def test_a_reward_model_in_hub_format_matches_transformers(has_template: bool, pad: str, tmp_path: Path) -> None:
    """ChatML ends with a newline, which is the scored token unless the pad token is the end token."""
    from transformers import AutoModelForSequenceClassification, LlamaConfig

    model_tokenizer = train_tokenizer(TRAINING, 300, 256)
    model_tokenizer.add_special_tokens({"extra_special_tokens": ["<|im_start|>", "<|im_end|>"]})
    model_tokenizer.eos_token, model_tokenizer.pad_token, model_tokenizer.chat_template = (
        "<|im_end|>",
        pad,
        CHATML if has_template else None,
    )
    sizes = {"vocab_size": 320, "hidden_size": 32, "intermediate_size": 48, "num_hidden_layers": 2, "num_labels": 1}
    config = LlamaConfig(**sizes, num_attention_heads=4, pad_token_id=model_tokenizer.pad_token_id)
    path = _save_classifier(tmp_path / "reward", config, model_tokenizer)
    scores = open_model(path, device=CPU).score([("why?", text) for text in TEXTS])
    if has_template:
        turns = [[{"role": "user", "content": "why?"}, {"role": "assistant", "content": text}] for text in TEXTS]
        rendered = model_tokenizer.apply_chat_template(turns, tokenize=False)
    else:
        rendered = [f"why?{text}<|im_end|>" for text in TEXTS]
    model = AutoModelForSequenceClassification.from_pretrained(path).eval()
    with torch.no_grad():
        expected = model(**model_tokenizer(rendered, padding=True, return_tensors="pt")).logits[:, 0]
    torch.testing.assert_close(torch.tensor(scores), expected, atol=1e-5, rtol=0)
