"""Writes Go's text/template as Ollama runs it: text with actions in it, and definitions that format JSON and dates."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

_FENCE = "\0\ue000\0"
"""Separates the actions in a text from its literal parts."""
_MONTHS = "January February March April May June July August September October November December"
_DATE_PARTS = {"%Y": "0 4", "%y": "2 4", "%m": "5 7", "%d": "8 10", "%F": "0 10"}
"""Where each field of `strftime` is in Ollama's YYYY-MM-DD."""
INDENTS = (2, 4)


def mark(*actions: str) -> str:
    """Return a text that consists of actions, which are written without their braces."""
    return "".join(f"{_FENCE}{action}{_FENCE}" for action in actions)


def replace_literal(text: str, old: str, new: str) -> str:
    """Replace ``old`` in a text, but not in its actions."""
    parts = text.split(_FENCE)
    parts[::2] = [part.replace(old, new) for part in parts[::2]]
    return _FENCE.join(parts)


def find_actions(text: str) -> slice:
    """Return the range from the first action of a text to its last one."""
    return slice(text.find(_FENCE), text.rfind(_FENCE) + len(_FENCE))


def format_template(text: str) -> str:
    """Return the template for a text, with one action per line and with the definitions that it uses.

    Literal parts become string constants, so no text can begin an action or end the template in a Modelfile.
    """
    used = dict.fromkeys(re.findall(rf'{_FENCE}template "([^"]+)"', text))
    definitions = "".join(mark(f'define "{name}"') + _DEFINITIONS[name] + mark("end") for name in used)
    parts = (text + definitions).split(_FENCE)
    actions = [part if index % 2 else _quote(part) for index, part in enumerate(parts) if part]
    return "\n".join(_indent(actions))


def _quote(text: str) -> str:
    escapes = {"\\": r"\\", '"': r"\"", "\n": r"\n"}
    escaped = (escapes.get(each, each if each.isprintable() else f"\\U{ord(each):08x}") for each in text)
    return f'"{"".join(escaped)}"'


def _indent(actions: Iterable[str]) -> Iterator[str]:
    depth = 0
    for action in actions:
        keyword = action.split()[0]
        depth -= keyword in ("else", "end")
        yield f"{'  ' * depth}{{{{- {action} }}}}"
        depth += keyword in ("if", "else", "range", "with", "define")


# --- Dates ---


def write_date(format: str, function: str) -> tuple[str, list[str]]:
    """Return the text that shows the date in a format of `strftime`, and the fields that Ollama cannot show."""
    fields = {field: mark(f"slice {function} {span}") for field, span in _DATE_PARTS.items()}
    fields |= {field: mark(f'template "{field}" {function}') for field in ("%B", "%b", "%-d", "%-m")}
    fields["%e"] = fields["%-d"]
    parts = re.split(r"(%-?.)", format)
    missing = [field for field in parts[1::2] if field not in fields]
    parts[1::2] = [fields.get(field, "") for field in parts[1::2]]
    return "".join(parts), missing


def _define_month(length: int | None) -> str:
    branches = (
        mark(f'{"if" if number == 1 else "else if"} eq (slice . 5 7) "{number:02d}"') + name[:length]
        for number, name in enumerate(_MONTHS.split(), 1)
    )
    return "".join(branches) + mark("end")


def _define_number(start: int) -> str:
    tens, ones = f"slice . {start} {start + 1}", f"slice . {start + 1} {start + 2}"
    return mark(f'if ne ({tens}) "0"', tens, "end", ones)


# --- JSON ---


def write_json(compact: str, indent: int | None) -> str:
    """Return the text that formats JSON as Jinja's `tojson` does. ``compact`` is an expression for Go's JSON."""
    return mark(f'template "json{indent or ""}" ({compact})')


def _define_json(indent: int | None) -> str:
    """Copy compact JSON, and add white space outside its strings. Go's has none, which gives a model other tokens."""
    flush = ("slice $ $start $i", "$start = $i")
    if indent is None:
        spacing = mark("if eq $before ',' ':'", *flush, '" "', "end")
    else:
        spacing = mark(
            *("$opens := eq $before '{' '['", "$closes := and (not $inString) (eq $byte '}' ']')"),
            *("if eq $before ':'", *flush, '" "'),
            *("else if or (ne $opens $closes) (eq $before ',')", *flush),
            *("if $opens", f'$margin = print $margin "{" " * indent}"'),
            *("else if $closes", f"$margin = slice $margin {indent}", "end"),
            *(r'"\n"', "$margin", "end"),
        )
    start = ("$start := 0", "$before := 0", "$inString := false", "$isEscaped := false", '$margin := ""')
    track_strings = (
        *("if $isEscaped", "$isEscaped = false"),
        *(r"else if eq $byte '\\'", "$isEscaped = true"),
        *("""else if eq $byte '"'""", "$inString = not $inString", "end"),
        *("$before = 0", "if not $inString", "$before = $byte", "end"),
    )
    loop = mark("range $i := len $", "$byte := index $ $i") + spacing + mark(*track_strings, "end")
    return mark(*start) + loop + mark("slice $ $start")


_DEFINITIONS = {
    "%B": _define_month(None),
    "%b": _define_month(3),
    "%-m": _define_number(5),
    "%-d": _define_number(8),
    **{f"json{indent or ''}": _define_json(indent) for indent in (None, *INDENTS)},
}
