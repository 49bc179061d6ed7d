"""Tests of rewards with several components: multi-head models, ensembles of runs and weighted lists."""

from __future__ import annotations

import json
import math
import statistics
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import CPU, build_tiny_base, build_tiny_models, build_tiny_tokenizer, randomize_weights

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError, TrainingError
from fairlead.models.heads import RewardHeads
from fairlead.models.loading.load import Base
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.rewards import EnsembleReward, RoleReward, open_model, open_reward, shared_reward
from fairlead.types import Prompt, Rollout, Scores

NAMES = ("a", "b", "c")
ENSEMBLE = RewardHeads("ensemble", NAMES, "mean-minus-disagreement")
ATTRIBUTES = RewardHeads("attributes", NAMES, "mean", (0.5, 0.25, -1.0))
SECTION = AdapterSection(rank=4)
TEXTS = [("why?", "the fuse"), ("why?", "a lamp flickers"), ("the lamp?", "loose")]


def _make_rollouts() -> list[Rollout]:
    return [_make_rollout(prompt, text) for prompt, text in TEXTS]


def _make_rollout(prompt: str, text: str) -> Rollout:
    ids = _make_renderer().response_ids([(prompt, text)])[0]
    return Rollout(Prompt(prompt), (3,), ids, (-1.0,) * len(ids), True, text)


def _make_renderer() -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="question-answer", max_length=128)


def _score(source: Any, **options: Any) -> Scores:
    return open_reward(source, _make_renderer(), device=CPU, **options)(_make_rollouts())


def _save_run(folder: Path, heads: RewardHeads | None, seed: int = 3) -> str:
    """Save a finished reward run that contains a full model."""
    trained = build_tiny_models(("reward",), reward_heads=heads)
    randomize_weights(trained, 0.2, seed)
    save_model(trained, folder / "model", template="question-answer")
    return str(folder)


def _save_adapter_run(folder: Path, path: Path, heads: RewardHeads | None = None, seed: int = 3) -> str:
    """Save a finished run with an adapter for the base model at ``path``, creating that model if necessary."""
    if not path.is_dir():
        start = build_tiny_base()
        start.model.config._attn_implementation = "sdpa"
        start.model.save_pretrained(path)
        start.tokenizer.save_pretrained(path)
    trained = Models(_load(path), ("reward",), adapter=SECTION, reward_heads=heads)
    randomize_weights(trained, 0.2, seed)
    save_model(trained, folder / "model", template="question-answer")
    return str(folder)


def _load(path: Path, adapter: AdapterSection | None = None) -> Base:
    return load_base(ModelSection(path=str(path), adapter=adapter), build_tiny_tokenizer(), None, seed=0, device=CPU)


def _score_with_transformers(folder: str) -> list[list[float]]:
    """Return the score of each head, computed with transformers only."""
    from transformers import AutoModelForSequenceClassification

    model = AutoModelForSequenceClassification.from_pretrained(f"{folder}/model")
    return [_compute_logits(model, prompt, text) for prompt, text in TEXTS]


def _score_with_peft(path: Path, folder: str) -> list[list[float]]:
    """Return the score of each head, computed with transformers and peft only."""
    from peft import PeftModel
    from transformers import AutoModelForSequenceClassification

    classifier = AutoModelForSequenceClassification.from_pretrained(path, num_labels=len(NAMES))
    model = PeftModel.from_pretrained(classifier, f"{folder}/model")
    return [_compute_logits(model, prompt, text) for prompt, text in TEXTS]


def _compute_logits(model: Any, prompt: str, text: str) -> list[float]:
    row = [
        *build_tiny_tokenizer()(f"Question: {prompt}\n\nAnswer: {text}").input_ids,
        build_tiny_tokenizer().eos_token_id,
    ]
    with torch.no_grad():
        return model(torch.tensor([row])).logits[0].tolist()


def _is_close(actual: Any, expected: Any) -> bool:
    return actual == pytest.approx(expected, abs=2e-5)


# --- heads of one model --------------------------------------------------------------------------------------------


