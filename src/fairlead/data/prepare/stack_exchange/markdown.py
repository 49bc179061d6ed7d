"""Converts the HTML of a post to Markdown that is suitable as training text."""

from __future__ import annotations

import re
from typing import Any

from bs4 import BeautifulSoup
from markdownify import MarkdownConverter

_LANGUAGE = re.compile(r"(?:lang|language)-(?!none$)([\w+#-]+)")


class _PostConverter(MarkdownConverter):
    def convert_br(self, el: Any, text: str, parent_tags: set[str]) -> str:
        if "_inline" in parent_tags:
            return " "
        # Markdown's own line break ends in two spaces, which a model should not learn.
        has_own_break = str(el.next_sibling).lstrip(" ").startswith("\n") and "pre" not in parent_tags
        return "" if has_own_break else "\n"

    def convert_strike(self, el: Any, text: str, parent_tags: set[str]) -> str:
        return self.convert_del(el, text, parent_tags)  # pyright: ignore[reportAttributeAccessIssue]

    def convert_pre(self, el: Any, text: str, parent_tags: set[str]) -> str:
        if not text.strip():
            return ""
        longest_run = max(map(len, re.findall("`+", text)), default=0)
        fence = "`" * max(3, longest_run + 1)
        code = text.strip("\n")
        return f"\n\n{fence}{_find_language(el)}\n{code}\n{fence}\n\n"


# In training text, an escaped underscore in a formula is worse than accidental italics. Superscripts remain tags, so
# that 10<sup>6</sup> does not become 106.
_CONVERTER = _PostConverter(
    escape_asterisks=False,
    escape_underscores=False,
    sup_symbol="<sup>",
    sub_symbol="<sub>",
    heading_style="atx",
    bullets="-",
)


def html_to_markdown(html: str) -> str:
    """Convert an HTML fragment to Markdown with fenced code, lists, tables and links. Any string is accepted."""
    soup = BeautifulSoup(f"<body>{html}</body>".replace("\x00", ""), "lxml")
    try:
        return _CONVERTER.convert_soup(soup).strip()
    except RecursionError:
        return soup.get_text(" ").strip()


def _find_language(block: Any) -> str:
    for element in filter(None, (block, block.code)):
        for name in element.get_attribute_list("class"):
            if match := _LANGUAGE.fullmatch(name):
                return match[1]
    return ""
