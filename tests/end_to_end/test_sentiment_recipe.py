"""The recipe imdb-sentiment-gpt2 at tiny size, and the setting `data.prepare` that it uses."""

import json
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import huggingface_hub
import pytest
from safetensors.torch import load_file
from tests.end_to_end.sentiment import save_tiny_task, write_reviews

import fairlead
from fairlead.data.prepare import prepare
from fairlead.data.reading.prepared import prepare_in_cache
from fairlead.errors import ConfigError, DataError
from fairlead.run.inputs.data import PythonInputs, load_data
from fairlead.run.settings.resolve import resolve
from fairlead.types import Prompt

RECIPE, COMMIT = "imdb-sentiment-gpt2", "0123456789" * 4


@pytest.fixture(autouse=True)
def hub_cache(tmp_path, monkeypatch):
    """Give the test empty caches. The Hub is offline, so its client returns what a test puts into its cache."""
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr(huggingface_hub.constants, "HF_HUB_OFFLINE", True)
    return tmp_path / "hub"


def load_prompts(*settings):
    training, heldout, _ = load_data(resolve(RECIPE, settings).recipe, Prompt, PythonInputs())
    return [row.prompt for row in training], [row.prompt for row in heldout]


@pytest.mark.slow
def test_recipe_gets_imdb_from_the_hub_and_trains_the_last_two_layers(tmp_path, hub_cache, monkeypatch):
    write_reviews(hub_cache / "datasets--stanfordnlp--imdb" / "snapshots" / COMMIT)
    monkeypatch.setattr(huggingface_hub.HfApi, "dataset_info", lambda *_, **__: SimpleNamespace(sha=COMMIT))
    run = fairlead.train(RECIPE, save_tiny_task(tmp_path))

    adapter = load_file(run.path / "model" / "adapter_model.safetensors")
    trained = {name.split(".h.")[1].split(".lora_B")[0] for name in adapter if "lora_B" in name and adapter[name].any()}
    assert trained == {"1.attn.c_attn", "1.attn.c_proj", "2.attn.c_attn", "2.attn.c_proj"}
    lines = (run.path / "rounds" / "000" / "prompts.jsonl").read_text("utf-8").splitlines()
    assert {json.loads(line)["prompt"] for line in lines} == {f"The train film {i}" for i in range(8)}
    evaluations = list(map(json.loads, (run.path / "heldout.jsonl").read_text("utf-8").splitlines()))
    assert [(row["step"], len(row["values"])) for row in evaluations] == [(0, 8), (4, 8)]
    assert all(0 <= value <= 1 for row in evaluations for value in row["values"])

    # The cache has no branch, so this only finds the held-out prompts if it reads the run's revision.
    assert fairlead.evaluate(run, max_new_tokens=2)[RECIPE]["length"]["n"] == 8


def test_local_files_and_a_prepared_folder_give_the_same_prompts(tmp_path):
    reviews = write_reviews(tmp_path / "reviews", 2)
    prepare("imdb", reviews, tmp_path / "prepared")
    expected = (["The train film 0", "The train film 1"], ["The test film 0", "The test film 1"])
    assert load_prompts(f"data.path={reviews}") == load_prompts(f"data.path={tmp_path / 'prepared'}") == expected


def test_cached_data_are_converted_again_when_the_files_change(tmp_path):
    for count in (2, 3):
        assert len(load_prompts(f"data.path={write_reviews(tmp_path / 'reviews', count)}")[0]) == count


def test_concurrent_runs_share_one_conversion(tmp_path):
    reviews = str(write_reviews(tmp_path / "reviews"))
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(prepare_in_cache, ["imdb"] * 4, [reviews] * 4))) == 1


def test_errors_name_the_setting_to_change(tmp_path):
    with pytest.raises(DataError, match=r"(?s)stanfordnlp/imdb .* cannot be downloaded.*set data.path to a local copy"):
        load_prompts()
    with pytest.raises(ConfigError, match="unknown data set 'imbd'"):
        load_prompts("data.prepare=imbd")
    own = tmp_path / "prompts.jsonl"
    own.write_text('{"prompt": "My own prompt"}\n', "utf-8")
    with pytest.raises(DataError, match=r"set data\.prepare=null"):
        load_prompts(f"data.path={own}")
    assert load_prompts(f"data.path={own}", "data.prepare=null") == (["My own prompt"], [])
