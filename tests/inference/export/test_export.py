"""Tests for `fairlead export`: the output folder and error cases."""

from __future__ import annotations

import json
import os
import stat
import sys
from pathlib import Path

import gguf
import pytest
from tests.families import build_plain_model, build_prepared_base
from tests.tiny import build_tiny_tokenizer
from transformers import AutoModelForSequenceClassification

import fairlead
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, ModelError, RunError
from fairlead.inference.export import describe, export
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model


@pytest.fixture
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A tiny policy, saved in the same way as a run saves it."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return save_policy(tmp_path / "tiny")


def save_policy(folder: Path) -> Path:
    models = Models(build_prepared_base("llama"), ("policy",))
    renderer = Renderer(models.tokenizer, template="question-answer", max_length=200)
    save_model(models, folder, template="question-answer", chat_template=renderer.chat_template, eos=renderer.eos)
    return folder


def test_exports_contain_the_template_eos_and_sampling_settings_and_share_a_folder(
    folder: Path, tmp_path: Path
) -> None:
    first = export(folder, "gguf", type="f32")
    second = export(folder, "ollama", type="Q8_0")
    assert [Path(each["file"]).name for each in (first, second)] == ["tiny-F32.gguf", "tiny-Q8_0.gguf"]
    assert first["files"]["tiny-F32.gguf"]["verification"]["same_tokens"] > 0
    assert {path.name for path in (tmp_path / "exports/tiny").iterdir()} == {
        "tiny-F32.gguf", "tiny-Q8_0.gguf", "Modelfile", "README.md", "export.json",
    }  # fmt: skip
    reader = gguf.GGUFReader(first["file"])
    metadata = {name: field.contents() for name, field in reader.fields.items()}
    assert metadata["tokenizer.chat_template"] == json.loads((folder / "tokenizer_config.json").read_text()).get(
        "chat_template", (folder / "chat_template.jinja").read_text()
    )
    assert metadata["tokenizer.ggml.eos_token_id"] == build_tiny_tokenizer().eos_token_id
    assert metadata["general.sampling.temp"] == 0  # The model decodes greedily.
    card = (tmp_path / "exports/tiny/README.md").read_text()
    assert "library_name: gguf" in card and "| tiny-Q8_0.gguf | q8_0 |" in card
    assert "ollama create tiny -f exports/tiny/Modelfile" in describe(second)


def test_repeating_an_export_writes_nothing_and_other_folders_are_not_overwritten(folder: Path) -> None:
    file = Path(export(folder, "gguf", type="f32")["file"])
    before = file.stat().st_mtime_ns
    export(folder, "gguf", type="f32")
    assert file.stat().st_mtime_ns == before
    other = save_policy(folder.parent / "other")
    with pytest.raises(RunError, match="contains an export of a different model or of different weights"):
        export(other, "gguf", type="f32", out=file.parent)
    (folder.parent / "full").mkdir()
    (folder.parent / "full/notes.txt").write_text("mine")
    with pytest.raises(RunError, match="contains files that do not belong to an export"):
        export(other, "gguf", type="f32", out=folder.parent / "full")


def test_a_repeated_export_has_the_corrected_template(folder):
    export(folder, "gguf", type="f32")
    template = folder / "chat_template.jinja"
    template.write_text("Be brief. " + template.read_text())
    reader = gguf.GGUFReader(export(folder, "gguf", type="f32")["file"])
    assert reader.fields["tokenizer.chat_template"].contents() == template.read_text()


