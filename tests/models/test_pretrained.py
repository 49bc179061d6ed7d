"""Tests for loading weights from every supported file format, and for refusing incomplete checkpoints."""

from __future__ import annotations

import json
import warnings
from pathlib import Path
from typing import Any

import huggingface_hub
import pytest
import torch

from fairlead.config import ModelSection
from fairlead.errors import ModelError
from fairlead.models.loading.load import Base
from fairlead.models.loading.mapped import read_mapped
from fairlead.models.loading.pretrained import read_config, read_model
from fairlead.models.merge import for_sharding
from fairlead.models.merge.run import write_model
from fairlead.models.merge.source import MergeSource
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.models.start import load_base
from tests.census.models import save_checkpoint
from tests.families import build_plain_model
from tests.hub import serve_hub
from tests.tiny import CPU, build_tiny_base, build_tiny_tokenizer, randomize_weights


def save_tiny_llama(path: Path, file_format: str) -> dict[str, torch.Tensor]:
    """Save a tiny Llama in the given format and return its tensors."""
    model = build_tiny_base().model
    model.save_pretrained(path, max_shard_size="20KB" if "shards" in file_format else "5GB")
    build_tiny_tokenizer().save_pretrained(path)
    if "bin" in file_format:
        from safetensors.torch import load_file

        index: dict[str, str] = {}
        for file in sorted(path.glob("model*.safetensors")):
            tensors, name = load_file(file), file.stem.replace("model", "pytorch_model") + ".bin"
            torch.save(tensors, path / name)
            index |= dict.fromkeys(tensors, name)
            file.unlink()
        for old in path.glob("*.index.json"):
            old.unlink()
            (path / "pytorch_model.bin.index.json").write_text(json.dumps({"metadata": {}, "weight_map": index}))
    return {name: tensor.clone() for name, tensor in model.state_dict().items()}


@pytest.mark.sample("dtype0-safetensors-files0")
@pytest.mark.parametrize(
    ("file_format", "files"),
    [
        ("safetensors", ["model.safetensors"]),
        ("safetensors in shards", ["model.safetensors.index.json"]),
        ("bin", ["pytorch_model.bin"]),
        ("bin in shards", ["pytorch_model.bin.index.json"]),
    ],
)
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_weights_are_read_from_every_file_format(
    tmp_path: Path, file_format: str, files: list[str], dtype: torch.dtype
) -> None:
    expected = save_tiny_llama(tmp_path, file_format)
    assert all((tmp_path / name).is_file() for name in files)
    shards = [path for path in tmp_path.iterdir() if "-of-" in path.name]
    assert (len(shards) > 1) == ("shards" in file_format)
    actual = read_model(str(tmp_path), dtype, CPU).state_dict()
    assert actual.keys() == expected.keys()
    assert all(torch.equal(actual[name], tensor.to(dtype)) for name, tensor in expected.items())


@pytest.mark.parametrize("cached", [True, False])
def test_a_hub_id_is_loaded_from_the_cache_or_named_in_the_error(tmp_path: Path, cached: bool, monkeypatch) -> None:
    """The test runs offline, with the cache layout of huggingface_hub."""
    if cached:
        commit, folder = "0" * 40, tmp_path / "models--someone--tiny"
        save_tiny_llama(folder / "snapshots" / commit, "safetensors")
        (folder / "refs").mkdir()
        (folder / "refs" / "main").write_text(commit)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path))
    if cached:
        assert type(read_model("someone/tiny", torch.float32, torch.device("cpu"))).__name__ == "LlamaForCausalLM"
    else:
        with pytest.raises(ModelError, match=r"^someone/tiny cannot be loaded as a causal language model") as caught:
            read_model("someone/tiny", torch.float32, torch.device("cpu"))
        assert "treated as a Hub ID; check the path and the network connection" in str(caught.value)


# --- incomplete checkpoints ------------------------------------------------------------------------------------------


def test_a_missing_shard_is_named_in_the_error(tmp_path: Path) -> None:
    save_tiny_llama(tmp_path, "safetensors in shards")
    missing = sorted(path for path in tmp_path.iterdir() if "-of-" in path.name)[1]
    missing.unlink()
    with pytest.raises(ModelError, match=missing.name):
        read_model(str(tmp_path), torch.float32, CPU)


