"""Tests for `fairlead prepare` with the Hub offline: cached files are used, and missing files are reported."""

import hashlib
import json
import os
import subprocess
import sys
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet
from tests.data.prepare.raw import read_output

COMMIT = "dce01c9b08f87459cf36a430d809084718273017"


def run_fairlead(*arguments: str, cache: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(cache)}
    command = [sys.executable, "-c", "from fairlead.cli import main; main()", *arguments]
    return subprocess.run(command, env=environment, capture_output=True, text=True)


@pytest.mark.slow
def test_a_failed_download_reports_the_licence_and_suggests_a_local_copy(tmp_path: Path) -> None:
    result = run_fairlead("prepare", "imdb", "--out", str(tmp_path / "out"), cache=tmp_path / "cache")
    assert result.returncode == 3
    first, error, *_ = result.stderr.splitlines()
    assert first.startswith("imdb: https://huggingface.co/datasets/stanfordnlp/imdb, licence: none stated")
    assert first.endswith("(research only)")
    assert error.startswith("error: stanfordnlp/imdb cannot be downloaded from https://huggingface.co/datasets/")
    assert "fairlead prepare imdb --from PATH" in result.stderr
    assert "Traceback" not in result.stderr
    assert not (tmp_path / "out").exists()


@pytest.mark.sample("text-cannot be downloaded")
@pytest.mark.parametrize(
    ("kind", "message"),
    [
        ("stack-exchange", "it is published at https://archive.org/details/stackexchange"),
        ("text", "cannot be downloaded"),
    ],
)
def test_a_dataset_that_is_not_on_the_hub_reports_how_to_provide_it(tmp_path: Path, kind: str, message: str) -> None:
    result = run_fairlead("prepare", kind, "--out", str(tmp_path / "out"), cache=tmp_path / "cache")
    assert result.returncode == 3
    assert message in result.stderr
    assert f"fairlead prepare {kind} --from PATH --out DIR" in result.stderr


def write_alpaca_cache(cache: Path) -> Path:
    """Write Alpaca in the Hub's cache layout (blobs named by sha256, and symlinks) and return the blob's path."""
    home = cache / "datasets--tatsu-lab--alpaca"
    (home / "refs").mkdir(parents=True)
    (home / "refs" / "main").write_text(COMMIT)
    (home / "blobs").mkdir()
    table = pyarrow.table({"instruction": ["Say hi."], "input": [""], "output": ["Hi."], "text": ["..."]})
    parquet.write_table(table, home / "blobs" / "new")
    digest = hashlib.sha256((home / "blobs" / "new").read_bytes()).hexdigest()
    (home / "blobs" / "new").rename(home / "blobs" / digest)
    folder = home / "snapshots" / COMMIT / "data"
    folder.mkdir(parents=True)
    (folder / "train-00000-of-00001-a09b74b3ef9c3b56.parquet").symlink_to(f"../../../blobs/{digest}")
    return home / "blobs" / digest


@pytest.mark.slow
def test_a_cached_dataset_is_prepared_and_the_manifest_records_its_commit(tmp_path: Path) -> None:
    blob = write_alpaca_cache(tmp_path / "cache")
    out = tmp_path / "out"
    result = run_fairlead("prepare", "alpaca", "heldout=0", "--out", str(out), "--json", cache=tmp_path / "cache")
    assert result.returncode == 0, result.stderr
    manifest = json.loads(result.stdout)
    assert manifest["inputs"] == [
        {
            "path": f"{COMMIT}/data/train-00000-of-00001-a09b74b3ef9c3b56.parquet",
            "sha256": blob.name,
            "bytes": blob.stat().st_size,
            "published": True,
        }
    ]
    assert manifest["source"] == "https://huggingface.co/datasets/tatsu-lab/alpaca"
    assert (manifest["licence"], manifest["research_only"]) == ("CC BY-NC 4.0", True)
    assert read_output(out, "sft") == [{"prompt": "Say hi.", "response": "Hi."}]


@pytest.mark.slow
def test_a_cached_file_with_a_wrong_checksum_is_rejected(tmp_path: Path) -> None:
    blob = write_alpaca_cache(tmp_path / "cache")
    blob.write_bytes(blob.read_bytes() + b"\0")
    result = run_fairlead("prepare", "alpaca", "--out", str(tmp_path / "out"), cache=tmp_path / "cache")
    assert result.returncode == 3
    assert f"is damaged: its sha256 is not {blob.name}" in result.stderr
    assert f"hint: delete {blob} and " in result.stderr


@pytest.mark.slow
def test_the_list_of_kinds_is_printed_without_torch(tmp_path: Path) -> None:
    code = "import sys; from fairlead.cli import main\ntry: main()\nfinally: print('torch' in sys.modules)"
    command = [sys.executable, "-c", code, "prepare", "--list"]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    assert text.endswith("False\n")
    assert "\ngsm8k: " in text and "  licence: CC BY-NC 4.0 (research only)\n" in text
    kinds = json.loads(run_fairlead("prepare", "--list", "--json", cache=tmp_path).stdout)
    (gsm8k,) = (kind for kind in kinds if kind["name"] == "gsm8k")
    assert (gsm8k["hub"], gsm8k["licence"]) == ("openai/gsm8k", "MIT")
    assert {k: gsm8k["options"][1][k] for k in ("name", "default")} == {"name": "calculations", "default": True}


@pytest.mark.slow
def test_the_source_may_be_positional_or_an_option_but_not_both(tmp_path: Path) -> None:
    path = tmp_path / "train.jsonl"
    path.write_text('{"question": "1 + 1?", "answer": "#### 2"}\n')
    for arguments in ((str(path), "heldout=0"), ("--from", str(path), "heldout=0")):
        out = tmp_path / str(len(arguments))
        result = run_fairlead("prepare", "gsm8k", *arguments, "--out", str(out), cache=tmp_path)
        assert result.stdout == f"{out}: 1 read, 1 kept; dropped: none\n"
        assert read_output(out, "prompts") == [{"prompt": "1 + 1?", "answer": "2"}]
    twice = run_fairlead(
        "prepare", "gsm8k", str(path), "--from", str(path), "--out", str(tmp_path / "x"), cache=tmp_path
    )
    assert twice.returncode == 2
    assert "given twice" in twice.stderr
    neither = run_fairlead("prepare", "gsm8k", cache=tmp_path)
    assert neither.returncode == 2
    assert "fairlead prepare KIND --out DIR" in neither.stderr


@pytest.mark.slow
def test_seed_is_the_only_prepare_argument_accepted_as_a_setting(tmp_path: Path) -> None:
    path = tmp_path / "train.jsonl"
    path.write_text('{"question": "1 + 1?", "answer": "#### 2"}\n')
    command = ("prepare", "gsm8k", str(path), "--out", str(tmp_path / "out"), "--json")
    assert json.loads(run_fairlead(*command, "seed=7", cache=tmp_path).stdout)["seed"] == 7
    for setting in ("kind=hh-rlhf", "say=1", "out=x"):
        result = run_fairlead(*command, setting, cache=tmp_path)
        assert (result.returncode, "Traceback" in result.stderr) == (2, False)
        assert f"gsm8k has no option {setting.split('=')[0]!r}" in result.stderr
