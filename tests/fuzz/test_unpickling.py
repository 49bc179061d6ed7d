"""Tests that Fairlead never unpickles arbitrary objects, evaluates input or runs code that comes with a model."""

from __future__ import annotations

import ast
import json
from collections.abc import Iterator
from pathlib import Path

import pytest
import torch

import fairlead
from fairlead.config import ModelSection
from fairlead.errors import ModelError
from fairlead.models.loading.load import load_recipe_tokenizer
from fairlead.models.loading.pretrained import read_config
from fairlead.models.loading.tensors import Tensors
from fairlead.models.loading.tokenizer import load_tokenizer
from fairlead.models.start import load_base
from tests.tiny import CPU, build_tiny_base

SOURCES = sorted(Path(fairlead.__file__).parent.rglob("*.py"))
FORBIDDEN = {
    *("pickle", "cPickle", "dill", "cloudpickle", "joblib", "shelve", "marshal"),
    *("eval", "exec", "os.system", "yaml.load", "yaml.unsafe_load", "yaml.full_load"),
}


def _list_imports_and_calls(tree: ast.AST) -> Iterator[str]:
    """Yield the dotted names of the imported modules and the called functions."""
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield node.module or ""
        elif isinstance(node, ast.Call):
            yield ast.unparse(node.func)


def _find_unsafe_code(text: str) -> list[str]:
    tree = ast.parse(text)
    findings = [name for name in _list_imports_and_calls(tree) if name in FORBIDDEN or name.split(".")[0] in FORBIDDEN]
    for node in ast.walk(tree):
        if isinstance(node, ast.Call):
            called, kwargs = ast.unparse(node.func), {each.arg: ast.unparse(each.value) for each in node.keywords}
            safe_values = dict.fromkeys(("trust_remote_code", "allow_pickle", "shell"), "False")
            findings += [f"{name}={kwargs[name]}" for name in safe_values if kwargs.get(name, "False") != "False"]
            loads = called.endswith(".from_pretrained") and not called.startswith(("Peft", "GenerationConfig"))
            if loads and kwargs.get("trust_remote_code") != "False":
                findings.append(f"{called} without trust_remote_code=False")
            if called == "torch.load" and kwargs.get("weights_only") != "True":
                findings.append("torch.load without weights_only=True")
    return findings


def test_the_package_never_unpickles_evaluates_or_trusts_remote_code() -> None:
    assert {path.name: findings for path in SOURCES if (findings := _find_unsafe_code(path.read_text("utf-8")))} == {}


@pytest.mark.parametrize(
    "text",
    [
        "import pickle",
        "from joblib import load",
        "eval('1')",
        "os.system('x')",
        "numpy.load(x, allow_pickle=True)",
        "torch.load(x)",
        "yaml.load(x)",
        "AutoConfig.from_pretrained(x)",
        "AutoModel.from_pretrained(x, trust_remote_code=asked)",
        "subprocess.run(x, shell=True)",
    ],
)
def test_the_scan_detects_each_unsafe_pattern(text: str) -> None:
    assert _find_unsafe_code(text)


class PicklePayload:
    """Creates a file when it is unpickled."""

    def __init__(self, trace: Path) -> None:
        self.trace = trace

    def __reduce__(self):
        return Path.touch, (self.trace,)


def _save_tiny_model(path: Path) -> Path:
    tiny = build_tiny_base("llama")
    tiny.model.save_pretrained(path)
    tiny.tokenizer.save_pretrained(path)
    return path


def test_a_bin_file_that_would_run_code_is_refused_by_training_and_merging(tmp_path: Path) -> None:
    folder, trace = _save_tiny_model(tmp_path / "model"), tmp_path / "ran"
    (folder / "model.safetensors").unlink()
    torch.save({"model.embed_tokens.weight": PicklePayload(trace)}, folder / "pytorch_model.bin")
    with pytest.raises(ModelError, match="is a pickle that contains objects other than tensors"):
        load_base(ModelSection(path=str(folder)), load_tokenizer(str(folder)), None, seed=0, device=CPU)
    with pytest.raises(ModelError, match=r"cannot read .*pytorch_model\.bin"):
        Tensors(folder).read("model.embed_tokens.weight")
    assert not trace.exists()
    torch.load(folder / "pytorch_model.bin", weights_only=False)
    assert trace.exists()  # an unrestricted load does run the payload


def test_a_bin_file_with_only_tensors_is_loaded(tmp_path: Path) -> None:
    folder = _save_tiny_model(tmp_path / "model")
    weights = build_tiny_base("llama").model.state_dict()
    (folder / "model.safetensors").unlink()
    torch.save(weights, folder / "pytorch_model.bin")
    loaded = load_base(ModelSection(path=str(folder)), load_tokenizer(str(folder)), None, seed=0, device=CPU)
    assert torch.equal(loaded.model.get_input_embeddings().weight, weights["model.embed_tokens.weight"])


def test_custom_code_in_a_model_folder_is_not_run_and_the_user_is_not_prompted(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder, trace = _save_tiny_model(tmp_path / "model"), tmp_path / "ran"
    config = json.loads((folder / "config.json").read_text())
    config |= {"model_type": "own_kind", "auto_map": {"AutoConfig": "own.Own", "AutoModelForCausalLM": "own.Model"}}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "own.py").write_text(f"from pathlib import Path\nPath({str(trace)!r}).touch()\n")
    monkeypatch.setattr("builtins.input", lambda *_: pytest.fail("a person was asked"))
    with pytest.raises(ModelError, match="needs trust_remote_code"):
        read_config(str(folder))
    with pytest.raises(ModelError, match="needs trust_remote_code"):
        load_recipe_tokenizer(ModelSection(path=str(folder)), [])
    assert not trace.exists()