def test_invalid_exports_raise_with_the_reason(folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    with pytest.raises(ConfigError, match=r"unknown export format --to onnx\nhint: use one of gguf, ollama"):
        export(folder, "onnx")
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(ConfigError, match="--type q4_k_m needs `llama-quantize`"):
        export(folder, "gguf", type="q4_k_m")
    AutoModelForSequenceClassification.from_config(build_plain_model("llama").config).save_pretrained(
        tmp_path / "reward"
    )
    with pytest.raises(ModelError, match="is a reward model"):
        export(tmp_path / "reward", "gguf")
    (tmp_path / "begun").mkdir()
    (tmp_path / "begun/recipe.yaml").write_text("algorithm: sft\n")
    with pytest.raises(ModelError, match=r"has not finished: it has no model yet\nhint: resume it"):
        export(tmp_path / "begun", "gguf")


def test_a_file_that_fails_verification_is_not_written(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    from fairlead.inference.export import families

    wrong = families.Family("llama", fixed=families.SILU)  # Queries and keys are not permuted.
    monkeypatch.setitem(families.FAMILIES, "llama", wrong)
    with pytest.raises(ModelError, match=r"tiny-F32\.gguf.* does not reproduce the model in llama\.cpp"):
        export(folder, "gguf", type="f32")
    assert list((folder.parent / "exports/tiny").iterdir()) == []


@pytest.fixture
def unverified(monkeypatch: pytest.MonkeyPatch) -> None:
    """Export as if llama.cpp were not installed, which is also faster."""
    monkeypatch.setattr("fairlead.inference.export.run.is_installed", lambda: False)


@pytest.mark.usefixtures("unverified")
def test_the_python_api_accepts_the_cli_argument_names(folder: Path, tmp_path: Path) -> None:
    result = fairlead.RunResult(folder, {}, None, None)
    exported = fairlead.export(model=result, to="gguf", type="bf16", out=tmp_path / "new")
    assert Path(exported["file"]) == tmp_path / "new/tiny-BF16.gguf"
    assert Path(fairlead.export(folder)["file"]) == Path("exports/tiny/tiny-F16.gguf")


def test_a_file_of_a_version_without_fingerprints_is_written_again(folder: Path) -> None:
    result = export(folder, "gguf", type="f32")
    del result["files"]["tiny-F32.gguf"]["verification"]["decoded_texts"]
    del result["files"]["tiny-F32.gguf"]["fingerprint"]
    Path("exports/tiny/export.json").write_text(json.dumps(result))
    assert export(folder, "gguf", type="f32")["files"]["tiny-F32.gguf"]["verification"]["decoded_texts"] == 13


@pytest.mark.usefixtures("unverified")
def test_a_killed_or_failed_export_does_not_block_the_next(folder: Path, capsys: pytest.CaptureFixture[str]) -> None:
    Path("exports/tiny").mkdir(parents=True)
    Path("exports/tiny/.tiny-F16.gguf.partial").write_bytes(b"half")
    (folder / "chat_template.jinja").write_text("{{ messages[-1].content }}")
    with pytest.raises(
        ModelError, match=r"cannot be translated for Ollama: it drops .*\nhint: export the model with --to gguf"
    ):
        export(folder, "ollama")
    export(folder, "gguf")
    assert {path.name for path in Path("exports/tiny").iterdir()} == {"tiny-F16.gguf", "README.md", "export.json"}
    assert "warning: the file cannot be verified without llama.cpp" in capsys.readouterr().err


def test_a_missing_extra_or_family_is_reported_before_merging(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        "fairlead.inference.export.run.get_merged_folder", lambda _: pytest.fail("the model was merged")
    )
    build_plain_model("opt").config.save_pretrained(tmp_path / "opt")
    with pytest.raises(ModelError, match="cannot export the model type opt"):
        export(tmp_path / "opt", "gguf")
    monkeypatch.setitem(sys.modules, "gguf", None)
    with pytest.raises(ConfigError, match=r"needs gguf.*\nhint: .*fairlead-align\[gguf\]"):
        export(folder, "gguf")


def test_smaller_types_are_written_by_llama_quantize(
    folder: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """llama-quantize is called with the 16-bit file, the output file and the type."""
    tool = tmp_path / "bin/llama-quantize"
    tool.parent.mkdir()
    tool.write_text('#!/bin/sh\ntest "$3" = Q4_K_M || { echo "unknown type $3"; exit 1; }\ncp "$1" "$2"\n')
    tool.chmod(tool.stat().st_mode | stat.S_IXUSR)
    monkeypatch.setenv("PATH", f"{tool.parent}{os.pathsep}{os.environ['PATH']}")
    assert Path(export(folder, "gguf", type="q4_k_m")["file"]).name == "tiny-Q4_K_M.gguf"
    with pytest.raises(ModelError, match="llama-quantize cannot write q9: unknown type Q9"):
        export(folder, "gguf", type="q9")
