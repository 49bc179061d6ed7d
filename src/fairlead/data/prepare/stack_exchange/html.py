"""Converts HTML to Markdown that is suitable as training text."""

from __future__ import annotations

import re
from functools import cache
from html import unescape
from typing import Any

from lxml import etree  # pyright: ignore[reportAttributeAccessIssue]  (lxml ships no types)

_MAX_DEPTH = 1000
"""The maximum nesting depth. The parser would silently drop content that is nested deeper than 2,048 levels."""
_MARKS = {
    **dict.fromkeys(("b", "strong"), ("**", "**")),
    **dict.fromkeys(("i", "em"), ("*", "*")),
    **dict.fromkeys(("s", "strike", "del"), ("~~", "~~")),
    "sup": ("<sup>", "</sup>"),
    "sub": ("<sub>", "</sub>"),
}
_HEADINGS = {f"h{level}": "#" * level for level in range(1, 7)}
_CODE = {"code", "kbd", "samp", "tt"}
_LISTS = {"ul", "ol", "dl"}
_CELLS = {"td", "th"}
_TABLES = {"table", "tbody", "tfoot", "thead"}
_BLOCKS = {
    *("address", "article", "aside", "blockquote", "body", "caption", "center", "dd", "details", "div", "dt"),
    *("fieldset", "figcaption", "figure", "footer", "form", "header", "hr", "html", "li", "main", "nav", "p", "pre"),
    *("section", "summary", "tr"),
    *_CELLS,
    *_TABLES,
    *_HEADINGS,
    *_LISTS,
}
_HIDDEN = {"script", "style", "head", "template"}
_LANGUAGE = re.compile(r"(?:lang|language)-([\w+#-]+)")
_SPACE = re.compile(r"[ \t\f\n]{2,}|[\t\f\n]")  # Any whitespace except a single space.
_FORMULA_OR_SPACE = re.compile(rf"(\$\$.+?\$\$|\$[^$\n]+\$)|{_SPACE.pattern}", re.DOTALL)
_BREAK = "\x00"
"""A placeholder for <br> until the surrounding text is complete. This character cannot occur in HTML."""
_BREAKS = re.compile(rf"[ \n]*{_BREAK}[ \n{_BREAK}]*")
_get_text_content = etree.XPath("string()")
_URL = re.compile(r"(?:https?|ftp)://\S+|mailto:\S+")


def html_to_markdown(html: str) -> str:
    """Convert an HTML fragment to Markdown with fenced code, lists, tables and links.

    Blocks are separated by one blank line. Code and formulas ($...$, $$...$$) are preserved exactly. Markdown's
    emphasis characters are not escaped, because in training text an escaped underscore in a formula is worse than
    accidental italics. Superscripts remain tags, so that 10<sup>6</sup> does not become 106. Any string is accepted.
    HTML that is nested too deeply loses its tags but keeps its text.
    """
    html = html.replace(_BREAK, "").replace("\r\n", "\n").replace("\r", "\n")
    root = _parse(html)
    return (_collapse_whitespace(unescape(re.sub(r"<[^<>]*>", " ", html))) if root is None else _convert(root)).strip()


def _parse(html: str) -> Any:
    """Return the root element, or None if the HTML is nested too deeply."""
    # The <body> wrapper stops the parser from misinterpreting leading text.
    root = etree.fromstring(f"<body>{html}</body>".encode("utf-8", "replace"), _get_parser())
    if html.count("<") > _MAX_DEPTH:
        depth = 0
        for event, _ in etree.iterwalk(root, events=("start", "end")):
            depth += 1 if event == "start" else -1
            if depth > _MAX_DEPTH:
                return None
    return root


@cache
def _get_parser() -> Any:
    return etree.HTMLParser(encoding="utf-8", remove_comments=True, remove_pis=True, huge_tree=True)


