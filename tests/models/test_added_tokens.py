"""Tests for special tokens that a recipe adds to the tokenizer and the embeddings."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest
import torch
from transformers import AutoModelForCausalLM, AutoTokenizer

from fairlead.config import AdapterSection, ModelSection, ScratchSection
from fairlead.data.batching.pack import token_batch
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError
from fairlead.models.loading.load import load_recipe_tokenizer, prepare
from fairlead.models.loading.tokenizer import add_tokens
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from fairlead.types import Demonstration
from tests.tiny import CPU, build_tiny_base, build_tiny_tokenizer

TOKENS = ("<|im_start|>", "<|im_end|>")


@pytest.fixture
def base_path(tmp_path: Path) -> Path:
    """A saved base model with exactly one embedding per token of its tokenizer."""
    start = build_tiny_base()
    start.model.resize_token_embeddings(len(build_tiny_tokenizer()))
    start.model.config._attn_implementation = "sdpa"
    start.model.save_pretrained(tmp_path / "base")
    build_tiny_tokenizer().save_pretrained(tmp_path / "base")
    return tmp_path / "base"


def load_with_settings(folder: Path, seed: int = 0, **settings: Any) -> Any:
    section = ModelSection(path=str(folder), **settings)
    recipe_tokenizer, template = load_recipe_tokenizer(section, ())
    return load_base(section, recipe_tokenizer, template, seed=seed, device=CPU)


def test_a_model_with_added_tokens_is_trained_saved_and_loaded_in_plain_transformers(
    base_path: Path, tmp_path: Path
) -> None:
    vocab_size = len(build_tiny_tokenizer())
    loaded_base = load_with_settings(base_path, add_tokens=TOKENS)
    assert loaded_base.notes == (f"2 tokens added: the embeddings grow from {vocab_size} to {vocab_size + 2} rows",)
    models = Models(loaded_base, ("policy",))
    render = Renderer(loaded_base.tokenizer, template="chatml", max_length=64)
    batch = token_batch(render.trees([Demonstration("why?", "so")])[0], packed=True, pad_id=0)
    before = models.causal.get_input_embeddings().weight[-2:].detach().clone()
    with models.use("policy"):
        (-models(batch, frozenset({"logprobs"})).logprobs.sum()).backward()
    gradient = models.causal.get_input_embeddings().weight.grad
    assert gradient[-2:].abs().sum(1).min() > 0
    with torch.no_grad():
        models.causal.get_input_embeddings().weight -= 0.1 * gradient
    save_model(models, tmp_path / "model", template="chatml", eos=render.eos)

    loaded: Any = AutoModelForCausalLM.from_pretrained(tmp_path / "model")
    saved_tokenizer: Any = AutoTokenizer.from_pretrained(tmp_path / "model")
    assert (
        loaded.config.vocab_size
        == loaded.get_input_embeddings().weight.shape[0]
        == len(saved_tokenizer)
        == vocab_size + 2
    )
    assert saved_tokenizer.tokenize("<|im_start|>a<|im_end|>") == ["<|im_start|>", "a", "<|im_end|>"]
    assert saved_tokenizer.convert_tokens_to_ids(list(TOKENS)) == [vocab_size, vocab_size + 1]
    assert loaded.generation_config.eos_token_id == [vocab_size + 1, saved_tokenizer.eos_token_id]
    assert not torch.equal(loaded.get_input_embeddings().weight[-2:], before)
    # A later stage that lists the same tokens changes nothing.
    reloaded = load_with_settings(tmp_path / "model", add_tokens=TOKENS)
    assert (reloaded.notes, len(reloaded.tokenizer)) == ((), vocab_size + 2)
    assert torch.equal(reloaded.model.get_input_embeddings().weight, loaded.get_input_embeddings().weight)


def test_new_embeddings_start_near_the_mean_and_depend_only_on_the_seed(base_path: Path) -> None:
    plain: Any = AutoModelForCausalLM.from_pretrained(base_path)
    old = plain.get_input_embeddings().weight
    state = torch.random.get_rng_state()
    first, second = (
        load_with_settings(base_path, seed=3, add_tokens=TOKENS).model.get_input_embeddings().weight for _ in range(2)
    )
    assert torch.equal(torch.random.get_rng_state(), state)
    assert torch.equal(first, second)
    assert torch.equal(first[:-2], old)
    torch.testing.assert_close(first[-2:], old.mean(0).expand(2, -1), atol=1e-3, rtol=0)


def test_tokens_that_the_tokenizer_has_are_not_added_again(base_path: Path) -> None:
    loaded_base = load_with_settings(base_path, add_tokens=("<eos>", "<new>"))
    assert len(loaded_base.tokenizer) == len(build_tiny_tokenizer()) + 1


def test_a_model_from_scratch_is_built_with_the_added_tokens() -> None:
    sizes = {"hidden_size": 32, "num_layers": 1, "num_heads": 2, "vocab_size": 300}
    section = ModelSection(scratch=ScratchSection(**sizes), add_tokens=TOKENS)  # pyright: ignore[reportArgumentType]
    recipe_tokenizer, template = load_recipe_tokenizer(section, ["some text"] * 3)
    loaded_base = load_base(section, recipe_tokenizer, template, seed=0, device=CPU)
    assert loaded_base.tokenizer.tokenize("a<|im_end|>")[-1] == "<|im_end|>"
    assert loaded_base.model.get_input_embeddings().weight.shape[0] >= len(recipe_tokenizer)
    assert loaded_base.notes == ()


def test_adapters_with_new_tokens_are_refused_but_not_with_known_ones(base_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"which would not train their embeddings\nhint: add the tokens"):
        load_with_settings(base_path, add_tokens=TOKENS, adapter=AdapterSection())
    load_with_settings(base_path, add_tokens=("<eos>",), adapter=AdapterSection())


def test_a_tokenizer_that_is_larger_for_another_reason_is_still_refused(base_path: Path) -> None:
    start = build_tiny_base()
    start.model.resize_token_embeddings(len(build_tiny_tokenizer()))
    other = AutoTokenizer.from_pretrained(base_path)
    add_tokens(other, ModelSection(path=str(base_path), add_tokens=("<x>", "<y>")))
    with pytest.raises(ModelError, match="use the tokenizer that belongs to the model"):
        prepare(start.model, other, None, CPU, added=("<y>",))
