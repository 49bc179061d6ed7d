"""Tests that a merge that cannot succeed raises a helpful error and never leaves an incomplete or wrong folder."""

from __future__ import annotations

import fcntl
import json
import math
import os
import resource
import shutil
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import LlamaConfig

from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.models.loading.weights_hash import weights_sha256
from fairlead.models.merge import merge
from fairlead.models.merge.deltas import Delta
from fairlead.models.merge.verify import Bounds, Difference, measure_effect_kept
from tests.models.merge.helpers import save_adapter, save_base


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return save_base(tmp_path / "base")


@pytest.fixture
def adapter(tmp_path: Path, base: Path) -> Path:
    return save_adapter(base, tmp_path / "adapter")


def set_base_path(adapter: Path, base: object) -> None:
    path = adapter / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"base_model_name_or_path": base}))


def has_no_output(folder: Path) -> bool:
    return not any(path.name.startswith((".", "out")) for path in folder.iterdir())


def test_an_adapter_whose_shapes_do_not_match_the_base_is_refused(tmp_path: Path, adapter: Path) -> None:
    set_base_path(adapter, str(save_base(tmp_path / "wide", hidden_size=96)))
    with pytest.raises(ModelError, match="belongs to a different base model") as caught:
        merge(adapter, tmp_path / "out")
    assert "maps 64 to" in caught.value.message
    assert has_no_output(tmp_path)
    set_base_path(adapter, str(save_base(tmp_path / "gpt2", "gpt2")))
    with pytest.raises(ModelError, match=r"different base model: .*gpt2 has no model\.layers\.0"):
        merge(adapter, tmp_path / "out")


def test_a_base_that_does_not_match_the_recorded_hash_is_refused(tmp_path: Path, base: Path, adapter: Path) -> None:
    meta = {"role": "policy", "base": {"path": str(base), "sha256": weights_sha256(base)}}
    (adapter / "fairlead.json").write_text(json.dumps(meta))
    merge(adapter, tmp_path / "out")
    set_base_path(adapter, str(save_base(tmp_path / "twin", seed=5)))
    with pytest.raises(ModelError, match=r"the weights of .*twin have changed since the adapter"):
        merge(adapter, tmp_path / "out2")


def test_a_missing_or_invalid_base_raises_an_error_that_names_the_adapter(tmp_path: Path, adapter: Path) -> None:
    for missing in ("runs/gone/model", "no-such-owner/no-such-model"):
        set_base_path(adapter, missing)
        with pytest.raises(ModelError, match=rf"cannot find the base model of .*adapter: (cannot download )?{missing}"):
            merge(adapter, tmp_path / "out")
    set_base_path(adapter, None)
    with pytest.raises(ModelError, match="does not name its base"):
        merge(adapter, tmp_path / "out")
    set_base_path(adapter, str(adapter))
    with pytest.raises(ModelError, match="refers to itself as its base model"):
        merge(adapter, tmp_path / "out")


def test_unsupported_and_damaged_adapters_are_refused(tmp_path: Path, adapter: Path) -> None:
    path = adapter / "adapter_model.safetensors"
    tensors = load_file(path)
    first = next(key for key in tensors if "lora_B" in key)
    save_file({key: tensor for key, tensor in tensors.items() if key != first}, path)
    with pytest.raises(ModelError, match=r"is incomplete: .* is missing lora_B"):
        merge(adapter, tmp_path / "out")
    save_file({**tensors, "base_model.model.model.norm.ia3_l": torch.ones(1)}, path)
    with pytest.raises(ModelError, match=r"ia3_l, which needs peft to merge\. Merging with peft failed too"):
        merge(adapter, tmp_path / "out")
    settings = adapter / "adapter_config.json"
    settings.write_text(json.dumps(json.loads(settings.read_text()) | {"peft_type": "LOHA"}))
    with pytest.raises(ModelError, match="an adapter of the type LOHA"):
        merge(adapter, tmp_path / "out")
    path.write_bytes(path.read_bytes()[:100])
    settings.write_text(settings.read_text().replace("LOHA", "LORA"))
    with pytest.raises(ModelError, match=r"cannot read .*adapter_model\.safetensors"):
        merge(adapter, tmp_path / "out")


