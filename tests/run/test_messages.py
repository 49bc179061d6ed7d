"""A run's messages go through `logging` and into train.log, and missing packages are reported first."""

import logging
import re
import sys

import pytest
from tests.end_to_end.rows import ROWS, SCRATCH, build_run_settings

import fairlead
from fairlead.errors import ConfigError, DataError
from fairlead.utils import messages


def train(folder, data=ROWS["sft"], callbacks=(), **more):
    overrides = build_run_settings("sft", folder, **{"model.scratch": SCRATCH, **more})
    return fairlead.train({"algorithm": "sft"}, overrides, data=data, callbacks=callbacks)


def test_the_level_depends_on_the_call_and_not_on_the_text(caplog, capsys):
    messages.log("warning: a file of that name was read, 100 %s")
    messages.log(messages.WarningText("two"))
    messages.warn("%d %s", 3, "things")
    assert [record[1] for record in caplog.record_tuples] == [logging.INFO, logging.WARNING, logging.WARNING]
    assert capsys.readouterr().err == "warning: a file of that name was read, 100 %s\ntwo\n3 things\n"


def test_a_program_with_its_own_console_handler_sees_each_message_once(capsys, monkeypatch):
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(logging.Formatter("%(name)s: %(message)s"))
    monkeypatch.setattr(logging.getLogger(), "handlers", [handler])
    messages.log("one")
    assert capsys.readouterr().err == "fairlead: one\n"


def test_the_log_file_has_the_messages_errors_and_verdict_of_every_attempt(tmp_path, capsys, caplog):
    def fail(event):
        if event.step == 3:
            raise ValueError("broken callback")

    with caplog.at_level(logging.ERROR, logger="fairlead"):
        with pytest.raises(ValueError, match="broken callback"):
            train(tmp_path, callbacks=fail, **{"train.save_every": 1})
        path = train(tmp_path, **{"train.save_every": 1}).path
    assert capsys.readouterr().err == ""
    messages.log("after the run")
    text = (path / "train.log").read_text("utf-8")
    expected = ["template: ", "error: ValueError: broken callback", "template: ", "continuing ", "verdict: "]
    assert re.findall(rf"^\d{{4}}-\d\d-\d\d \d\d:\d\d:\d\d  ({'|'.join(expected)})", text, re.MULTILINE) == expected
    assert "after the run" not in text


def test_a_log_file_that_cannot_be_written_does_not_end_the_run(tmp_path):
    def replace_log(event):
        if event.step == 1:
            (event.path / "train.log").unlink()
            (event.path / "train.log").mkdir()

    assert train(tmp_path, callbacks=replace_log).summary["status"] == "finished"


def test_a_run_that_fails_before_it_starts_leaves_no_folder(tmp_path):
    with pytest.raises(DataError):
        train(tmp_path, data=[{"unknown": 1}])
    assert not list(tmp_path.iterdir())


def test_samples_are_printed_only_on_request_and_without_template_markup(tmp_path, capsys):
    train(tmp_path / "default", **{"tracking.console": True})
    assert "samples at step" not in capsys.readouterr().err
    train(tmp_path / "asked", **{"tracking.console": True, "train.sample_every": 2})
    printed = capsys.readouterr().err
    assert re.findall(r"samples at step (\d)", printed) == ["0", "2", "4"]
    samples = printed[printed.index("samples at step") :]
    assert "why does the" in samples and "Question:" not in samples


@pytest.mark.parametrize(
    ("setting", "module", "hint"),
    [
        ("model.quantize=4bit", "bitsandbytes", "fairlead-align[quant]"),
        ("optim.name=adamw-8bit", "bitsandbytes", "fairlead-align[quant]"),
        ("ppo.engine=vllm", "vllm", "fairlead-align[vllm]"),
        ("tracking.report_to=[wandb]", "wandb", "pip install wandb"),
    ],
)
def test_a_missing_package_is_reported_before_any_work(tmp_path, monkeypatch, setting, module, hint):
    monkeypatch.setitem(sys.modules, module, None)
    with pytest.raises(ConfigError, match=f"(?s){module}.*{re.escape(hint)}"):
        fairlead.train("ppo", [setting, f"run.directory={tmp_path}/runs"], model="no/such-model", data="missing.csv")
    assert not list(tmp_path.iterdir())
