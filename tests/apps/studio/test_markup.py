"""Markdown is rendered, and nothing in it can run a script or load a resource."""

import re

import pytest

from fairlead.apps.studio.markup import render_markdown


def test_lists_emphasis_tables_and_code_are_rendered():
    html = render_markdown("- **a**\n\n| x |\n|---|\n| y |\n\n```python\ndef f(): ...\n```")
    for expected in ("<li><strong>a</strong></li>", "<td>y</td>", '<span class="k">def</span>'):
        assert expected in html


@pytest.mark.parametrize(
    "text",
    [
        "<script>alert(1)</script>",
        "<img src=x onerror=alert(1)>",
        "![x](https://example.com/x.png)",
        "[x](javascript:alert(1))",
        "<https://example.com>",
        '```"><script>\n</code><script>alert(1)</script>\n```',
        "```html\n<script>alert(1)</script>\n```",
        "&lt;script&gt; &#60;script&#62;",
    ],
)
def test_html_links_and_images_stay_text(text):
    assert set(re.findall(r"</?(\w+)", render_markdown(text))) <= {"p", "pre", "code", "span"}


def test_no_text_is_hidden_from_the_labeller():
    assert render_markdown("[note]: https://example.com") == "<p>[note]: https://example.com</p>\n"
    assert render_markdown("<!-- a -->\r\nb\u202e") == "<p>&lt;!-- a --&gt;<br />\nb[U+202E]</p>\n"
