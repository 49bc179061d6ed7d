"""What cannot be merged is refused with what to do; a folder is whole, right and new, or absent."""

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
from tests.models.merge.made import save_adapter, save_base


@pytest.fixture
def base(tmp_path: Path) -> Path:
    return save_base(tmp_path / "base")


@pytest.fixture
def adapter(tmp_path: Path, base: Path) -> Path:
    return save_adapter(base, tmp_path / "adapter")


def name_base(adapter: Path, base: object) -> None:
    path = adapter / "adapter_config.json"
    path.write_text(json.dumps(json.loads(path.read_text()) | {"base_model_name_or_path": base}))


def leaves_nothing(folder: Path) -> bool:
    return not any(path.name.startswith((".", "out")) for path in folder.iterdir())


def test_an_adapter_of_another_base_is_refused_by_its_shapes(tmp_path: Path, adapter: Path) -> None:
    name_base(adapter, str(save_base(tmp_path / "wide", hidden_size=96)))
    with pytest.raises(ModelError, match="belongs to a different base model") as caught:
        merge(adapter, tmp_path / "out")
    assert "maps 64 to" in caught.value.message
    assert leaves_nothing(tmp_path)
    name_base(adapter, str(save_base(tmp_path / "gpt2", "gpt2")))
    with pytest.raises(ModelError, match=r"different base model: .*gpt2 has no model\.layers\.0"):
        merge(adapter, tmp_path / "out")


def test_an_adapter_of_another_base_is_refused_by_the_hash_that_was_recorded(
    tmp_path: Path, base: Path, adapter: Path
) -> None:
    meta = {"role": "policy", "base": {"path": str(base), "sha256": weights_sha256(base)}}
    (adapter / "fairlead.json").write_text(json.dumps(meta))
    merge(adapter, tmp_path / "out")
    name_base(adapter, str(save_base(tmp_path / "twin", seed=5)))
    with pytest.raises(ModelError, match=r"the weights of .*twin have changed since the adapter"):
        merge(adapter, tmp_path / "out2")


def test_a_base_that_is_not_there_is_named_with_the_adapter(tmp_path: Path, adapter: Path) -> None:
    for missing in ("runs/gone/model", "no-such-owner/no-such-model"):
        name_base(adapter, missing)
        with pytest.raises(ModelError, match=rf"cannot find the base model of .*adapter: (cannot download )?{missing}"):
            merge(adapter, tmp_path / "out")
    name_base(adapter, None)
    with pytest.raises(ModelError, match="does not name its base"):
        merge(adapter, tmp_path / "out")
    name_base(adapter, str(adapter))
    with pytest.raises(ModelError, match="refers to itself as its base model"):
        merge(adapter, tmp_path / "out")


def test_other_kinds_of_adapters_and_torn_ones_are_refused(tmp_path: Path, adapter: Path) -> None:
    path = adapter / "adapter_model.safetensors"
    whole = load_file(path)
    first = next(key for key in whole if "lora_B" in key)
    save_file({key: tensor for key, tensor in whole.items() if key != first}, path)
    with pytest.raises(ModelError, match=r"is incomplete: .* is missing lora_B"):
        merge(adapter, tmp_path / "out")
    save_file({**whole, "base_model.model.model.norm.ia3_l": torch.ones(1)}, path)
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
    assert leaves_nothing(tmp_path)


def test_wrong_words_are_refused(tmp_path: Path, adapter: Path) -> None:
    with pytest.raises(ConfigError, match="unknown --dtype int8"):
        merge(adapter, tmp_path / "out", dtype="int8")
    with pytest.raises(ConfigError, match="is not a device"):
        merge(adapter, tmp_path / "out", device="abacus")


@pytest.mark.parametrize("scale", [100, 1e3])
def test_a_merge_that_answers_otherwise_leaves_no_folder(
    scale: float, tmp_path: Path, base: Path, adapter: Path
) -> None:
    """Large weights have few digits in fp16; those beyond 65,504 become infinite."""
    path = adapter / "adapter_model.safetensors"
    save_file({key: tensor * scale for key, tensor in load_file(path).items()}, path)
    with pytest.raises(
        ModelError, match=r"differ from those of its adapters by .* rounding to float16 explains"
    ) as caught:
        merge(adapter, tmp_path / "out", dtype="float16")
    assert "try --dtype float32" in (caught.value.hint or "")
    assert leaves_nothing(tmp_path)


DEFECTS: dict[str, Any] = {
    "a scale that is a tenth off": ("_get_scaling", lambda own: lambda *given: 1.1 * own(*given)),
    "a layer without its adapter": (
        "apply",
        lambda own: (
            lambda delta, name, weight, *rest, **form: (
                weight if ".layers.1." in name else own(delta, name, weight, *rest, **form)
            )
        ),
    ),
}


