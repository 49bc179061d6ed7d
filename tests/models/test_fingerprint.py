"""A model's fingerprint follows every file that affects its output, and so do the results that are kept for it."""

import shutil

import peft
import pytest
from transformers import AutoModelForCausalLM

import fairlead
from fairlead.errors import RunError
from fairlead.models.loading.fingerprint import fingerprint_model
from fairlead.models.merge.whole import get_merged_folder
from tests.census.models import build_tokenizer, save_checkpoint


@pytest.fixture
def adapter(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    base = AutoModelForCausalLM.from_pretrained(save_checkpoint("llama", tmp_path / "base", num_hidden_layers=1))
    config = peft.LoraConfig(target_modules=["q_proj"], init_lora_weights=False)
    peft.get_peft_model(base, config).save_pretrained(tmp_path / "adapter")
    build_tokenizer().save_pretrained(tmp_path / "adapter")
    return tmp_path / "adapter"


def append(file, text=" "):
    with file.open("a") as stream:
        stream.write(text)


def test_it_changes_with_the_files_of_an_adapter_and_its_base_but_not_with_a_card_or_a_copy(adapter, tmp_path):
    fingerprints = [fingerprint_model(adapter)]
    append(adapter / "README.md")
    assert fingerprint_model(shutil.copytree(adapter, tmp_path / "copy")) == fingerprints[0]

    for name in ("adapter/chat_template.jinja", "adapter/adapter_config.json", "base/generation_config.json"):
        append(tmp_path / name)
        fingerprints.append(fingerprint_model(adapter))
    assert len(set(fingerprints)) == 4


def test_no_merge_is_reused_after_the_template_was_corrected(adapter, tmp_path):
    fairlead.merge(adapter, out=tmp_path / "merged")
    get_merged_folder(str(adapter))
    append(adapter / "chat_template.jinja", "corrected")

    assert (get_merged_folder(str(adapter)) / "chat_template.jinja").read_text().endswith("corrected")
    with pytest.raises(RunError, match="contains a different merge"):
        fairlead.merge(adapter, out=tmp_path / "merged")
