"""Tests that the example output in docs/guides/memory.md matches what the commands print."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest
from typer.testing import CliRunner

from fairlead.apps.cli import app

GUIDE = (Path(__file__).parents[3] / "docs" / "guides" / "memory.md").read_text("utf-8")
EXAMPLES = re.findall(r"```sh\n(fairlead inspect [^\n]+)\n```\n\n(?:[^`\n]+\n\n)?```text\n(.*?)```", GUIDE, re.DOTALL)


def test_there_are_two_examples() -> None:
    assert [command.split()[2] for command, _ in EXAMPLES] == ["opt-1.3b", "llama-2-7b"]


@pytest.mark.sample("llama-2-7b")
@pytest.mark.parametrize(("command", "shown"), EXAMPLES, ids=[command.split()[2] for command, _ in EXAMPLES])
def test_the_guide_matches_the_command_output(command: str, shown: str) -> None:
    result = CliRunner().invoke(app, shlex.split(command)[1:])
    remaining = iter(line.rstrip() for line in result.stdout.splitlines())
    missing = [line for line in shown.splitlines() if line and line not in remaining]
    assert missing == [], "lines that are not printed, or in another order"
