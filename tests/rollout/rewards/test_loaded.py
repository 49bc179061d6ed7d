"""A reward model that the user has loaded, against transformers' own forward pass on one text at a time."""

from __future__ import annotations

import pytest
import torch
from tests.end_to_end.rows import PAIRS, SCRATCH, build_run_settings
from tests.rollout.rewards.classifiers import TEXTS, save_distilbert
from tests.tiny import CPU, build_tiny_base, build_tiny_models, build_tiny_tokenizer, randomize_weights
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models.saving.save import save_model
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rewards.loaded import LoadedReward
from fairlead.run.train import train
from fairlead.types import Prompt, Rollout

ROLLOUTS = [Rollout(Prompt("why?"), (3,), (4,), (-1.0,), True, text) for text in TEXTS]


def score(reward):
    return open_reward(reward, Renderer(build_tiny_tokenizer(), template="plain", max_length=128), device=CPU)(
        ROLLOUTS
    ).values


@pytest.fixture
def folder(tmp_path):
    trained = build_tiny_models(("reward",))
    randomize_weights(trained, 0.2)
    save_model(trained, tmp_path / "model", template="question-answer")
    return tmp_path / "model"


def test_a_loaded_reward_run_scores_like_its_folder(tmp_path):
    run = train(
        {"algorithm": "reward"}, build_run_settings("reward", tmp_path, **{"model.scratch": SCRATCH}), data=PAIRS
    )
    model = AutoModelForSequenceClassification.from_pretrained(run.path / "model")
    assert len(set(score(model))) == 3 and score(model) == pytest.approx(score(run), abs=1e-5)


@pytest.mark.parametrize("has_pad_token", [True, False])
def test_a_decoder_without_a_chat_template_reads_prompt_and_response(folder, has_pad_token):
    model, model_tokenizer = (
        AutoModelForSequenceClassification.from_pretrained(folder),
        AutoTokenizer.from_pretrained(folder),
    )
    model_tokenizer.chat_template = None
    if not has_pad_token:
        model.config.pad_token_id = None
    expected = [model(**model_tokenizer(f"why? {text}", return_tensors="pt")).logits.item() for text in TEXTS]
    assert score(LoadedReward(model, model_tokenizer)) == pytest.approx(expected, abs=1e-5)


def test_an_encoder_reads_a_text_pair_without_dropout(tmp_path):
    path = save_distilbert(tmp_path, num_labels=1)
    model, model_tokenizer = (
        AutoModelForSequenceClassification.from_pretrained(path),
        AutoTokenizer.from_pretrained(path),
    )
    with torch.no_grad():
        expected = [model(**model_tokenizer("why?", text, return_tensors="pt")).logits.item() for text in TEXTS]
    assert score(model.train()) == pytest.approx(expected, abs=1e-4)


def test_a_model_that_is_not_a_reward_model_is_rejected(tmp_path):
    with pytest.raises(ModelError, match="must be a sequence classifier, got a LlamaForCausalLM"):
        score(build_tiny_base().model)
    with pytest.raises(ModelError, match=r'must have one label, got 2\nhint: .*"label": NAME'):
        score(AutoModelForSequenceClassification.from_pretrained(save_distilbert(tmp_path)))


def test_a_missing_tokenizer_is_reported(tmp_path):
    model = AutoModelForSequenceClassification.from_pretrained(save_distilbert(tmp_path / "full", num_labels=1))
    model.save_pretrained(tmp_path / "bare")
    with pytest.raises(ModelError, match=r"cannot find the tokenizer .*bare\nhint: pass reward_tokenizer="):
        score(AutoModelForSequenceClassification.from_pretrained(tmp_path / "bare"))
