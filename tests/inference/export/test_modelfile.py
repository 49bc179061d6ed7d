"""Tests of what the Modelfile and the GGUF file keep, and of the lines that report what they do not."""

import time

import gguf
import pytest
from tests.data import chat_templates
from tests.inference.export.examples import DATED, LOOP, SYSTEM_LAST, XML_CALLS, save_exportable_model
from tests.scripted import PLAIN, add_calls, build_tokenizer

from fairlead.errors import ModelError
from fairlead.inference.export import export
from fairlead.inference.export.go_template import translate_template
from fairlead.models.loading.saved_model import open_saved_model


@pytest.fixture(autouse=True)
def unverified(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr("fairlead.inference.export.run.is_installed", lambda: False)


def export_settings(tmp_path, **generation):
    """Return the parameters of the Modelfile, the sampling settings of the GGUF file, and the result."""
    result = export(save_exportable_model(tmp_path / "model", LOOP, **generation), "ollama", out=tmp_path / "out")
    lines = (tmp_path / "out/Modelfile").read_text().splitlines()
    parameters = dict(line.split()[1:] for line in lines if line.startswith("PARAMETER"))
    fields = gguf.GGUFReader(result["file"]).fields
    sampling = {name.rpartition(".")[2]: field.contents() for name, field in fields.items() if ".sampling." in name}
    return parameters, sampling, result


def test_a_greedy_model_stays_greedy_and_gets_no_penalty(tmp_path):
    parameters, sampling, result = export_settings(tmp_path, do_sample=False, temperature=0.6)
    neutral = {"top_k": "0", "top_p": "1.0", "min_p": "0.0", "repeat_penalty": "1.0"}
    assert parameters == {"stop": '"<|end|>"', "temperature": "0.0", **neutral}
    assert sampling == {"temp": 0, "top_k": 0, "top_p": 1, "min_p": 0, "penalty_repeat": 1}
    assert result["changes"] == []


def test_sampling_settings_are_exported_and_read_back_from_the_file(tmp_path):
    settings = {"do_sample": True, "temperature": 0.6, "top_k": 20, "repetition_penalty": 1.15}
    parameters, sampling, result = export_settings(tmp_path, **settings)
    assert parameters.items() >= {"temperature": "0.6", "repeat_penalty": "1.15", "repeat_last_n": "2048"}.items()
    expected = {"temp": 0.6, "top_k": 20, "top_p": 1, "min_p": 0, "penalty_repeat": 1.15, "penalty_last_n": 2048}
    assert sampling == pytest.approx(expected)
    assert open_saved_model(result["file"]).generation == open_saved_model(tmp_path / "model").generation


def test_settings_that_only_transformers_applies_are_reported(tmp_path, capsys):
    *_, result = export_settings(tmp_path, no_repeat_ngram_size=3, num_beams=1)
    (line,) = result["changes"]
    assert line == "the generation config's no_repeat_ngram_size=3 is not applied outside transformers"
    assert f"warning: {line}\n" in capsys.readouterr().err


def test_files_from_before_a_correction_are_reported(tmp_path, capsys):
    export_settings(tmp_path)
    export(tmp_path / "model", "gguf", type="f32", out=tmp_path / "out")
    assert "earlier template" not in capsys.readouterr().err
    (tmp_path / "model/chat_template.jinja").write_text("Be brief. " + PLAIN)
    export(tmp_path / "model", "gguf", type="f32", out=tmp_path / "out")
    assert "model-F16.gguf, Modelfile in" in capsys.readouterr().err


def test_a_temperature_without_do_sample_is_exported_and_reported(tmp_path):
    parameters, _, result = export_settings(tmp_path, temperature=0.15)
    assert parameters["temperature"] == "0.15" and "transformers ignores it without do_sample" in result["changes"][0]


def test_the_date_is_read_from_ollamas_clock_and_other_numbers_stay():
    template = translate_template(build_tokenizer(DATED))
    assert '{{- template "%b" currentDate }}' in template.text and ", 23 ships" in template.text
    assert time.strftime("%Y") not in template.text and template.changes == ()


def test_a_time_of_day_is_left_out_and_reported():
    template = translate_template(build_tokenizer("{{ strftime_now('%Y, %H:%M') }}" + PLAIN))
    assert template.changes == ("Ollama's prompt lacks %H %M of the chat template's date",)


def test_a_template_that_computes_with_the_date_is_refused():
    with pytest.raises(ModelError, match="cannot be translated for Ollama: it computes with the date"):
        translate_template(build_tokenizer("{{ strftime_now('%Y') | int * 2 }}" + PLAIN))


@pytest.mark.parametrize(
    ("source", "tag", "parser"),
    [(add_calls(PLAIN), "<call>", None), (SYSTEM_LAST, "[CALLS][", None), (XML_CALLS, "<function=", "qwen3.5")],
    ids=["json", "system last", "xml"],
)
def test_ollama_is_told_how_a_call_begins(source, tag, parser):
    template = translate_template(build_tokenizer(source))
    assert f"{tag}{{{{ end }}}}" in template.text and "range $number, $tool := $.Tools" in template.text
    assert (template.parser, template.changes) == (parser, ())


def test_calls_that_ollama_cannot_read_are_reported():
    calls = "{% for k, v in call.function.arguments | items %}<key>{{ k }}</key><value>{{ v }}</value>{% endfor %}"
    source = add_calls(PLAIN).replace("{{ call.function | tojson }}", "{{ call.function.name }}" + calls)
    template = translate_template(build_tokenizer(source))
    assert ".Tools" not in template.text
    assert template.changes[0].startswith("the Modelfile has no tools, because")


def test_a_template_without_tools_needs_no_notice():
    template = translate_template(build_tokenizer(chat_templates.MISTRAL.replace("{{ bos_token }}", "")))
    assert ".Tools" not in template.text and template.changes == ()


def test_numbered_turns_are_reported():
    template = translate_template(build_tokenizer(PLAIN.replace("{{ m.role }}", "{{ m.role }} {{ loop.index }}")))
    assert template.changes[0].startswith("Ollama's prompt differs in longer conversations")