class _OpenElement:
    """An element whose closing tag has not been reached yet."""

    __slots__ = ("blocks", "element", "inline", "kinds", "num_items", "rows", "tag")

    def __init__(self, element: Any) -> None:
        self.element = element
        self.tag = element.tag
        self.inline: list[str] = []
        self.blocks: list[str] = []
        self.kinds: list[str] = []
        """The type of each block: "run" for bare text, "list" or "block"."""
        self.rows: list[Any] = []
        """The cells of a table row, or the rows of a table."""
        self.num_items = 0

    def write(self, text: str) -> None:
        if text.startswith(" ") and self.inline and self.inline[-1].endswith((" ", "\n")):
            text = text[1:]
        if text:
            self.inline.append(text)

    def add(self, text: str, kind: str) -> None:
        self.flush()
        if text:
            self.blocks.append(text)
            self.kinds.append(kind)

    def flush(self) -> None:
        """Turn the pending inline text into a block."""
        if self.inline:
            text = _BREAKS.sub(
                lambda match: "\n\n" if match[0].count(_BREAK) > 1 else "\n", "".join(self.inline)
            ).strip()
            self.inline = []
            if text:
                self.blocks.append(text)
                self.kinds.append("run")

    def text(self) -> str:
        self.flush()
        if len(self.blocks) < 2:
            return self.blocks[0] if self.blocks else ""
        if self.tag in _LISTS:
            return "\n".join(self.blocks)
        text = self.blocks[0]
        for block, kind, before in zip(self.blocks[1:], self.kinds[1:], self.kinds, strict=False):
            is_tight = kind == "list" and before == "run" and self.tag == "li"
            text += f"\n{block}" if is_tight else f"\n\n{block}"
        return text


def _convert(root: Any) -> str:
    walk = etree.iterwalk(root, events=("start", "end"))
    stack: list[_OpenElement] = []
    current = _OpenElement(root)
    for event, element in walk:
        tag = element.tag
        if event == "start":
            stack.append(current)
            current = _OpenElement(element)
            if tag in _CODE or tag == "pre" or tag in _HIDDEN:
                walk.skip_subtree()
            elif element.text:
                current.write(_collapse_whitespace(element.text))
            continue
        inner = current
        current = stack.pop()
        if tag in _BLOCKS:
            _close_block(inner, current)
        elif tag not in _HIDDEN:
            _close_inline(inner, current)
        if element.tail:
            current.write(_collapse_whitespace(element.tail))
    return current.text()


def _collapse_whitespace(text: str) -> str:
    """Collapse each run of whitespace into one space or one line break, except inside formulas."""
    if "\n" not in text and "  " not in text and "\t" not in text and "\f" not in text:
        return text
    pattern = _FORMULA_OR_SPACE if "$" in text else _SPACE
    return pattern.sub(_shorten_match, text)


def _shorten_match(match: re.Match[str]) -> str:
    """Return a formula unchanged, and one character for a run of whitespace."""
    if "$" in match[0]:
        return match[0]
    return "\n" if "\n" in match[0] else " "


def _close_block(inner: _OpenElement, outer: _OpenElement) -> None:
    tag = inner.tag
    if tag in _CELLS and outer.tag == "tr":
        outer.rows.append((tag, inner.text()))
    elif tag == "tr" and outer.tag in _TABLES:
        outer.rows.append(inner.rows)
        outer.add(inner.text(), "block")  # Any text outside the cells.
    elif tag in _TABLES and outer.tag in _TABLES and tag != "table":
        outer.rows += inner.rows
        outer.add(inner.text(), "block")
    elif tag in _TABLES or tag == "tr":
        outer.add(_format_table(inner, [inner.rows] if tag == "tr" else inner.rows), "block")
    elif tag == "pre":
        outer.add(_format_code_block(inner.element), "block")
    elif tag == "hr":
        outer.add("---", "block")
    elif tag == "li":
        _close_item(inner, outer)
    elif tag == "dd":
        outer.add(_indent(inner.text(), ":   ", "    "), "block")
    elif not (text := inner.text()):
        outer.flush()
    elif tag == "blockquote":
        outer.add(_indent(text, "> ", "> "), "block")
    elif tag in _LISTS:
        outer.add(_indent(text, "  ", "  ") if outer.tag in _LISTS else text, "list")
    elif tag in _HEADINGS:
        outer.add(f"{_HEADINGS[tag]} {' '.join(text.split(chr(10)))}", "block")
    elif len(inner.blocks) == 1 and inner.kinds[0] == "list":
        outer.add(text, "list")
    else:
        outer.add(text, "block")


def _close_item(inner: _OpenElement, outer: _OpenElement) -> None:
    outer.num_items += 1
    marker = "- "
    if outer.tag == "ol":
        start = outer.element.get("start", "")
        marker = f"{(int(start) if re.fullmatch('[0-9]{1,9}', start) else 1) + outer.num_items - 1}. "
    outer.add(_indent(inner.text(), marker, " " * len(marker)), "list")


