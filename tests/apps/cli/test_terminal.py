"""The terminal shows what a user needs, and reports a wrong path or column at once."""

import io
import json
import logging
import subprocess
import sys

import pytest
from typer.testing import CliRunner

from fairlead.algorithms import REGISTRY
from fairlead.apps.cli import app
from fairlead.apps.cli.mistakes import refuse_dashes
from fairlead.config.catalog import GENERIC
from fairlead.errors import ConfigError
from fairlead.results.tracking import ProgressLines
from fairlead.results.tracking.console import print_samples
from fairlead.utils import messages

REPORT_TORCH = """
import atexit, sys
from fairlead.apps.cli import main
atexit.register(lambda: print("torch" in sys.modules))
main()
"""


class Terminal(io.StringIO):
    def isatty(self):
        return True


@pytest.mark.parametrize("command", ["train dpo", "align"])
@pytest.mark.parametrize(
    ("settings", "named"),
    [
        ("model.path=org/model data.path=pears.jsonl", "pears.jsonl"),
        ("model.path=./absent data.path=pairs.jsonl", "absent"),
        ("model.path=org/model data.path=pairs.jsonl data.columns.chosen=winner", "winner"),
    ],
    ids=["data", "model", "column"],
)
def test_a_wrong_path_or_column_is_reported_before_torch_is_imported(command, settings, named, tmp_path):
    rows = [{"prompt": f"Question {number}?", "chosen": "Yes.", "rejected": "No."} for number in range(50)]
    (tmp_path / "pairs.jsonl").write_text("\n".join(map(json.dumps, rows)))
    arguments = [sys.executable, "-c", REPORT_TORCH, *command.split(), *settings.split()]
    process = subprocess.run(arguments, cwd=tmp_path, capture_output=True, encoding="utf-8")
    assert process.returncode != 0 and named in process.stderr and "Traceback" not in process.stderr
    assert process.stdout.strip() == "False"
    assert not (tmp_path / "runs").exists()


@pytest.mark.parametrize("is_verbose", [False, True])
def test_details_are_always_logged_and_shown_only_on_request(is_verbose, tmp_path, capsys, caplog, monkeypatch):
    messages.get_logger()  # Its first call sets the level, which caplog would otherwise reset for all later tests.
    caplog.set_level(logging.INFO, "fairlead")  # Both fixtures undo what `show_details` changes.
    monkeypatch.setenv(messages.VERBOSE_VARIABLE, "0")
    monkeypatch.setattr(messages, "_log_files", [tmp_path / "train.log"])
    messages.show_details(is_verbose)
    messages.log(messages.DetailText("a calibration value"))
    assert ("a calibration value" in capsys.readouterr().err) == is_verbose
    assert "a calibration value" in (tmp_path / "train.log").read_text()


def test_later_stages_repeat_only_warnings(capsys):
    with messages.keep_brief():
        for text in ["model", messages.WarningText("warning")] * 2:
            messages.log(text)
    messages.log("model")
    assert capsys.readouterr().err.split() == ["model", "warning", "warning", "model"]


def test_a_table_of_samples_is_printed_above_the_live_display(monkeypatch):
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stderr", terminal := Terminal())
    with ProgressLines()("sampling"):
        print_samples([{"step": 0, "prompt": "Tea?", "response": "Yes.", "finished": True}])
        assert "sampling" in terminal.getvalue().partition("Yes.")[2]


def test_a_terminal_breaks_sentences_between_words_and_leaves_commands_whole(monkeypatch):
    monkeypatch.setenv("COLUMNS", "20")
    sentence = "The model ranks responses better."
    command = "Try next: fairlead chat runs/align"
    assert messages.wrap(sentence, Terminal()) == "The model ranks\n  responses better."
    assert messages.wrap(command, Terminal()) == command
    assert messages.wrap(sentence, io.StringIO()) == sentence


def test_the_generic_recipes_are_listed_first_and_the_others_by_write_up():
    listing = json.loads(CliRunner().invoke(app, ["recipes", "--json"]).stdout)
    title, names = next(iter(listing["recipes"].items()))
    assert title == GENERIC and {name.replace("_", "-") for name in REGISTRY} <= set(names)
    assert "stack-llama/ppo" in listing["recipes"]["StackLLaMA"]


def test_the_reproductions_are_listed_on_request():
    short, full = (CliRunner().invoke(app, ["recipes", *options]).stdout for options in ([], ["--all"]))
    assert "grpo" in short and "stack-llama" not in short and "stack-llama" in full


@pytest.mark.parametrize(
    ("arguments", "hint"),
    [
        (["align", "--model", "gpt2"], "model.path=gpt2"),
        (["train", "dpo", "--data=pairs.csv"], "data.path=pairs.csv"),
        (["train", "sft", "--dataset_name"], "data.path=VALUE"),
    ],
)
def test_an_option_for_the_model_or_the_data_gets_the_right_spelling(arguments, hint, monkeypatch):
    monkeypatch.setattr("sys.argv", ["fairlead", *arguments])
    with pytest.raises(ConfigError, match=hint):
        refuse_dashes()