def test_a_base_that_lacks_a_file_and_a_reward_that_lacks_its_head_are_refused(tmp_path: Path, base: Path) -> None:
    reward = save_adapter(base, tmp_path / "reward", task="SEQ_CLS")
    path = reward / "adapter_model.safetensors"
    save_file({key: tensor for key, tensor in load_file(path).items() if "score" not in key}, path)
    with pytest.raises(ModelError, match="is missing its score head"):
        merge(reward, tmp_path / "out")
    max(base.glob("model-*.safetensors")).unlink()
    with pytest.raises(ModelError, match=r"is missing model-\d+-of-\d+\.safetensors, listed in its index"):
        merge(reward, tmp_path / "out")
    assert has_no_output(tmp_path)


def test_an_invalid_dtype_or_device_is_refused(tmp_path: Path, adapter: Path) -> None:
    with pytest.raises(ConfigError, match="unknown --dtype int8"):
        merge(adapter, tmp_path / "out", dtype="int8")
    with pytest.raises(ConfigError, match="is not a device"):
        merge(adapter, tmp_path / "out", device="abacus")


@pytest.mark.sample("100")
@pytest.mark.parametrize("scale", [100, 1e3])
def test_a_merge_that_fails_verification_leaves_no_folder(
    scale: float, tmp_path: Path, base: Path, adapter: Path
) -> None:
    """Large weights lose precision in fp16, and those above 65,504 become infinite."""
    path = adapter / "adapter_model.safetensors"
    save_file({key: tensor * scale for key, tensor in load_file(path).items()}, path)
    with pytest.raises(
        ModelError, match=r"differ from those of its adapters by .* rounding to float16 explains"
    ) as caught:
        merge(adapter, tmp_path / "out", dtype="float16")
    assert "try --dtype float32" in (caught.value.hint or "")
    assert has_no_output(tmp_path)


DEFECTS: dict[str, Any] = {
    "a scale that is a tenth off": ("_get_scaling", lambda original: lambda *args: 1.1 * original(*args)),
    "a layer without its adapter": (
        "apply",
        lambda original: (
            lambda delta, name, weight, *rest, **kwargs: (
                weight if ".layers.1." in name else original(delta, name, weight, *rest, **kwargs)
            )
        ),
    ),
}


