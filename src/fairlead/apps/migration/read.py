"""Read another toolkit's configuration from YAML, JSON or a shell script, without interpreting its settings."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Mapping
from pathlib import Path
from string import Template
from typing import Any, cast

from fairlead.config.files import parse_yaml, read_mapping
from fairlead.errors import ConfigError

_LAUNCHER = r"(?:trl|accelerate|python[\d.]*|torchrun|deepspeed|llamafactory-cli)"
# A launch command, such as `trl sft` or `CUDA_VISIBLE_DEVICES=0 nohup /usr/bin/python3 sft.py`.
_COMMAND = re.compile(rf"^\s*(?:\w+=\S*\s+)*(?:(?:nohup|exec|time|uv run|poetry run)\s+)*(?:\S*/)?{_LAUNCHER}\s")
# A line that only sets a variable, such as `export MODEL="gpt2"`, but not `SEED=1 trl sft`.
_ASSIGNMENT = re.compile(r"^\s*(?:export\s+)?(\w+)=(\"[^\"]*\"|'[^']*'|\S*)\s*$")
_BOOLEANS = {"yes": True, "on": True, "true": True, "no": False, "off": False, "false": False}
# A comment line, such as `# Train`, but not `seed: 1  # Fixed`.
_COMMENT_LINE = re.compile(r"(?m)^\s*#.*")
# The script_index of `-m`, but not `-1`.
_SHORT_OPTION = re.compile(r"-[A-Za-z]")
# Fully matches `-3`, `.5` or `2e-4`.
_NUMBER = re.compile(r"[-+]?(?:\d+\.?\d*|\.\d+)(?:[eE][-+]?\d+)?")


def read_configuration(path: Path) -> tuple[dict[str, Any], str]:
    """Return the settings, and the script or subcommand of a command line (empty for YAML and JSON).

    Strings that spell numbers or booleans are converted. Raises ConfigError if the file is empty or is not a
    configuration.
    """
    if path.suffix in (".py", ".ipynb"):
        raise ConfigError(
            f"{path} is a program, and only configurations and launch commands can be imported",
            "a TRL script runs on Fairlead if you replace `from trl import` with `from fairlead.trl import`",
        )

    try:
        text = path.read_text("utf-8-sig")
    except (UnicodeDecodeError, OSError):
        return read_mapping(path)[0], ""  # This raises a ConfigError that explains the problem.
    if not _COMMENT_LINE.sub("", text).strip():
        raise ConfigError(f"{path} is empty", "give a YAML or JSON configuration file")

    if text.lstrip().startswith("{"):
        return _coerce_values(_parse_json(text, path)), ""
    commands = _find_commands(text)
    if commands:
        return _parse_command(commands, path)
    return _coerce_values(read_mapping(path)[0]), ""


def _parse_json(text: str, path: Path) -> dict[str, Any]:
    """Parse as JSON first, because YAML rejects tab indentation, and fall back to YAML."""
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return read_mapping(path)[0]


def _coerce_values(value: Any) -> Any:
    """Recursively convert strings such as `2e-4`, `yes` and embedded JSON to the values that they spell."""
    if isinstance(value, Mapping):
        return {str(key): _coerce_values(item) for key, item in cast(Mapping[Any, Any], value).items()}
    if isinstance(value, list):
        return [_coerce_values(item) for item in cast(list[Any], value)]
    if not isinstance(value, str):
        return value

    text = value.strip()
    if text.lower() in _BOOLEANS:
        return _BOOLEANS[text.lower()]
    if _NUMBER.fullmatch(text):
        is_float = "." in text or "e" in text.lower()
        return float(text) if is_float else int(text)
    if text.startswith(("{", "[")) and text.endswith(("}", "]")):
        try:
            return _coerce_values(parse_yaml(text, text))
        except ConfigError:  # A chat template also starts with a brace.
            return value
    return value


# --- command lines -------------------------------------------------------------------------------------------------


def _find_commands(text: str) -> list[str]:
    """Find the launch commands in a script, joining continued lines and substituting the variables set above them."""
    variables: dict[str, str] = {}
    commands: list[str] = []
    joined = re.sub(r"\\\r?\n", " ", text)  # A backslash at the end of a line continues it.
    for line in joined.splitlines():
        assignment = _ASSIGNMENT.match(line)
        if assignment:
            name, value = assignment.groups()
            variables[name] = Template(value.strip("\"'")).safe_substitute(variables)
        elif _COMMAND.match(line) and " --" in line:
            commands.append(Template(line).safe_substitute(variables))
    return commands


def _parse_command(commands: list[str], path: Path) -> tuple[dict[str, Any], str]:
    if len(commands) > 1:
        raise ConfigError(f"{path} contains {len(commands)} commands", "give a file with only the command to import")
    try:
        tokens = shlex.split(commands[0], comments=True)
    except ValueError as error:
        raise ConfigError(f"{path}: cannot parse the command: {error}", "check that its quotes are closed") from error

    while "=" in tokens[0]:  # Environment variables may precede the command.
        tokens.pop(0)
    script_index = _find_script_index(tokens)
    launcher = _parse_options(tokens[:script_index])
    script = tokens[script_index].removesuffix(".py") if script_index else ""
    settings = _parse_options(tokens[script_index + 1 :])

    if "config_file" in launcher:
        settings.setdefault("accelerate_config", launcher["config_file"])
    devices = launcher.get("num_processes", launcher.get("nproc_per_node", launcher.get("num_gpus")))
    if isinstance(devices, int):
        settings.setdefault("num_processes", devices)
    if "config" in settings:
        settings = _read_config_option(path, str(settings.pop("config"))) | settings

    script_name = re.split(r"[/.]", script)[-1]  # Both scripts/sft and trl.scripts.sft give sft.
    return settings, script_name


def _find_script_index(tokens: list[str]) -> int:
    """Return the position of the script, module or TRL subcommand, or 0 if there is none."""
    previous = ""
    for index, token in enumerate(tokens):
        is_subcommand = previous.endswith("trl") and not token.startswith("-")
        if token.endswith(".py") or previous == "-m" or is_subcommand:
            return index
        previous = token
    return 0


def _read_config_option(path: Path, name: str) -> dict[str, Any]:
    """Read the file named by `--config`, relative to the script or else to the working directory."""
    for file in (path.parent / name, Path(name)):
        if file.is_file():
            return _coerce_values(read_mapping(file)[0])
    raise ConfigError(f"{path} refers to --config {name}, which was not found", "import that file directly")


def _parse_options(tokens: list[str]) -> dict[str, Any]:
    """Parse `--key value`, `--key=value`, `--key a b` (a list), `--key` (true) and `--no_key` (false)."""
    values: dict[str, list[str]] = {}
    key = ""
    for token in tokens:
        if token.startswith("--"):
            name, equals, value = token[2:].partition("=")
            key = name.replace("-", "_")
            values[key] = [value] if equals else []
        elif _SHORT_OPTION.match(token):
            key = ""  # A short option such as -m ends the values of the previous option.
        elif key:
            values[key].append(token)

    options: dict[str, Any] = {}
    negated: dict[str, bool] = {}
    for key, arguments in values.items():
        if len(arguments) == 1:
            options[key] = arguments[0]
        elif arguments:
            options[key] = arguments
        elif key.startswith("no_") and key != "no_cuda":  # That is an option of its own, and not a negation.
            negated[key.removeprefix("no_")] = False
        else:
            options[key] = True

    # `--no_key` overrides `--key`, whichever comes first.
    options = {key: value for key, value in options.items() if key.removeprefix("no_") not in negated}
    return _coerce_values(options | negated)