def test_an_ensemble_scores_the_mean_of_its_heads_minus_their_disagreement(tmp_path: Path) -> None:
    path = _save_run(tmp_path, ENSEMBLE)
    head_scores = _score_with_transformers(path)
    scores = _score(path)
    spread = [statistics.pstdev(row) for row in head_scores]
    assert min(spread) > 0.05
    assert _is_close(
        scores.values, [statistics.mean(row) - penalty for row, penalty in zip(head_scores, spread, strict=True)]
    )
    assert set(scores.parts) == {*NAMES, "disagreement"}
    assert _is_close(scores.parts["disagreement"], spread)
    for number, name in enumerate(NAMES):
        assert _is_close(scores.parts[name], [row[number] for row in head_scores])
    matrix = open_model(path, device=CPU).matrix(TEXTS)
    assert matrix.shape == (3, 3) and matrix.dtype == torch.float32
    assert _is_close(matrix.flatten().tolist(), [value for row in head_scores for value in row])
    assert _is_close(open_model(path, device=CPU).score(TEXTS), scores.values)


def test_a_source_can_override_how_the_heads_are_combined(tmp_path: Path) -> None:
    path = _save_run(tmp_path, ENSEMBLE)
    head_scores = _score_with_transformers(path)
    assert _is_close(_score({"path": path, "combine": "minimum"}).values, list(map(min, head_scores)))
    assert _is_close(_score({"path": path, "combine": "mean"}).values, list(map(statistics.mean, head_scores)))
    expected = [statistics.mean(row) - 3 * statistics.pstdev(row) for row in head_scores]
    assert _is_close(_score({"path": path, "disagreement_weight": 3}).values, expected)


def test_attribute_heads_are_weighted_or_selected_by_label(tmp_path: Path) -> None:
    path = _save_run(tmp_path, ATTRIBUTES)
    head_scores = _score_with_transformers(path)
    scores = _score(path)
    assert _is_close(scores.values, [0.5 * a + 0.25 * b - c for a, b, c in head_scores])
    assert set(scores.parts) == set(NAMES)
    assert _is_close(_score({"path": path, "label": "b"}).values, [b for _, b, _ in head_scores])


def test_a_multi_head_adapter_scores_the_same_shared_and_separately_loaded(tmp_path: Path) -> None:
    path = tmp_path / "base"
    reward = _save_adapter_run(tmp_path / "reward", path, ENSEMBLE)
    shared, _ = shared_reward([{"rule": "length"}, {"path": reward}], ModelSection(path=str(path), adapter=SECTION))
    policy = Models(_load(path, SECTION), ("policy", "reference"), adapter=SECTION, reward=shared)
    randomize_weights(policy, 0.3)
    head_scores = _score_with_peft(path, reward)
    reward_fn = open_reward({"path": reward, "combine": "minimum"}, _make_renderer(), device=CPU, models=policy)
    assert isinstance(reward_fn, RoleReward)
    assert _is_close(reward_fn(_make_rollouts()).values, list(map(min, head_scores)))
    assert _is_close(_score({"path": reward, "combine": "minimum"}).values, list(map(min, head_scores)))


@pytest.mark.parametrize(
    ("options", "message"),
    [
        ({"label": "d"}, r"(?s)has no head 'd'; its heads are a, b, c"),
        ({"use": "logit"}, r"use=logit does not apply to .*: the combined score"),
        ({"label": "a", "combine": "mean"}, r"label=a selects one head .*, so there is nothing to combine"),
        ({"disagreement_weight": 2}, r"(?s)no effect on .*combine=mean.*combine=mean-minus-disagreement"),
    ],
)
def test_an_option_that_does_not_apply_to_the_heads_is_rejected(tmp_path: Path, options: dict, message: str) -> None:
    path = _save_run(tmp_path, ATTRIBUTES)
    with pytest.raises(ConfigError, match=message):
        _score({"path": path} | options)


