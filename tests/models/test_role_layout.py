"""Tests every way in which roles can share weights.

Gradients must match those of separate models, training one role must not change the others, and the reference must stay
fixed.
"""

from __future__ import annotations

import hashlib
import subprocess
import sys
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import Tensor
from transformers import AutoModelForSequenceClassification, AutoTokenizer

from fairlead.config import AdapterSection, ModelSection, QuantizeSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Tree
from fairlead.errors import ModelError
from fairlead.models.loading.load import Base, ShardTarget, prepare
from fairlead.models.lora.saved import StartAdapter
from fairlead.models.roles import Models
from fairlead.models.roles.role_layout import RewardWeights
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from tests.tiny import (
    CPU,
    TREES,
    build_tiny_base,
    build_tiny_tokenizer,
    collect_gradients,
    randomize_weights,
    relative_error,
)

SECTION = AdapterSection(rank=4)
REWARD = AdapterSection(rank=2, target_modules="attention")
LOGPROBS, VALUES, SCORES = frozenset({"logprobs"}), frozenset({"values"}), frozenset({"scores"})
ROLES = ("policy", "reference", "value")


@pytest.fixture(scope="module")
def saved_models(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with a base model, an SFT adapter and a reward adapter, all with random weights."""
    folder = tmp_path_factory.mktemp("saved")
    start = build_tiny_base()
    start.model.config._attn_implementation = "sdpa"
    start.model.save_pretrained(folder / "base")
    start.tokenizer.save_pretrained(folder / "base")
    for name, role, section in (("sft", "policy", SECTION), ("reward", "reward", REWARD)):
        models = Models(load(folder / "base"), (role,), adapter=section)
        randomize_weights(models, seed=3)
        save_model(models, folder / name, template="plain")
    return folder


def load(folder: Path, adapter: AdapterSection | None = None, quantize: bool = False) -> Base:
    loaded = load_base(
        ModelSection(path=str(folder), adapter=adapter), build_tiny_tokenizer(), None, seed=0, device=CPU
    )
    return replace(loaded, model=_load_nf4(Path(loaded.origin or "")).model) if quantize else loaded


def _load_nf4(folder: Path) -> Base:
    pytest.importorskip("bitsandbytes")
    from transformers import AutoModelForCausalLM, BitsAndBytesConfig

    config = BitsAndBytesConfig(load_in_4bit=True, bnb_4bit_quant_type="nf4", bnb_4bit_use_double_quant=True)
    model = AutoModelForCausalLM.from_pretrained(folder, quantization_config=config, dtype=torch.float32)
    return prepare(model, build_tiny_tokenizer(), None, CPU)


def build_four_roles(folder: Path, *, quantize: bool = False, **options: Any) -> Models:
    """Build all four roles on one base, with random trainable weights.

    The policy and the value continue the SFT adapter, the reference is that adapter frozen, and the reward is a
    separate adapter.
    """
    models = Models(
        load(folder / "sft", SECTION, quantize),
        ROLES,
        adapter=SECTION,
        value_trunk="adapter",
        reward=StartAdapter.read(folder / "reward"),
        **options,
    )
    randomize_weights(models)
    return models


def _create_batch() -> Any:
    return token_batch(TREES, packed=True, pad_id=0)


def _compute_outputs(models: Models, role: str) -> Tensor:
    needs = {"value": VALUES, "reward": SCORES}.get(role, LOGPROBS)
    with torch.no_grad(), models.use(role):
        outputs = models(_create_batch(), needs)
    return getattr(outputs, next(iter(needs)))


def _backward(models: Models, role: str) -> None:
    with models.use(role):
        if role == "value":
            (models(_create_batch(), VALUES).values ** 2).sum().backward()
        else:
            models(_create_batch(), LOGPROBS).logprobs.sum().backward()


def _step(models: Models, role: str) -> set[str]:
    """Take one optimizer step for a role and return the names of all parameters that changed."""
    everything = dict(models.named_parameters())
    before = {name: parameter.detach().clone() for name, parameter in everything.items()}
    optimizer = torch.optim.SGD(list(models.trainable.values()), lr=0.1)
    _backward(models, role)
    optimizer.step()
    return {name for name, parameter in everything.items() if not torch.equal(parameter, before[name])}


@pytest.mark.sample("False")
@pytest.mark.parametrize("quantize", [False, True])
def test_four_roles_on_one_base_have_the_same_gradients_as_separate_models(saved_models: Path, quantize: bool) -> None:
    together = build_four_roles(saved_models, quantize=quantize)
    for role in ("policy", "value"):  # As in a PPO step, the frozen roles run in between.
        _compute_outputs(together, "reference")
        _backward(together, role)
        _compute_outputs(together, "reward")
    actual = collect_gradients(together)
    assert actual.keys() == together.trainable.keys()
    for role, other in (("policy", "value"), ("value", "policy")):
        alone = Models(load(saved_models / "sft", SECTION, quantize), ("policy", "value"), adapter=SECTION)
        ours = {name: p for name, p in together.trainable.items() if f".{other}." not in name}
        names = {name.replace(".value.", ".policy.") if ".lora_" in name else name: name for name in ours}
        with torch.no_grad():
            for name, parameter in alone.trainable.items():
                if name in names:
                    parameter.copy_(ours[names[name]])
        if role == "policy":
            _backward(alone, "policy")
        else:
            with alone.use("policy"):
                (alone(_create_batch(), VALUES).values ** 2).sum().backward()
        expected = {names[name]: gradient for name, gradient in collect_gradients(alone).items()}
        assert relative_error({name: actual[name] for name in expected}, expected) < 1e-6


@pytest.mark.sample("value")
@pytest.mark.parametrize("role", ["policy", "value"])
def test_training_one_role_does_not_change_the_others_or_the_base(saved_models: Path, role: str) -> None:
    models = build_four_roles(saved_models)
    others = {name: _compute_outputs(models, name) for name in models.roles if name != role}
    changed = _step(models, role)
    own = {name for name in models.trainable if f".{role}." in name}
    assert changed == own
    for name, before in others.items():
        torch.testing.assert_close(_compute_outputs(models, name), before, atol=0, rtol=0)


def test_checkpointing_changes_no_gradient_of_any_role(saved_models: Path) -> None:
    plain, recomputed = build_four_roles(saved_models), build_four_roles(saved_models, gradient_checkpointing=True)
    for models in (plain, recomputed):
        for role in ("policy", "value"):
            _backward(models, role)
    assert relative_error(collect_gradients(recomputed), collect_gradients(plain)) < 1e-6


def test_the_reference_of_a_new_policy_is_the_base_or_a_copy_of_it(saved_models: Path) -> None:
    for section, separate in ((SECTION, False), (SECTION, True), (None, False)):
        models = Models(load(saved_models / "base"), ("policy", "reference"), adapter=section, separate=separate)
        assert (models.reference is None) is (section is not None and not separate)
        start = _compute_outputs(models, "policy")
        torch.testing.assert_close(_compute_outputs(models, "reference"), start, atol=0, rtol=0)
        randomize_weights(models)
        assert float((_compute_outputs(models, "policy") - start).abs().max()) > 1e-2
        torch.testing.assert_close(_compute_outputs(models, "reference"), start, atol=0, rtol=0)


@pytest.mark.sample("True")
@pytest.mark.parametrize("separate", [False, True])
def test_a_continued_policy_has_the_adapter_it_started_from_as_its_reference(
    saved_models: Path, separate: bool
) -> None:
    models = Models(load(saved_models / "sft", SECTION), ("policy", "reference"), adapter=SECTION, separate=separate)
    start = _compute_outputs(
        Models(load(saved_models / "sft"), ("policy",)), "policy"
    )  # The adapter is merged on loading.
    torch.testing.assert_close(_compute_outputs(models, "policy"), start, atol=1e-5, rtol=0)
    randomize_weights(models)
    torch.testing.assert_close(_compute_outputs(models, "reference"), start, atol=1e-5, rtol=0)
    assert all(".policy." in name for name in models.trainable)


@pytest.mark.parametrize("number", [None, 1])
def test_a_reference_used_only_before_training_needs_no_copy_and_raises_afterwards(number: int | None) -> None:
    models = Models(build_tiny_base(), ("policy", "reference"), reference="first", num_layers_unfrozen=number)
    assert models.reference is None
    torch.testing.assert_close(
        _compute_outputs(models, "reference"), _compute_outputs(models, "policy"), atol=0, rtol=0
    )
    _step(models, "policy")
    with pytest.raises(ModelError, match="no longer serve as its own reference"):
        _compute_outputs(models, "reference")


def test_a_4_bit_base_reports_its_unpacked_parameter_count(saved_models: Path) -> None:
    plain, packed = (build_four_roles(saved_models, quantize=quantize).parameter_counts() for quantize in (False, True))
    assert packed == plain


def test_an_adapter_trained_on_a_base_of_different_precision_is_reported(saved_models: Path) -> None:
    loaded = replace(load(saved_models / "sft", SECTION), quantize=QuantizeSection(bits=4))
    notes = Models(loaded, ("policy", "reference"), adapter=SECTION).notes
    assert notes[1].endswith("its base model was unquantised in training and is in 4 bits now")


def test_frozen_layers_are_shared_with_the_reference() -> None:
    models = Models(build_tiny_base(num_layers=3), ("policy", "reference", "value"), num_layers_unfrozen=1)
    trained = {name for name in models.trainable if not name.startswith("heads.")}
    assert trained and all(".layers.2." in name for name in trained)
    ours, theirs = dict(models.network.named_parameters()), dict(models.reference.named_parameters())
    assert {name for name in ours if ours[name] is not theirs[name]} == {n.removeprefix("network.") for n in trained}
    start, reference = _compute_outputs(models, "policy"), _compute_outputs(models, "reference")
    torch.testing.assert_close(reference, start, atol=0, rtol=0)
    randomize_weights(models)
    torch.testing.assert_close(_compute_outputs(models, "reference"), start, atol=0, rtol=0)
    _backward(models, "policy")
    whole = Models(build_tiny_base(num_layers=3), ("policy",))
    with torch.no_grad():
        for name, parameter in whole.trainable.items():
            parameter.copy_(ours[name.removeprefix("network.")])
    _backward(whole, "policy")
    expected = {name: gradient for name, gradient in collect_gradients(whole).items() if name in trained}
    assert relative_error({name: collect_gradients(models)[name] for name in expected}, expected) < 1e-6


@pytest.mark.parametrize("trunk", ["layers", "model"])
def test_a_separate_value_backbone_starts_from_the_policy_and_is_trained_separately(trunk: str) -> None:
    options: dict[str, Any] = {"value_trunk": trunk, "num_value_layers": 1}
    models = Models(build_tiny_base(num_layers=2), ROLES, **options)
    plain = Models(build_tiny_base(num_layers=2), ROLES)
    for each in (models, plain):
        with torch.no_grad():
            each.heads["value"].get_parameter("linear.weight").fill_(0.1)
    with torch.no_grad(), plain.use("policy"):
        expected = plain(_create_batch(), VALUES).values
    torch.testing.assert_close(_compute_outputs(models, "value"), expected, atol=0, rtol=0)
    policy = _compute_outputs(models, "policy")
    changed = _step(models, "value")
    own = [name for name in changed if name.startswith(("value.", "heads.value"))]
    if trunk == "model":
        assert len(own) == len(changed)
        torch.testing.assert_close(_compute_outputs(models, "policy"), policy, atol=0, rtol=0)
    else:  # The lower layers are shared with the policy.
        assert {name for name in changed if ".layers.1." in name} == {n for n in own if ".layers.1." in n}
        assert any(".layers.0." in name for name in changed)
    assert not any("lm_head" in name for name in models.trainable if name.startswith("value."))


def test_a_value_initialised_from_the_reward_adapter_gives_its_scores(saved_models: Path) -> None:
    models = Models(
        load(saved_models / "sft", SECTION),
        ROLES,
        adapter=SECTION,
        value_trunk="adapter",
        value_start="reward",
        reward=StartAdapter.read(saved_models / "reward"),
    )
    rows = [Tree((3, 4, 5), ((6, 7, 8),)), Tree((9,), ((4, 4),))]
    longer = [Tree((*tree.prompt, *tree.responses[0]), ((1,),)) for tree in rows]
    with torch.no_grad(), models.use("reward"):
        scores = models(token_batch(rows, packed=False, pad_id=0), SCORES).scores
    batch = token_batch(longer, packed=False, pad_id=0)
    with torch.no_grad(), models.use("value"):
        values = models(batch, VALUES).values[batch.loss_mask]
    torch.testing.assert_close(values, scores, atol=1e-6, rtol=0)
    assert not any(".reward." in name for name in models.trainable)
    assert any(".value." in name for name in models.trainable)


def _save_full_reward_model(folder: Path, **fields: Any) -> Path:
    models = Models(build_tiny_base(**fields), ("reward",))
    randomize_weights(models, seed=5)
    save_model(models, folder, template="plain")
    return folder


@pytest.mark.sample("0.25-None")
@pytest.mark.parametrize("adapter", [None, SECTION])
@pytest.mark.parametrize("slope", [1.0, 0.25])
def test_a_value_initialised_from_a_full_reward_model_gives_its_scaled_scores(
    adapter: AdapterSection | None, slope: float, saved_models: Path, tmp_path: Path
) -> None:
    folder = _save_full_reward_model(tmp_path / "reward")
    weights = RewardWeights(folder, slope)
    options: dict[str, Any] = {"value_trunk": "model", "value_start": "reward", "value_weights": weights}
    models = Models(load(saved_models / "base"), ROLES, adapter=adapter, **options)
    rows = [Tree((3, 4, 5), ((6, 7, 8),)), Tree((9,), ((4, 4),))]
    classifier = AutoModelForSequenceClassification.from_pretrained(folder)
    with torch.no_grad():
        ids = [torch.tensor([[*tree.prompt, *tree.responses[0]]]) for tree in rows]
        scores = torch.cat([classifier(each, torch.ones_like(each)).logits[0] for each in ids])
    longer = [Tree((*tree.prompt, *tree.responses[0]), ((1,),)) for tree in rows]
    batch = token_batch(longer, packed=False, pad_id=0)
    with torch.no_grad(), models.use("value"):
        values = models(batch, VALUES).values[batch.loss_mask]
    torch.testing.assert_close(values, slope * scores, atol=1e-6, rtol=1e-5)
    assert any(name.startswith("value.") for name in models.trainable)
    assert models.notes[-1] == f"value: a separate model, initialised from the reward model {folder}"


def test_roles_built_for_sharding_share_storage_and_match_unsharded_roles(saved_models: Path, tmp_path: Path) -> None:
    weights = RewardWeights(_save_full_reward_model(tmp_path / "reward"))
    options: dict[str, Any] = {"value_trunk": "model", "value_start": "reward", "value_weights": weights}
    plain = load(saved_models / "base")
    models, expected = (
        Models(each, ROLES, **options) for each in (replace(plain, place=ShardTarget(CPU, torch.float32)), plain)
    )
    first, second = dict(models.named_parameters()), dict(expected.named_parameters())
    assert first.keys() == second.keys()
    assert all(torch.equal(first[name], second[name]) for name in second)
    assert all(first[name].requires_grad == second[name].requires_grad for name in second)
    pointers = {name: parameter.data_ptr() for name, parameter in first.items()}
    assert all(pointers[name.replace("reference.", "network.", 1)] == pointer for name, pointer in pointers.items()
               if name.startswith("reference."))  # fmt: skip


def test_a_value_cannot_start_from_a_reward_with_a_different_architecture_or_tokenizer(
    saved_models: Path, tmp_path: Path
) -> None:
    wide, other = (
        _save_full_reward_model(tmp_path / "wide", intermediate_size=96),
        _save_full_reward_model(tmp_path / "other"),
    )
    other_tokenizer = AutoTokenizer.from_pretrained(other)
    other_tokenizer.add_tokens(["<another>"])
    other_tokenizer.save_pretrained(other)
    for folder, message in ((wide, "whose architecture differs"), (other, "its tokenizer differs")):
        options: dict[str, Any] = {"value_start": "reward", "value_weights": RewardWeights(folder)}
        with pytest.raises(ModelError, match=message):
            Models(load(saved_models / "base"), ROLES, value_trunk="model", **options)
        with pytest.raises(ModelError, match="needs a separate value model"):
            Models(load(saved_models / "base"), ROLES, value_trunk="layers", **options)


REFUSED: dict[str, tuple[dict[str, Any], str]] = {
    "value adapter": ({"value_trunk": "adapter"}, r"needs model\.adapter"),
    "value layers": ({"value_trunk": "layers", "adapter": SECTION}, "needs full fine-tuning"),
    "value start": ({"value_start": "reward", "adapter": SECTION}, "needs a reward that shares the policy's base"),
    "too many layers": ({"num_layers_unfrozen": 3}, "the model has 2 layers"),
}


@pytest.mark.parametrize("case", REFUSED)
def test_incompatible_options_are_refused(case: str) -> None:
    options, message = REFUSED[case]
    with pytest.raises(ModelError, match=message):
        Models(build_tiny_base(), ROLES, **options)


def test_a_reward_without_its_score_head_is_refused(saved_models: Path) -> None:
    with pytest.raises(ModelError, match="is missing its score head"):
        Models(load(saved_models / "base"), ROLES, adapter=SECTION, reward=StartAdapter.read(saved_models / "sft"))


def test_each_layout_is_described_in_the_notes(saved_models: Path) -> None:
    make: Callable[..., Models] = lambda folder, **options: Models(  # noqa: E731
        load(saved_models / folder, options.get("adapter")), ("policy", "reference"), **options
    )
    digest = hashlib.sha256((saved_models / "sft" / "adapter_model.safetensors").read_bytes()).hexdigest()
    base_path = saved_models / "base"
    assert make("base").notes == ("reference: a frozen copy of all weights",)
    assert make("base", adapter=SECTION).notes == (f"reference: {base_path} with adapters disabled",)
    assert make("base", num_layers_unfrozen=1).notes == (
        "reference: a frozen copy of the last layer; the other layers are shared",
    )
    assert make("sft", adapter=SECTION).notes == (
        f"policy: continues the adapter {saved_models / 'sft'} on its base model {base_path}, without merging",
        f"reference: the frozen adapter {saved_models / 'sft'}, sha256 {digest}",
    )


@pytest.mark.slow
def test_roles_without_an_adapter_import_no_peft() -> None:
    code = """
import sys
from tests.tiny import build_tiny_models
models = build_tiny_models(("policy", "reference", "value"))
with models.use("reference"):
    assert models.active_network() is not models.causal
assert "peft" not in sys.modules
"""
    subprocess.run([sys.executable, "-c", code], check=True, cwd=Path(__file__).parents[2])