def test_missing_weights_raise_instead_of_being_initialised_randomly(tmp_path: Path) -> None:
    from safetensors.torch import load_file, save_file

    save_tiny_llama(tmp_path, "safetensors")
    tensors = load_file(tmp_path / "model.safetensors")
    del tensors["model.layers.1.mlp.up_proj.weight"]
    save_file(tensors, tmp_path / "model.safetensors", metadata={"format": "pt"})
    with pytest.raises(
        ModelError, match=r"not a complete causal language model: it is missing model\.layers\.1\.mlp\.up_proj\.weight"
    ):
        read_model(str(tmp_path), torch.float32, CPU)


def test_a_checkpoint_without_a_score_head_is_refused_as_a_reward_model(tmp_path: Path) -> None:
    save_tiny_llama(tmp_path, "safetensors")
    with pytest.raises(
        ModelError, match=r"not a complete sequence classifier: it is missing its head, score\.weight"
    ) as caught:
        read_model(str(tmp_path), torch.float32, CPU, kind="sequence classifier")
    assert caught.value.hint is not None
    assert "use a reward run" in caught.value.hint


def test_an_unknown_architecture_is_named_in_the_error(tmp_path: Path) -> None:
    (tmp_path / "config.json").write_text(json.dumps({"model_type": "no_such_family"}))
    with pytest.raises(ModelError, match="no_such_family"):
        read_config(str(tmp_path))


# --- adapters ------------------------------------------------------------------------------------------------------


def load(path: Path, **settings: Any) -> Base:
    section = ModelSection.model_validate({"path": str(path)} | settings)
    return load_base(section, build_tiny_tokenizer(), None, seed=0, device=CPU)


def save_adapter(path: Path, base_path: Path, seed: int = 1) -> Path:
    """Save a random adapter for a base model, or for another adapter that is merged while loading."""
    section = ModelSection.model_validate({"adapter": {"rank": 4}})
    models = Models(load(base_path), ("policy",), adapter=section.adapter)
    randomize_weights(models, seed=seed)
    save_model(models, path, template="plain")
    config = json.loads((path / "adapter_config.json").read_text())
    (path / "adapter_config.json").write_text(json.dumps(config | {"base_model_name_or_path": str(base_path)}))
    return path


def compute_logits(model: Any) -> torch.Tensor:
    model.set_attn_implementation("sdpa")
    with torch.no_grad():
        return model(torch.arange(3, 20)[None]).logits


def test_an_adapter_is_merged_for_a_stage_that_trains_all_weights(tmp_path: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    save_tiny_llama(tmp_path / "base", "safetensors")
    folder = save_adapter(tmp_path / "adapter", tmp_path / "base")
    plain: Any = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), str(folder))
    with warnings.catch_warnings(action="error", category=FutureWarning):  # peft reads a deprecated property.
        loaded = load(folder)
    assert loaded.start is None
    assert all(parameter.requires_grad for parameter in loaded.model.parameters())
    torch.testing.assert_close(compute_logits(loaded.model), compute_logits(plain), rtol=1e-5, atol=1e-5)


def test_the_last_adapter_of_a_chain_is_continued_and_earlier_ones_are_merged(tmp_path: Path) -> None:
    from peft import PeftModel
    from transformers import AutoModelForCausalLM

    save_tiny_llama(tmp_path / "base", "safetensors")
    first = save_adapter(tmp_path / "first", tmp_path / "base")
    second = save_adapter(tmp_path / "second", first, seed=2)
    loaded = load(second, adapter={"rank": 4})
    assert loaded.start is not None
    assert loaded.start.path == second
    below: Any = PeftModel.from_pretrained(AutoModelForCausalLM.from_pretrained(tmp_path / "base"), str(first))
    torch.testing.assert_close(compute_logits(loaded.model), compute_logits(below), rtol=1e-5, atol=1e-5)


def load_for_shards(folder: Path) -> Base:
    return load_base(ModelSection(path=str(folder)), build_tiny_tokenizer(), None, seed=0, device=CPU, in_shards=True)