@pytest.mark.parametrize("option", [{"label": "reward"}, {"combine": "mean"}, {"disagreement_weight": 1}])
def test_a_single_head_reward_rejects_multi_head_options(tmp_path: Path, option: dict) -> None:
    path = _save_run(tmp_path, None)
    with pytest.raises(ConfigError, match=f"{next(iter(option))} has no effect on .*, which has a single head"):
        _score({"path": path} | option)


def test_the_probability_of_a_trained_reward_is_the_sigmoid_of_its_score(tmp_path: Path) -> None:
    path = _save_run(tmp_path, None)
    logits = _score(path).values
    assert _is_close(_score({"path": path, "use": "probability"}).values, [1 / (1 + math.exp(-x)) for x in logits])
    assert _is_close(_score({"path": path, "use": "logit"}).values, logits)


def test_a_model_whose_head_count_differs_from_its_metadata_is_rejected(tmp_path: Path) -> None:
    path = _save_run(tmp_path, ENSEMBLE)
    file = tmp_path / "model" / "fairlead.json"
    meta = json.loads(file.read_text())
    file.write_text(json.dumps(meta | {"heads": meta["heads"] | {"names": ["a", "b"]}}))
    with pytest.raises(ModelError, match="has 3 labels, but a reward model needs 2: a, b"):
        _score(path)


def test_a_nan_score_is_reported_with_its_source_and_sample(tmp_path: Path) -> None:
    trained = build_tiny_models(("reward",))
    randomize_weights(trained, 0.2)
    with torch.no_grad():
        trained.heads["reward"].get_parameter("linear.weight").fill_(float("nan"))
    save_model(trained, tmp_path / "run" / "model", template="question-answer")
    with pytest.raises(TrainingError, match="the reward run returned nan for the sample 'the fuse'"):
        _score(str(tmp_path / "run"))
    with pytest.raises(TrainingError, match="the reward mine returned nan for the sample 'the fuse'"):
        _score({"path": str(tmp_path / "run"), "name": "mine"})
    with pytest.raises(TrainingError, match="the reward run returned nan for the sample number 0"):
        open_model(str(tmp_path / "run"), device=CPU).score(TEXTS)


def test_max_length_truncates_from_the_left_and_batch_size_does_not_change_scores(tmp_path: Path) -> None:
    path = _save_run(tmp_path, None)
    full = _score(path).values
    assert _is_close(_score({"path": path, "batch_size": 1}).values, full)
    assert _is_close(_score({"path": path, "max_length": 200}).values, full)
    truncated = _score({"path": path, "max_length": 4}).values
    ids = open_model(path, device=CPU).ids(TEXTS)
    assert _is_close(truncated, open_model(path, device=CPU).score_ids([row[-4:] for row in ids]))
    assert abs(truncated[0] - full[0]) > 1e-3


# --- ensembles of separately trained runs --------------------------------------------------------------------------


def test_separately_trained_runs_form_an_ensemble(tmp_path: Path) -> None:
    paths = [
        _save_run(tmp_path / "one", None, 3),
        _save_run(tmp_path / "two", None, 4),
        _save_run(tmp_path / "three", None, 5),
    ]
    single = [[row[0] for row in _score_with_transformers(path)] for path in paths]
    rows = list(zip(*single, strict=True))
    source = {"path": paths, "combine": "mean-minus-disagreement", "disagreement_weight": 0.5, "name": "three judges"}
    reward_fn = open_reward(source, _make_renderer(), device=CPU)
    assert isinstance(reward_fn, EnsembleReward) and reward_fn.name == "three judges"
    scores = reward_fn(_make_rollouts())
    assert _is_close(scores.values, [statistics.mean(row) - 0.5 * statistics.pstdev(row) for row in rows])
    assert _is_close(scores.parts["disagreement"], list(map(statistics.pstdev, rows)))
    assert set(scores.parts) == {"one", "two", "three", "disagreement"} and _is_close(scores.parts["two"], single[1])
    assert _is_close(_score({"path": paths}).values, list(map(statistics.mean, rows)))
    assert _is_close(_score({"path": paths, "combine": "minimum"}).values, list(map(min, rows)))


