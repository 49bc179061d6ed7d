"""A conversation that is too long gives the rows that it would give if the user had shortened it."""

import pytest
from tests.census.models import TEMPLATE, build_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.types import Demonstration

REWRITING = TEMPLATE.replace(
    "{{ m.content }}", "{% if loop.last and m.role == 'assistant' %}Well. {% endif %}{{ m.content }}"
)
TURNS = [
    {"role": role, "content": f"Turn {number} von {role}, 好."} for number in range(5) for role in ("user", "assistant")
]


def render(turns, max_length=9999, template="chat", jinja=TEMPLATE, loss_on="assistant", **options):
    renderer = Renderer(build_tokenizer(jinja), template=template, max_length=max_length, loss_on=loss_on, **options)
    trees, _, counts = renderer.limited([Demonstration(tuple(turns[:-1]), turns[-1])])
    return trees, counts


@pytest.mark.parametrize(
    "options",
    [{}, {"jinja": REWRITING}, {"template": "hh"}, {"loss_on": "all"}],
    ids=["chat", "rewriting", "hh", "all"],
)
@pytest.mark.parametrize("exchanges", [1, 3, 4])
def test_a_conversation_ends_with_its_last_assistant_turn_that_fits(options, exchanges):
    expected, _ = render(TURNS[: 2 * exchanges], **options)
    following, _ = render(TURNS[: 2 * exchanges + 2], **options)
    for limit in (expected[-1].length, following[-1].length - 1):
        trees, counts = render(TURNS, limit, cut_conversations=True, **options)
        assert trees == expected
        assert (counts.cut, counts.dropped) == (1, {})


def test_a_first_turn_that_does_not_fit_is_truncated():
    trees, counts = render(TURNS, 50, cut_conversations=True)
    assert trees == render(TURNS[:2], 50)[0]
    assert (counts.kept, counts.cut) == (1, 1)


def test_a_turn_that_is_not_trained_on_never_becomes_the_response():
    limit = render(TURNS[:4])[0][0].length
    turns = [*TURNS[:3], TURNS[3] | {"counts": False}, *TURNS[4:]]
    assert render(turns, limit, cut_conversations=True)[0] == render(TURNS[:2])[0]
    assert render(TURNS, limit, cut_conversations=True, loss_on="response")[0] == []


def test_without_the_setting_the_conversation_is_dropped():
    assert render(TURNS, 150)[1].dropped == {"prompt longer than 149 tokens": 1}