def _close_inline(inner: _OpenElement, outer: _OpenElement) -> None:
    tag = inner.tag
    element = inner.element
    if tag == "br":
        outer.write(_BREAK)
    elif tag == "img":
        alt = " ".join(element.get("alt", "").split())
        source = element.get("src", "")
        outer.write(f"![{alt}]({_format_link_target(source, element.get('title'))})" if source else alt)
    elif tag in _CODE:
        text = _get_text_content(element)
        outer.write(" " if text[:1].isspace() else "")
        outer.write(_format_inline_code(text))
        outer.write(" " if text[-1:].isspace() else "")
    elif inner.blocks:
        _close_around_blocks(inner, outer)
    else:
        text = "".join(inner.inline)
        core = text.strip(f" \n{_BREAK}")
        before, _, after = text.partition(core) if core else (text, "", "")
        outer.write(before)
        if core:
            outer.write(_format_inline(core, tag, element))
        outer.write(after)


def _close_around_blocks(inner: _OpenElement, outer: _OpenElement) -> None:
    """Close an inline element that contains blocks.

    Markdown formatting is only applied to a single paragraph, whereas <sup> and <sub> tags can enclose any blocks.
    """
    inner.flush()
    is_paragraph = len(inner.blocks) == 1 and not re.match(r"[#>`|-]|\d+\.", inner.blocks[0])
    if is_paragraph or inner.tag in ("sup", "sub"):
        outer.add(_format_inline(inner.text(), inner.tag, inner.element), "block")
        return
    for block, kind in zip(inner.blocks, inner.kinds, strict=True):
        outer.add(block, kind)
    if inner.tag == "a" and (target := inner.element.get("href")):
        outer.add(f"<{target}>", "block")


def _format_inline(text: str, tag: str, element: Any) -> str:
    if tag == "a":
        target = element.get("href", "").strip()
        title = element.get("title")
        if not target:
            return text
        return (
            f"<{target}>"
            if text == target and _URL.fullmatch(text)
            else f"[{text}]({_format_link_target(target, title)})"
        )
    before, after = _MARKS.get(tag, ("", ""))
    return f"{before}{text}{after}"


def _format_link_target(url: str, title: str | None) -> str:
    url = " ".join(url.split())
    url = f"<{url}>" if " " in url else url
    return url if not title else '{} "{}"'.format(url, " ".join(title.split()).replace('"', '\\"'))


def _format_inline_code(text: str) -> str:
    text = text.replace("\n", " ").strip()
    if not text:
        return ""
    fence = "`" * (max(map(len, re.findall("`+", text)), default=0) + 1)
    if text[0] == "`" or text[-1] == "`" or len(fence) > 1:
        text = f" {text} "
    return f"{fence}{text}{fence}"


def _format_code_block(element: Any) -> str:
    for line_end in element.iter("br"):
        line_end.tail = f"\n{line_end.tail or ''}"
    text = _get_text_content(element).strip("\n")
    if not text.strip():
        return ""
    fence = "`" * max(3, max(map(len, re.findall("`{3,}", text)), default=0) + 1)
    return f"{fence}{_find_language(element)}\n{text}\n{fence}"


def _find_language(element: Any) -> str:
    for candidate in (element, element.find(".//code")):
        for name in (candidate.get("class", "") if candidate is not None else "").split():
            if (match := _LANGUAGE.fullmatch(name)) and match[1] != "none":
                return match[1]
    return ""


def _format_table(table: _OpenElement, rows: list[list[tuple[str, str]]]) -> str:
    """Format a pipe table. If a cell contains a code block or another table, write the cells as blocks instead."""
    outside = table.text()
    cells = [text for row in rows for _, text in row if text]
    if any("```" in text or "| ---" in text for text in cells):
        return "\n\n".join(filter(None, (outside, *cells)))
    rows = [row for row in rows if row]
    if not cells:
        return outside
    width = max(map(len, rows))
    header = rows.pop(0) if all(tag == "th" for tag, _ in rows[0]) else []
    lines = []
    for row in (header, *rows):
        texts = [" ".join(text.split()).replace("|", "\\|") for _, text in row]
        lines.append(f"| {' | '.join(texts + [''] * (width - len(row)))} |")
    lines.insert(1, f"| {' | '.join(['---'] * width)} |")
    return "\n\n".join(filter(None, (outside, "\n".join(lines))))


def _indent(text: str, first: str, other: str) -> str:
    """Prefix the first line with ``first`` and the rest with ``other``, without leaving trailing spaces on blank
    lines.
    """
    if not text:
        return ""
    line, *lines = text.split("\n")
    blank = other.rstrip()
    return "\n".join([f"{first}{line}" if line else first.rstrip(), *(f"{other}{x}" if x else blank for x in lines)])