def test_a_sharded_run_maps_a_merged_copy_of_its_adapter(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    save_tiny_llama(tmp_path / "base", "safetensors")
    folder = save_adapter(tmp_path / "adapter", tmp_path / "base")
    expected = load(folder).model.state_dict()

    first = load_for_shards(folder)
    monkeypatch.setattr(for_sharding, "write_model", None)  # Other ranks and later runs find the copy.
    for loaded in (first, load_for_shards(folder)):
        assert loaded.fast_paths.as_dict()["streaming_merge"]["used"]
        assert all(parameter.requires_grad for parameter in loaded.model.parameters())
        torch.testing.assert_close(loaded.model.state_dict(), expected)


def test_a_wrong_merged_copy_is_discarded_and_peft_merges(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    save_tiny_llama(tmp_path / "base", "safetensors")
    folder = save_adapter(tmp_path / "adapter", tmp_path / "base")
    other = MergeSource.find(str(save_adapter(tmp_path / "other", tmp_path / "base", seed=2)))
    monkeypatch.setattr(for_sharding, "write_model", lambda _, *args, **options: write_model(other, *args, **options))

    loaded = load_for_shards(folder)
    assert "differ from the adapter's" in loaded.fast_paths.as_dict()["streaming_merge"]["reason"]
    assert not list((tmp_path / "cache").rglob("*.safetensors"))
    torch.testing.assert_close(loaded.model.state_dict(), load(folder).model.state_dict())


def test_an_adapter_of_a_base_that_has_changed_is_refused(tmp_path: Path) -> None:
    save_tiny_llama(tmp_path / "base", "safetensors")
    folder = save_adapter(tmp_path / "adapter", tmp_path / "base")
    build_tiny_base(seed=5).model.save_pretrained(tmp_path / "base")
    for settings in ({}, {"adapter": {"rank": 4}}):
        with pytest.raises(ModelError, match=r"have changed since the adapter .* was trained"):
            load(folder, **settings)


def test_an_adapter_of_another_shape_is_refused(tmp_path: Path) -> None:
    """An adapter saved by peft has no recorded hash of its base, so only the shapes can be checked."""
    save_tiny_llama(tmp_path / "base", "safetensors")
    folder = save_adapter(tmp_path / "adapter", tmp_path / "base")
    (folder / "fairlead.json").unlink()
    build_tiny_base(hidden_size=48).model.save_pretrained(tmp_path / "base")
    with pytest.raises(ModelError, match="belongs to a different base model: size mismatch"):
        load(folder)


@pytest.mark.parametrize("family", ["llama", "gemma3_text"])
def test_a_memory_mapped_model_equals_the_loaded_one_after_casting(tmp_path: Path, family: str) -> None:
    """Gemma's embedding scale is not stored in the file, and must not be rounded to the file's dtype."""
    build_plain_model(family, torch.bfloat16).save_pretrained(tmp_path)
    mapped, expected = read_mapped(str(tmp_path), torch.float32), read_model(str(tmp_path), torch.float32, CPU)
    assert {p.dtype for p in mapped.parameters()} == {torch.bfloat16}
    for actual, other in (
        (mapped.named_parameters, expected.named_parameters),
        (mapped.named_buffers, expected.named_buffers),
    ):
        assert all(
            name == other_name and torch.equal(one.float() if one.dtype == torch.bfloat16 else one, two)
            for (name, one), (other_name, two) in zip(actual(), other(), strict=True)
        )
    assert all(
        torch.equal(one, two) for one, two in zip(mapped.float().parameters(), expected.parameters(), strict=True)
    )


@pytest.mark.parametrize("family", ["llama", "gpt2"])
def test_a_file_with_mixed_dtypes_is_mapped_without_rounding_any_tensor(tmp_path: Path, family: str) -> None:
    folder = save_checkpoint(family, tmp_path, dtype=torch.bfloat16)
    mapped = read_mapped(folder, torch.float32)
    assert {weight.dtype for weight in mapped.parameters() if weight.ndim > 1} == {torch.bfloat16}
    expected = read_model(folder, torch.float32, CPU).state_dict()
    torch.testing.assert_close(mapped.float().state_dict(), expected, atol=0, rtol=0)


@pytest.mark.slow
def test_the_first_download_of_a_model_is_mapped_too(tmp_path: Path) -> None:
    published = Path(save_checkpoint("llama", tmp_path / "published", dtype=torch.bfloat16))
    code = (
        "import torch; from fairlead.models.loading.mapped import read_mapped; "
        "print(read_mapped('some/model', torch.float32).dtype)"
    )
    with serve_hub(tmp_path) as hub:
        hub.repositories["some/model"] = {file.name: file.read_bytes() for file in published.iterdir()}
        process = hub.run(code=code)
    assert process.stdout.strip() == "torch.bfloat16", process.stderr[-2000:]
