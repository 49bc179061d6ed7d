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


@pytest.mark.parametrize("text", ["2*3*4 = 24", "(a+b)*c*(d)", "2**3**2", "__init__ and _x_", r"\(x\) in C:\*"])
def test_the_marks_of_formulas_and_code_are_shown(text):
    assert render_markdown(text) == f"<p>{text}</p>\n"


def test_a_list_keeps_its_numbers():
    assert re.findall(r'<li value="(\d+)">', render_markdown("5. five\n7. seven\n1. one")) == ["5", "7", "1"]


@pytest.mark.parametrize("text", ["| a |\n|---|\n| b | surplus |", "```python and words\nx\n```"])
def test_a_text_of_which_markdown_would_drop_a_part_is_shown_as_it_is(text):
    assert render_markdown(text) == f'<p class="prose">{text}</p>\n'
