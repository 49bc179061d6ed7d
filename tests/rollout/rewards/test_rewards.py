"""Tests of trained reward models, loaded separately or as an adapter on the policy's base model."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest
import torch
from tests.tiny import CPU, build_tiny_base, build_tiny_models, build_tiny_tokenizer, randomize_weights

from fairlead.config import AdapterSection, ModelSection
from fairlead.data.batching.pack import preference_batch
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.load import Base
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.rollout.rewards import RoleReward, open_reward, shared_reward
from fairlead.types import Conversation, Preference, Prompt, Rollout


def _make_renderer(template: str = "question-answer") -> Renderer:
    return Renderer(build_tiny_tokenizer(), template=template, max_length=128)


def _make_rollout(prompt: Conversation, text: str, **columns: object) -> Rollout:
    return Rollout(Prompt(prompt, columns), (3,), (4, 1), (-1.0, -1.0), True, text)


def test_a_missing_reward_model_raises() -> None:
    with pytest.raises(ModelError, match="does not exist"):
        open_reward("./nowhere", _make_renderer(), device=CPU)


def test_a_reward_model_scores_text_as_it_did_in_training(tmp_path: Path) -> None:
    trained = build_tiny_models(("reward",))
    randomize_weights(trained, 0.2)
    save_model(trained, tmp_path / "model", template="question-answer")
    renderer = _make_renderer()
    pairs = [Preference("why?", "the fuse", "a lamp flickers"), Preference("the lamp?", "loose", "is it so?")]
    trees, _, _ = renderer.trees(pairs)
    batch = preference_batch(trees, packed=True, pad_id=0)
    with torch.no_grad(), trained.use("reward"):
        expected = trained(batch, frozenset({"scores"})).scores.tolist()
    reward = open_reward(str(tmp_path), renderer, device=CPU)
    texts = [(pair.prompt, text) for pair in pairs for text in (pair.chosen, pair.rejected)]
    actual = reward([_make_rollout(prompt, text) for prompt, text in texts]).values
    assert actual == pytest.approx(expected, abs=1e-5)


def test_a_policy_is_rejected_as_a_reward_model(tmp_path: Path) -> None:
    save_model(build_tiny_models(("policy",)), tmp_path / "model", template="plain")
    with pytest.raises(ModelError, match="no reward head"):
        open_reward(str(tmp_path), _make_renderer(), device=CPU)


# --- on the policy's base ------------------------------------------------------------------------------------------


PAIRS = [Preference("why?", "the fuse", "a lamp flickers"), Preference("the lamp?", "loose", "is it so?")]
SECTION = AdapterSection(rank=4)


def _make_rollouts() -> list[Rollout]:
    return [_make_rollout(pair.prompt, text) for pair in PAIRS for text in (pair.chosen, pair.rejected)]


def _save_adapter_run(folder: Path, base_path: Path, role: str = "reward", seed: int = 3) -> Path:
    """Save a run with an adapter for the base model at ``base_path``, creating that model if necessary."""
    if not base_path.is_dir():
        start = build_tiny_base()
        start.model.config._attn_implementation = "sdpa"
        start.model.save_pretrained(base_path)
        start.tokenizer.save_pretrained(base_path)
    trained = Models(_load(base_path), (role,), adapter=SECTION)
    randomize_weights(trained, 0.2, seed)
    save_model(trained, folder / "model", template="question-answer")
    return folder


def _load(base_path: Path, adapter: AdapterSection | None = None) -> Base:
    return load_base(
        ModelSection(path=str(base_path), adapter=adapter), build_tiny_tokenizer(), None, seed=0, device=CPU
    )


def _score_with_peft(base_path: Path, folder: Path, rollouts: list[Rollout]) -> list[float]:
    """Return the scores computed with transformers and peft only."""
    from peft import PeftModel
    from transformers import AutoModelForSequenceClassification

    classifier = AutoModelForSequenceClassification.from_pretrained(base_path, num_labels=1)
    model = PeftModel.from_pretrained(classifier, str(folder / "model"))
    texts = [f"Question: {r.prompt.prompt}\n\nAnswer: {r.text}" for r in rollouts]
    with torch.no_grad():
        rows = [[*build_tiny_tokenizer()(text).input_ids, build_tiny_tokenizer().eos_token_id] for text in texts]
        return [float(model(torch.tensor([row])).logits[0, 0]) for row in rows]


def test_a_shared_reward_matches_a_separately_loaded_one_and_peft(tmp_path: Path) -> None:
    base_path = tmp_path / "base"
    reward, sft = (
        _save_adapter_run(tmp_path / "reward", base_path),
        _save_adapter_run(tmp_path / "sft", base_path, "policy", seed=4),
    )
    adapter, reason = shared_reward(str(reward), ModelSection(path=str(sft), adapter=SECTION))
    assert adapter is not None and not reason
    policy = Models(_load(sft, SECTION), ("policy", "reference"), adapter=SECTION, reward=adapter)
    randomize_weights(policy, 0.3)
    shared = open_reward(str(reward), _make_renderer("hh"), device=CPU, models=policy)
    alone = open_reward(str(reward), _make_renderer("hh"), device=CPU)
    assert isinstance(shared, RoleReward) and isinstance(alone, RoleReward)
    assert len(policy.network.peft_config) == 3
    rollouts = _make_rollouts()
    expected = _score_with_peft(base_path, reward, rollouts)
    assert max(expected) - min(expected) > 1e-2
    assert list(shared(rollouts).values) == pytest.approx(expected, abs=1e-5)
    assert list(alone(rollouts).values) == pytest.approx(expected, abs=1e-5)


@pytest.mark.parametrize(
    ("settings", "pattern"),
    [
        ({}, "the policy is not an adapter"),
        ({"adapter": SECTION, "roles": "separate"}, "model.roles=separate"),
        ({"adapter": SECTION, "path": "other"}, "its base model is .*base, but the policy's is .*other"),
    ],
)
def test_a_reward_that_cannot_share_the_base_model_reports_the_reason(
    tmp_path: Path, settings: dict, pattern: str
) -> None:
    base_path = tmp_path / "base"
    reward = _save_adapter_run(tmp_path / "reward", base_path)
    if "path" in settings:
        other = build_tiny_base(seed=1)
        other.model.save_pretrained(tmp_path / "other")
        settings = settings | {"path": str(tmp_path / "other")}
    adapter, reason = shared_reward(str(reward), ModelSection(**{"path": str(base_path), **settings}))
    assert adapter is None and re.search(pattern, reason)


def test_a_moved_base_model_is_recognised_by_its_weights(tmp_path: Path) -> None:
    reward = _save_adapter_run(tmp_path / "reward", tmp_path / "base")
    shutil.copytree(tmp_path / "base", tmp_path / "copy")
    adapter, _ = shared_reward(str(reward), ModelSection(path=str(tmp_path / "copy"), adapter=SECTION))
    assert adapter is not None


def test_a_full_reward_model_is_rejected_if_roles_must_be_shared(tmp_path: Path) -> None:
    save_model(build_tiny_models(("reward",)), tmp_path / "model", template="plain")
    section = ModelSection(path=str(tmp_path), adapter=SECTION, roles="shared")
    with pytest.raises(ConfigError, match=r"(?s)cannot share the policy's base model: it is a full model.*roles=auto"):
        shared_reward(str(tmp_path), section)


def test_a_reward_adapter_without_its_score_head_is_rejected(tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file

    reward = _save_adapter_run(tmp_path / "reward", tmp_path / "base")
    file = reward / "model" / "adapter_model.safetensors"
    save_file({name: tensor for name, tensor in load_file(file).items() if "score" not in name}, file)
    with pytest.raises(ModelError, match="is missing its score head"):
        open_reward(str(reward), _make_renderer(), device=CPU)