@pytest.mark.sample("a scale that is a tenth off-float32")
@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_merge_bug_is_not_mistaken_for_rounding_error(
    defect: str, dtype: str, tmp_path: Path, adapter: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, wrong = DEFECTS[defect]
    monkeypatch.setattr(Delta, name, wrong(getattr(Delta, name)))
    assert_falls_back_to_peft(adapter, tmp_path, dtype)


@pytest.mark.sample("float16")
@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_merging_the_wrong_adapter_is_detected(
    dtype: str, tmp_path: Path, base: Path, adapter: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, original_apply = Delta.read(save_adapter(base, tmp_path / "other", seed=7)), Delta.apply
    monkeypatch.setattr(Delta, "apply", lambda _, *args, **kwargs: original_apply(other, *args, **kwargs))
    assert_falls_back_to_peft(adapter, tmp_path, dtype)


def assert_falls_back_to_peft(adapter: Path, folder: Path, dtype: str) -> None:
    manifest = merge(adapter, folder / "out", dtype=dtype)
    assert f"rounding to {dtype} explains" in manifest["fast_paths"]["streaming_merge"]["reason"]
    assert manifest["verification"]["mean"] <= manifest["verification"]["mean_bound"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_verification_bounds_depend_on_depth_and_dtype(dtype: torch.dtype) -> None:
    """The (largest, mean) differences were measured on SmolLM2-135M.

    It has 30 layers of width 576, and had LoRA of rank 16 on all linear layers.
    """
    measured = {torch.float32: (1.18e-4, 5.4e-6), torch.float16: (2.7e-2, 2.2e-3), torch.bfloat16: (0.1, 1.2e-2)}
    bounds = Bounds.of(LlamaConfig(num_hidden_layers=30, hidden_size=576), dtype)
    assert bounds.hold(Difference(*measured[dtype], 1000))
    assert not bounds.hold(Difference(measured[dtype][0], 20 * measured[dtype][1], 1000))
    assert not bounds.hold(Difference(math.inf, measured[dtype][1], 1000))
    assert not bounds.hold(Difference(math.nan, math.nan, 1000))
    shallow = Bounds.of(LlamaConfig(num_hidden_layers=3, hidden_size=576), dtype)
    assert bounds.mean == pytest.approx(math.sqrt(62 / 8) * shallow.mean)


def test_the_effect_of_a_small_adapter_is_measurable_despite_16_bit_rounding() -> None:
    """Rounding changes the log-probabilities by 0.02 nats per token, and the adapter by 0.05."""
    generator = torch.Generator().manual_seed(0)
    base, effect, rounding = (size * torch.randn(1000, generator=generator) for size in (3, 0.05, 0.02))
    for scale, is_right in {1.0: True, 0.5: False, 2.0: False, 0.0: False}.items():
        kept, slack = measure_effect_kept(base, base + effect, base + scale * effect + rounding)
        assert kept == pytest.approx(scale, abs=0.05)
        assert (abs(kept - 1) <= slack) == is_right
    assert measure_effect_kept(base, base, base + rounding) == (1.0, 0.0)


def test_an_identical_merge_is_reused_and_other_folders_are_not_overwritten(
    tmp_path: Path, base: Path, adapter: Path
) -> None:
    result = merge(adapter, tmp_path / "out")
    weights = tmp_path / "out" / "model.safetensors"
    before = weights.stat().st_mtime_ns
    assert merge(adapter, tmp_path / "out") == result
    assert weights.stat().st_mtime_ns == before
    with pytest.raises(RunError, match="contains a different merge"):
        merge(adapter, tmp_path / "out", dtype="bfloat16")
    weights.write_bytes(weights.read_bytes()[:-4] + b"\0\0\0\0")
    with pytest.raises(RunError, match="one whose files have changed"):
        merge(adapter, tmp_path / "out")
    (tmp_path / "mine").mkdir()
    (tmp_path / "mine" / "thesis.tex").write_text("x")
    with pytest.raises(RunError, match="already exists and is not the output of a merge"):
        merge(adapter, tmp_path / "mine")
    assert (tmp_path / "mine" / "thesis.tex").read_text() == "x"


def test_a_partial_folder_is_removed_only_if_no_process_has_the_lock(tmp_path: Path, adapter: Path) -> None:
    partial = tmp_path / ".out.partial"
    partial.mkdir()
    (partial / "model.safetensors").write_bytes(b"half")
    handle = os.open(tmp_path / ".out.lock", os.O_CREAT)
    fcntl.flock(handle, fcntl.LOCK_EX)
    with pytest.raises(RunError, match="another process is merging into"):
        merge(adapter, tmp_path / "out")
    assert (partial / "model.safetensors").read_bytes() == b"half"
    os.close(handle)
    merge(adapter, tmp_path / "out")
    assert not partial.exists()


@contextmanager
def limit_file_size(size: int) -> Iterator[None]:
    """Make writes beyond ``size`` bytes fail, as they would on a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_a_disk_that_fills_up_leaves_no_folder(tmp_path: Path, adapter: Path) -> None:
    with (
        limit_file_size(100_000),
        pytest.raises(RunError, match=r"cannot write .*out: .*\nhint: free some disk space"),
    ):
        merge(adapter, tmp_path / "out")
    assert has_no_output(tmp_path)
    merge(adapter, tmp_path / "out")


def test_insufficient_disk_space_is_reported_before_merging(tmp_path: Path, base: Path, adapter: Path) -> None:
    """The output size is estimated from the configuration, so a huge vocabulary simulates a large model."""
    config = json.loads((base / "config.json").read_text())
    rows = 1 + shutil.disk_usage(tmp_path).free // (4 * 64)
    (base / "config.json").write_text(json.dumps(config | {"vocab_size": rows}))
    with pytest.raises(RunError, match=r"the merged model needs .* GB, but .* has only .* GB free"):
        merge(adapter, tmp_path / "out")
    assert has_no_output(tmp_path)
