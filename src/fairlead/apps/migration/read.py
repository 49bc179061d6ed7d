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
_COMMAND = re.compile(rf"^\s*(?:\w+=\S*\s+)*(?:(?:nohup|exec|time|uv run|poetry run)\s+)*(?:\S*/)?{_LAUNCHER}\s")
_ASSIGNMENT = re.compile(r"^\s*(?:export\s+)?(\w+)=(\"[^\"]*\"|'[^']*'|\S*)\s*$")
_BOOLEANS = {"yes": True, "on": True, "true": True, "no": False, "off": False, "false": False}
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
    if not re.sub(r"(?m)^\s*#.*", "", text).strip():
        raise ConfigError(f"{path} is empty", "give a YAML or JSON configuration file")
    if text.lstrip().startswith("{"):
        return _coerce_values(_parse_json(text, path)), ""
    if commands := _find_commands(text):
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
        return float(text) if re.search(r"[.eE]", text) else int(text)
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
    for line in re.sub(r"\\\r?\n", " ", text).splitlines():
        if assigned := _ASSIGNMENT.match(line):
            variables[assigned[1]] = Template(assigned[2].strip("\"'")).safe_substitute(variables)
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
    while "=" in tokens[0]:
        tokens.pop(0)
    start = next((i for i, token in enumerate(tokens) if _is_script(tokens, i, token)), 0)
    launcher = _parse_options(tokens[:start])
    script = tokens[start].removesuffix(".py") if start else ""
    settings = _parse_options(tokens[start + 1 :])
    if "config_file" in launcher:
        settings.setdefault("accelerate_config", launcher["config_file"])
    devices = launcher.get("num_processes", launcher.get("nproc_per_node", launcher.get("num_gpus")))
    if isinstance(devices, int):
        settings.setdefault("num_processes", devices)
    if "config" in settings:
        settings = _read_config_option(path, str(settings.pop("config"))) | settings
    return settings, re.split(r"[/.]", script)[-1]


def _is_script(tokens: list[str], index: int, token: str) -> bool:
    before = tokens[index - 1] if index else ""
    return token.endswith(".py") or before == "-m" or (before.endswith("trl") and not token.startswith("-"))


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
        elif re.match(r"-[A-Za-z]", token):
            key = ""  # A short option such as -m ends the values of the previous option.
        elif key:
            values[key].append(token)
    options = {key: arguments[0] if len(arguments) == 1 else arguments or True for key, arguments in values.items()}
    negated = {key.removeprefix("no_"): False for key, value in options.items() if key[:3] == "no_" and value is True}
    return _coerce_values(
        {key: value for key, value in options.items() if key.removeprefix("no_") not in negated} | negated
    )
