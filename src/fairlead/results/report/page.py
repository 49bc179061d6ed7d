"""Renders and writes single-file HTML pages with the shared style sheet, number filters and auto-escaping."""

from __future__ import annotations

import functools
import json
from collections.abc import Mapping
from importlib import resources
from pathlib import Path
from typing import Any

from jinja2 import Environment, StrictUndefined, Template
from markupsafe import Markup

from fairlead.errors import RunError
from fairlead.images.markers import hide_markers
from fairlead.images.store import list_thumbnails
from fairlead.results.diagnostics.numbers import duration, interval, number, signed
from fairlead.results.diagnostics.runs import as_text
from fairlead.utils.files import atomic_write, is_own_page, refuse_overwrite
from fairlead.utils.sanitize import escape_control_characters


def format_setting(value: object) -> str:
    """Format the value of a setting without rounding it."""
    return value if isinstance(value, str) else json.dumps(value, ensure_ascii=False, default=str)


def render(package: str, template: str, values: Mapping[str, Any]) -> str:
    """Render a Jinja template from a package. The template can use the shared style sheet as `style`."""
    style = Markup(_read_resource("fairlead.results.report", "style.css"))
    return _compile_template(package, template).render(style=style, **values)


@functools.cache
def _compile_template(package: str, template: str) -> Template:
    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    environment.filters |= {
        "number": number,
        "signed": signed,
        "interval": interval,
        "duration": duration,
        "setting": format_setting,
        "plain": as_text,
        "thumbnails": list_thumbnails,
        "hide_markers": hide_markers,
    }
    return environment.from_string(_read_resource(package, template))


def write(out: Path, page: str) -> Path:
    """Write a page atomically and return its path. If ``out`` is a folder, the file is `report.html` inside it."""
    path = out / "report.html" if out.is_dir() else out
    refuse_overwrite(path, is_own=is_own_page)
    try:
        with atomic_write(path) as file:
            file.write(escape_control_characters(page).encode())
    except OSError as error:
        hint = "free some disk space or choose another folder, and run the same command"
        raise RunError(f"cannot write {path}: {error.strerror}", hint) from error
    return path


def _read_resource(package: str, name: str) -> str:
    return resources.files(package).joinpath(name).read_text(encoding="utf-8")