@pytest.mark.parametrize("dtype", ["float32", "float16"])
@pytest.mark.parametrize("defect", DEFECTS)
def test_a_defect_in_merging_is_no_rounding(
    defect: str, dtype: str, tmp_path: Path, adapter: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    name, wrong = DEFECTS[defect]
    monkeypatch.setattr(Delta, name, wrong(getattr(Delta, name)))
    assert_peft_takes_over(adapter, tmp_path, dtype)


@pytest.mark.parametrize("dtype", ["float32", "float16", "bfloat16"])
def test_an_adapter_in_the_place_of_another_is_noticed(
    dtype: str, tmp_path: Path, base: Path, adapter: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    other, read = Delta.read(save_adapter(base, tmp_path / "other", seed=7)), Delta.apply
    monkeypatch.setattr(Delta, "apply", lambda _, *given, **form: read(other, *given, **form))
    assert_peft_takes_over(adapter, tmp_path, dtype)


def assert_peft_takes_over(adapter: Path, folder: Path, dtype: str) -> None:
    manifest = merge(adapter, folder / "out", dtype=dtype)
    assert f"rounding to {dtype} explains" in manifest["fast_paths"]["streaming_merge"]["reason"]
    assert manifest["verification"]["mean"] <= manifest["verification"]["mean_bound"]


@pytest.mark.parametrize("dtype", [torch.float32, torch.float16, torch.bfloat16])
def test_the_bounds_follow_depth_and_type(dtype: torch.dtype) -> None:
    """Figures of SmolLM2-135M (30 layers, width 576) with LoRA of rank 16 on all linear layers: (largest, mean)."""
    measured = {torch.float32: (1.18e-4, 5.4e-6), torch.float16: (2.7e-2, 2.2e-3), torch.bfloat16: (0.1, 1.2e-2)}
    bounds = Bounds.of(LlamaConfig(num_hidden_layers=30, hidden_size=576), dtype)
    assert bounds.hold(Difference(*measured[dtype], 1000))
    assert not bounds.hold(Difference(measured[dtype][0], 20 * measured[dtype][1], 1000))
    assert not bounds.hold(Difference(math.inf, measured[dtype][1], 1000))
    assert not bounds.hold(Difference(math.nan, math.nan, 1000))
    shallow = Bounds.of(LlamaConfig(num_hidden_layers=3, hidden_size=576), dtype)
    assert bounds.mean == pytest.approx(math.sqrt(62 / 8) * shallow.mean)


def test_what_is_left_of_a_small_adapter_is_seen_under_the_rounding_of_16_bits() -> None:
    """Rounding of 0.02 nats a token, over an adapter that changes 0.05."""
    generator = torch.Generator().manual_seed(0)
    base, effect, rounding = (size * torch.randn(1000, generator=generator) for size in (3, 0.05, 0.02))
    for scale, is_right in {1.0: True, 0.5: False, 2.0: False, 0.0: False}.items():
        kept, slack = measure_effect_kept(base, base + effect, base + scale * effect + rounding)
        assert kept == pytest.approx(scale, abs=0.05)
        assert (abs(kept - 1) <= slack) == is_right
    assert measure_effect_kept(base, base, base + rounding) == (1.0, 0.0)


def test_the_same_merge_is_left_alone_and_another_is_refused(tmp_path: Path, base: Path, adapter: Path) -> None:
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


def test_what_a_killed_process_left_is_cleared_and_one_at_work_is_not(tmp_path: Path, adapter: Path) -> None:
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
def files_of_at_most(size: int) -> Iterator[None]:
    """Writing beyond it fails, as on a full disk."""
    soft, hard = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (size, hard))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))


def test_a_disk_that_fills_up_leaves_no_folder(tmp_path: Path, adapter: Path) -> None:
    with (
        files_of_at_most(100_000),
        pytest.raises(RunError, match=r"cannot write .*out: .*\nhint: free some disk space"),
    ):
        merge(adapter, tmp_path / "out")
    assert leaves_nothing(tmp_path)
    merge(adapter, tmp_path / "out")


def test_a_disk_without_room_is_refused_before_the_work(tmp_path: Path, base: Path, adapter: Path) -> None:
    """The configuration says how much is written; one that says more than any disk has is as good as a large model."""
    config = json.loads((base / "config.json").read_text())
    rows = 1 + shutil.disk_usage(tmp_path).free // (4 * 64)
    (base / "config.json").write_text(json.dumps(config | {"vocab_size": rows}))
    with pytest.raises(RunError, match=r"the merged model needs .* GB, but .* has only .* GB free"):
        merge(adapter, tmp_path / "out")
    assert leaves_nothing(tmp_path)