@pytest.mark.slow
def test_the_first_compatible_reward_shares_the_base_model_of_the_policy(tmp_path: Path) -> None:
    path = tmp_path / "base"
    full_model, one = _save_run(tmp_path / "whole", None), _save_adapter_run(tmp_path / "one", path)
    two = _save_adapter_run(tmp_path / "two", path, seed=5)
    section = ModelSection(path=str(path), adapter=SECTION)
    source = ["rule:length", full_model, {"path": [one, two]}]
    adapter, reason = shared_reward(source, section)
    assert adapter is not None and adapter.path == Path(one) / "model" and not reason
    policy = Models(_load(path, SECTION), ("policy",), adapter=SECTION, reward=adapter)
    reward_fn = open_reward({"path": [one, two]}, _make_renderer(), device=CPU, models=policy)
    assert _is_close(reward_fn(_make_rollouts()).values, _score({"path": [one, two]}).values)
    assert shared_reward(["rule:length", len, "m:f", {"url": "http://h"}], section) == (None, "")
    assert shared_reward(None, section) == (None, "")
    assert shared_reward([full_model], section) == (None, "it is a full model, not an adapter")


# --- weighted lists ------------------------------------------------------------------------------------------------


def _halves(outputs: list[str]) -> list[float]:
    return [len(output) / 2 for output in outputs]


def _spans(outputs: list[str]) -> list[list[tuple[int, int, float]]]:
    return [[(0, 1, 1.0), (0, len(output), 0.5)] for output in outputs]


def test_a_list_sums_the_weighted_scores_and_keeps_the_score_of_each_source() -> None:
    scores = _score(["rule:length", {"rule": "length", "weight": -0.5, "arguments": {"unit": "words"}}, _halves])
    assert scores.values == (8 - 1.0 + 4, 15 - 1.5 + 7.5, 5 - 0.5 + 2.5)
    assert scores.parts == {"length": (8.0, 15.0, 5.0), "length-2": (2.0, 3.0, 1.0), "_halves": (4.0, 7.5, 2.5)}
    assert scores.tokens is None


def test_the_weight_of_a_single_source_is_applied() -> None:
    scores = _score({"rule": "length", "weight": 0.1, "name": "short"})
    assert scores.values == pytest.approx((0.8, 1.5, 0.5)) and scores.parts == {"short": (8.0, 15.0, 5.0)}


def test_nested_parts_are_prefixed_with_the_name_of_their_source(tmp_path: Path) -> None:
    path = _save_run(tmp_path / "run", ENSEMBLE)
    scores = _score([{"path": path, "weight": 2}, "rule:length"])
    alone = _score(path)
    expected = [2 * value + len(text) for value, (_, text) in zip(alone.values, TEXTS, strict=True)]
    assert scores.values == pytest.approx(expected)
    assert scores.parts["run"] == alone.values and scores.parts["run/disagreement"] == alone.parts["disagreement"]
    assert set(scores.parts) == {"run", *(f"run/{name}" for name in alone.parts), "length"}


def test_dense_rewards_add_up_and_scalar_rewards_go_to_the_last_token() -> None:
    scores = _score([_spans, {"rule": "length", "weight": 0.1}])
    dense = _score(_spans)
    assert scores.tokens is not None and dense.tokens is not None
    for tokens, alone, value, (_, text) in zip(scores.tokens, dense.tokens, scores.values, TEXTS, strict=True):
        assert tokens[:-1] == alone[:-1] and tokens[-1] == pytest.approx(0.1 * len(text))
        assert sum(tokens) == pytest.approx(value) == pytest.approx(1.5 + 0.1 * len(text))
    assert scores.parts["_spans"] == (1.5, 1.5, 1.5)


def test_an_error_in_a_list_names_its_source() -> None:
    def judge(outputs: list[str]) -> list[float]:
        return [float("nan")] * len(outputs)

    with pytest.raises(TrainingError, match="the reward judge returned nan for the sample 'the fuse'"):
        _score(["rule:length", judge])
