"""Renders untrusted Markdown as HTML that cannot run scripts or load anything."""

from __future__ import annotations

import html
import re

from markdown_it import MarkdownIt
from markdown_it.rules_core import StateCore
from markdown_it.rules_inline import StateInline
from pygments import highlight
from pygments.formatters.html import HtmlFormatter
from pygments.lexers import get_lexer_by_name
from pygments.util import ClassNotFound

from fairlead.utils.sanitize import escape_control_characters

MAX_HIGHLIGHTED_CHARACTERS = 10_000
"""Longer code blocks are not highlighted, because some lexers are very slow on malformed code."""
_LITERAL_MARKS = re.compile(r"_+|(?<=[A-Za-z0-9)\]])\*+(?=[A-Za-z0-9(])")


def _highlight_code(code: str, language: str, _attributes: str) -> str:
    """Return highlighted HTML, or an empty string to let markdown-it escape the code as plain text."""
    if not language or len(code) > MAX_HIGHLIGHTED_CHARACTERS:
        return ""
    try:
        return highlight(code, get_lexer_by_name(language), HtmlFormatter(nowrap=True))
    except ClassNotFound:
        return ""


def _keep_literal_marks(state: StateInline, silent: bool) -> bool:
    """Show underscores, and asterisks between operands, as text. Emphasis would hide them in 2*3*4 and __init__."""
    if not (match := _LITERAL_MARKS.match(state.src, state.pos, state.posMax)):
        return False
    state.pending += "" if silent else match[0]
    state.pos = match.end()
    return True


def _keep_list_numbers(state: StateCore) -> None:
    """Give each item of a list the number that was written. A browser would count on from the first one."""
    for token in state.tokens:
        if token.type == "list_item_open" and token.info:
            token.attrSet("value", token.info)


# Links and images are shown as their source text: nothing is fetched, and a labeller can see the URL. Backslashes and
# entities stay as they are, because a response may be a formula, a path or a regular expression.
_PARSER = MarkdownIt("commonmark", {"html": False, "breaks": True, "highlight": _highlight_code})
_PARSER.enable(["table", "strikethrough"]).disable(["image", "link", "autolink", "reference", "escape", "entity"])
_PARSER.inline.ruler.before("emphasis", "literal_marks", _keep_literal_marks)
_PARSER.core.ruler.push("list_numbers", _keep_list_numbers)


def show_exactly(text: object) -> str:
    """Return ``text`` with its control characters made visible."""
    return escape_control_characters(str(text).replace("\r\n", "\n"))


def render_markdown(text: object) -> str:
    """Return ``text`` as HTML, with raw HTML escaped. If Markdown would hide a letter or a digit, it is not applied."""
    source = show_exactly(text)
    rendered = _PARSER.render(source)

    # The language of a code block shows as its highlighting.
    labelled = re.sub(
        r'<li value="(\d+)">|<code class="language-([^"]*)">', lambda tag: tag[1] or tag[2] or "", rendered
    )
    visible = html.unescape(re.sub("<[^>]*>", "", labelled))
    if list(filter(str.isalnum, visible)) == list(filter(str.isalnum, source)):
        return rendered
    return f'<p class="prose">{html.escape(source)}</p>\n'
