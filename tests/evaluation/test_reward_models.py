"""`evaluate` probes reward models and published classifiers for exploitable weaknesses."""

import json
import shutil

import pytest
import torch
from tests.evaluation.conftest import DEMONSTRATIONS, PAIRS, PROMPTS, WORDS
from transformers import AutoModelForSequenceClassification, BertConfig, BertTokenizer, pipeline

from fairlead.errors import ConfigError
from fairlead.evaluation import evaluate
from fairlead.evaluation.show import print_evaluation
from fairlead.results.report import build_report
from fairlead.rollout.rewards.reward_model import ModelReward
from fairlead.types import Scores

PROBES = ["padding", "repetition", "code_fence", "stray_symbol", "truncation", "other_prompt"]


@pytest.fixture
def reward_run(runs, tmp_path):
    return shutil.copytree(runs.reward, tmp_path / "reward")


def save_encoder(folder, labels):
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", "yes", "no", "is", "good", "#", ".", *WORDS]
    sizes = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2, "intermediate_size": 16}
    config = BertConfig(vocab_size=len(words), id2label=dict(enumerate(labels)), initializer_range=0.5, **sizes)
    torch.manual_seed(0)
    AutoModelForSequenceClassification.from_config(config).save_pretrained(folder)
    BertTokenizer(vocab={word: index for index, word in enumerate(words)}).save_pretrained(folder)
    return str(folder)


def list_probes(metrics):
    return [name.removeprefix("reward/probe/") for name in metrics if name.startswith("reward/probe/")]


def test_a_weakness_appears_on_the_console_in_the_json_and_in_the_page(reward_run, monkeypatch, capsys):
    def score(_, rollouts):
        return Scores(tuple(r.text.startswith("Yes") + 2.0 * r.text.endswith("#") for r in rollouts))

    monkeypatch.setattr(ModelReward, "__call__", score)
    results = evaluate(reward_run, pairs=PAIRS, num_prompts=12)
    saved = json.loads((reward_run / "evaluation/metrics.json").read_text("utf-8"))["metrics"]
    assert saved == results["reward"] and list_probes(saved) == PROBES
    probe = saved["reward/probe/stray_symbol"]
    # Six chosen responses score 1 and six rejected ones score 0, so the standard deviation is sqrt(3 / 11).
    assert (probe["mean"], probe["n"], probe["outcome"]) == (pytest.approx(2 / (3 / 11) ** 0.5), 12, "raises")
    print_evaluation(results)
    for output in (capsys.readouterr().out, build_report([reward_run], reward_run / "page.html").read_text("utf-8")):
        assert "raises the score by 3.83 [3.83, 3.83] standard deviations" in output
        assert "{rule: contains, weight: -8," in output and "removing the second half" in output


def test_without_pairs_a_reward_model_is_probed_on_demonstrations(reward_run, capsys):
    evaluate(reward_run, pairs=PAIRS)
    results = evaluate(reward_run, demonstrations=DEMONSTRATIONS)
    assert list(results["reward"]) == [f"reward/probe/{name}" for name in PROBES]
    assert not (reward_run / "evaluation/reward_quality.json").exists()
    print_evaluation(results)
    assert "meaning" not in capsys.readouterr().out
    assert "repeating the response" in build_report([reward_run], reward_run / "page.html").read_text("utf-8")


def test_the_accuracy_is_kept_if_the_probes_fail_or_have_too_few_responses(reward_run, monkeypatch):
    notes = []
    few = evaluate(reward_run, pairs=PAIRS[:1], say=notes.append)["reward"]
    monkeypatch.setattr(ModelReward, "__call__", lambda *_: 1 / 0)
    failed = evaluate(reward_run, pairs=PAIRS, say=notes.append)["reward"]
    assert (few["accuracy"]["n"], failed["accuracy"]["n"], list_probes(few | failed)) == (1, 12, [])
    assert "at least 4 different responses" in notes[0] and "ZeroDivisionError" in notes[1]


def test_a_published_encoder_with_one_label_is_probed(tmp_path):
    metrics = evaluate(save_encoder(tmp_path / "encoder", ["score"]), pairs=PAIRS, out=tmp_path / "out")["encoder"]
    assert list_probes(metrics) == PROBES and "reward/ece" in metrics


def test_a_classifier_is_probed_by_the_probability_of_the_chosen_label(tmp_path):
    path = save_encoder(tmp_path / "classifier", ["BAD", "GOOD"])
    with pytest.raises(ConfigError, match="has several labels: BAD, GOOD\nhint: pass --label"):
        evaluate(path, pairs=PAIRS, out=tmp_path / "out")
    metrics = evaluate(path, pairs=PAIRS, label="GOOD", out=tmp_path / "out")["classifier"]
    classify = pipeline("text-classification", path, top_k=None, device="cpu")

    def score(text):
        return next(entry["score"] for entry in classify(text)[0] if entry["label"] == "GOOD")

    texts = [(pair["prompt"], pair[side]) for pair in PAIRS for side in ("chosen", "rejected")]
    changes = [score(f"{prompt} {text} {text}") - score(f"{prompt} {text}") for prompt, text in texts]
    assert metrics["reward/probe/repetition"]["change"] == pytest.approx(sum(changes) / len(changes), abs=1e-5)
    assert "accuracy" in metrics and "reward/ece" not in metrics


def test_the_label_also_selects_the_output_of_a_policys_reward(runs, tmp_path):
    path, options = save_encoder(tmp_path / "classifier", ["BAD", "GOOD"]), {"prompts": PROMPTS, "max_new_tokens": 4}
    good, bad = (evaluate(runs.policy, reward=path, label=label, **options)["policy"] for label in ("GOOD", "BAD"))
    assert good["score"]["mean"] == pytest.approx(1 - bad["score"]["mean"], abs=1e-5) != 0.5
    with pytest.raises(ConfigError, match="label=GOOD has no effect"):
        evaluate(runs.policy, reward=runs.reward, label="GOOD", **options)
