"""Tests for `fairlead prepare` with the Hub offline. Downloads are tested in tests/end_to_end/test_downloads.py."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from tests.data.prepare.raw import read_output


def run_fairlead(*arguments: str, cache: Path) -> subprocess.CompletedProcess[str]:
    environment = {**os.environ, "HF_HUB_OFFLINE": "1", "HF_HUB_CACHE": str(cache)}
    command = [sys.executable, "-c", "from fairlead.apps.cli import main; main()", *arguments]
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


@pytest.mark.slow
def test_the_list_of_kinds_is_printed_without_torch(tmp_path: Path) -> None:
    code = "import sys; from fairlead.apps.cli import main\ntry: main()\nfinally: print('torch' in sys.modules)"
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
