"""Every kind of download from the Hub, with the real client and a mock Hub."""

import gzip
import hashlib
import io
import json
import re
from pathlib import Path

import pyarrow
import pytest
from pyarrow import parquet
from tests.data.prepare.raw import count_output_rows, read_output
from tests.hub import COMMIT, serve_hub
from tests.tiny import build_tiny_base

import fairlead
from fairlead.data.prepare import KINDS
from fairlead.errors import DataError


def build_parquet(**columns):
    """Return a file with 12 rows. A text column gets the row's number in place of {}."""
    rows = [{k: v.format(i) if isinstance(v, str) else v for k, v in columns.items()} for i in range(12)]
    parquet.write_table(pyarrow.Table.from_pylist(rows), out := io.BytesIO())
    return out.getvalue()


def build_dialogues():
    turns = "\n\nHuman: Question {}?\n\nAssistant: {}"
    rows = [{"chosen": turns.format(i, "Yes."), "rejected": turns.format(i, "No.")} for i in range(12)]
    return gzip.compress("\n".join(map(json.dumps, rows)).encode())


def converse(response):
    return [{"role": "user", "content": "Why?"}, {"role": "assistant", "content": response}]


GSM8K_FILE = "main/train-00000-of-00001.parquet"
PUBLISHED = {
    "gsm8k": {GSM8K_FILE: build_parquet(question="What is {} + 0?", answer="Nothing is added.\n#### {}")},
    "alpaca": {"data/train-00000-of-00001-a09b.parquet": build_parquet(instruction="Say {}.", input="", output="{}.")},
    "hh-rlhf": {"harmless-base/train.jsonl.gz": build_dialogues()},
    "imdb": {"plain_text/train-00000-of-00001.parquet": build_parquet(text="Film {} is a fine film.", label=1)},
    "rt-polarity": {"train.parquet": build_parquet(text="film {} is a fine film .", label=1)},
    "stack-exchange-paired": {
        "data/rl/train-00000-of-00001.parquet": build_parquet(question="Why {}?", response_j="So.", response_k="No.")
    },
    "ultrafeedback": {
        "data/train_prefs-00000-of-00001.parquet": build_parquet(
            prompt="Why?", chosen=converse("So."), rejected=converse("No.")
        )
    },
}
QUICK = ("train.steps=1", "data.eval_fraction=0", "train.num_samples=0", "data.max_length=64")


@pytest.fixture
def hub(tmp_path):
    with serve_hub(tmp_path) as hub:
        hub.repositories |= {KINDS[kind].source.hub: files for kind, files in PUBLISHED.items()}
        yield hub


def publish_model(hub):
    base, folder = build_tiny_base(), hub.home / "source"
    base.model.save_pretrained(folder)
    base.tokenizer.save_pretrained(folder)
    hub.repositories["someone/tiny"] = {file.name: file.read_bytes() for file in folder.iterdir()}


@pytest.mark.sample("gsm8k")
@pytest.mark.parametrize("kind", [name for name, kind in KINDS.items() if kind.source.hub])
def test_a_published_dataset_is_downloaded_and_prepared(hub, kind):
    result = hub.run("prepare", kind, "--out", "out", "--json")
    assert result.returncode == 0, result.stderr
    ((name, content),) = PUBLISHED[kind].items()
    digest = hashlib.sha256(content).hexdigest()
    expected = {"path": f"{COMMIT}/{name}", "sha256": digest, "bytes": len(content), "published": True}
    assert json.loads(result.stdout)["inputs"] == [expected]
    assert sum(count_output_rows(hub.home / "out").values()) > 0


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["HF_HUB_DISABLE_SHARED_BLOBS", "HF_HUB_DISABLE_XET", "HF_HUB_DISABLE_SYMLINKS"])
def test_every_layout_of_the_cache_works_and_is_used_offline(hub, variable):
    assert hub.run("prepare", "gsm8k", "heldout=0", "--out", "online", **{variable: "1"}).returncode == 0
    assert hub.run("prepare", "gsm8k", "heldout=0", "--out", "offline", HF_HUB_OFFLINE="1").returncode == 0
    rows = read_output(hub.home / "offline", "prompts")
    assert rows == read_output(hub.home / "online", "prompts")
    assert {"prompt": "What is 7 + 0?", "answer": "7"} in rows


@pytest.mark.slow
@pytest.mark.parametrize("is_unshared", ["0", "1"])
def test_a_damaged_download_is_rejected_and_its_hint_repairs_it(hub, is_unshared):
    def prepare(out):
        return hub.run("prepare", "gsm8k", "--out", out, HF_HUB_DISABLE_SHARED_BLOBS=is_unshared)

    assert prepare("first").returncode == 0
    stored = next(hub.home.glob(f"hub/**/snapshots/*/{GSM8K_FILE}")).resolve()
    stored.chmod(0o644)
    stored.write_bytes(bytes(stored.stat().st_size))
    result = prepare("second")
    assert result.returncode == 3
    assert (
        f"is damaged: its sha256 is not {hashlib.sha256(PUBLISHED['gsm8k'][GSM8K_FILE]).hexdigest()}" in result.stderr
    )
    Path(re.search(r"hint: delete (\S+) and", result.stderr)[1]).unlink()
    assert prepare("second").returncode == 0


@pytest.mark.slow
def test_a_recipe_downloads_its_model_and_prepares_its_data(hub):
    publish_model(hub)
    settings = (
        "model.path=someone/tiny",
        "data.path=openai/gsm8k",
        "data.prepare=gsm8k",
        "grpo.max_new_tokens=4",
        "grpo.rollout_size=8",
        "train.batch_size=8",
    )
    result = hub.run("train", "grpo", *settings, *QUICK)
    assert result.returncode == 0, result.stderr
    assert "gsm8k: openai/gsm8k" in result.stderr


def test_a_missing_prepared_folder_is_not_looked_up_on_the_hub(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with pytest.raises(DataError, match="data/gsm8k does not exist") as raised:
        fairlead.train("grpo", model="any", data="data/gsm8k")
    assert "fairlead prepare gsm8k --out data/gsm8k" in raised.value.hint


@pytest.mark.slow
def test_an_adapter_is_trained_on_streamed_rows_and_merged_with_a_downloaded_base(hub):
    publish_model(hub)
    hub.repositories["someone/rows"] = {"data/train.parquet": build_parquet(prompt="Why {}?", response="So.")}
    result = hub.run("train", "sft", "model.path=someone/tiny", "data.path=someone/rows", *QUICK)
    assert result.returncode == 0, result.stderr
    assert "12 rows read" in result.stderr
    result = hub.run("merge", "runs/sft", "--out", "merged", HF_HUB_CACHE=str(hub.home / "another machine"))
    assert result.returncode == 0, result.stderr
    assert (hub.home / "merged" / "model.safetensors").is_file()
