"""Tests that the chat template saved with a tokenizer renders prompts as they were rendered in training."""

from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from tests.data import chat_templates as forms

from fairlead.data.rendering.render import Renderer
from fairlead.data.rendering.templates import TEMPLATES, is_prefilled
from fairlead.errors import DataError
from fairlead.types import Message, Prompt, Tools

TOOLS = ({"type": "function", "function": {"name": "grüß", "parameters": {"type": "object"}}}, {"name": "b<c>"})
CALL = {"type": "function", "function": {"name": "add", "arguments": {"a": 1, "b": ["é", None]}}}

# A leading digit and a trailing letter prevent tokens from merging across the boundaries of a text.
texts = st.text(st.sampled_from("ab .\n'éß漢🙂:#"), max_size=8).map(lambda text: f"1{text}z")
users = st.builds(lambda role, text: Message(role=role, content=text), st.sampled_from(["user", "tool"]), texts)
assistants = st.builds(
    lambda text, more: Message(role="assistant", content=text, **more),
    texts | st.just(""),
    st.fixed_dictionaries(
        {}, optional={"reasoning_content": texts, "tool_calls": st.lists(st.just(CALL), min_size=1, max_size=2)}
    ),
).filter(lambda turn: bool(turn["content"] or turn.get("tool_calls")))
systems = st.builds(lambda text: [Message(role="system", content=text)], texts | st.just("")) | st.just([])
conversations = st.builds(lambda system, turns: [*system, *turns], systems, st.lists(users | assistants, max_size=5))


@pytest.mark.sample("plain-True")
@pytest.mark.parametrize("has_bos", [False, True])
@pytest.mark.parametrize("template", sorted(TEMPLATES))
@settings(max_examples=25)
@given(turns=conversations, response=assistants, tools=st.sampled_from([(), TOOLS]))
def test_the_exported_chat_template_gives_the_same_text_and_tokens_as_training(
    template: str, has_bos: bool, turns: list[Message], response: Message, tools: Tools
) -> None:
    tokenizer = forms.build_byte_level_tokenizer(add_bos=has_bos)
    renderer = Renderer(tokenizer, template=template, max_length=9999)
    if not turns or is_prefilled(turns):  # A prefill gets no generation prompt.
        turns = [*turns, Message(role="user", content="Q")]
    (prompt,) = renderer.prompt_ids([Prompt(turns, tools=tools)])
    (answer,) = renderer.response_ids([(Prompt(turns, tools=tools), response)])

    kwargs: dict[str, Any] = {"chat_template": renderer.chat_template, "tools": list(tools) or None}
    prompt_text = tokenizer.apply_chat_template(turns, add_generation_prompt=True, tokenize=False, **kwargs)
    assert prompt_text == tokenizer.decode(prompt)
    full_ids = tokenizer.apply_chat_template([*turns, response], **kwargs).input_ids
    assert tokenizer.decode(full_ids) == tokenizer.decode([*prompt, *answer])
    assert tokenizer.apply_chat_template(turns, add_generation_prompt=True, **kwargs).input_ids == list(prompt)
    assert full_ids == [*prompt, *answer]


def test_tools_set_for_all_rows_are_built_into_the_exported_chat_template() -> None:
    tokenizer = forms.build_byte_level_tokenizer()
    renderer = Renderer(tokenizer, template="chatml", max_length=999, chat_template_kwargs={"tools": TOOLS})
    prompt_text = renderer.prompt_text("Q")
    assert '"name": "grüß"' in prompt_text
    tokenizer.chat_template = renderer.chat_template
    turns = [{"role": "user", "content": "Q"}]
    assert tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True) == prompt_text


# --- the tokenizer's own chat template -----------------------------------------------------------------------------

THINKING_TEMPLATE = """{%- if enable_thinking is not defined %}
{%- set enable_thinking = true %}{% endif %}
{%- for m in messages %}<{{ m.role }}>{{ m.content }}
{%- if m.role == 'assistant' %}{{ eos_token }}{% endif %}{% endfor %}
{%- if add_generation_prompt %}<assistant>{{ '' if enable_thinking else '<think></think>' }}{{ day }}{% endif %}
"""


def test_chat_template_kwargs_are_applied_and_saved_in_the_exported_template() -> None:
    tokenizer = forms.build_byte_level_tokenizer(THINKING_TEMPLATE)
    kwargs = {"enable_thinking": False, "day": "26 Jüli"}
    renderer = Renderer(tokenizer, max_length=99, chat_template_kwargs=kwargs)
    assert renderer.prompt_text("Q") == "<user>Q<assistant><think></think>26 Jüli"
    assert Renderer(tokenizer, max_length=99).prompt_text("Q") == "<user>Q<assistant>"

    tokenizer.chat_template = renderer.chat_template
    assert Renderer(tokenizer, max_length=99).prompt_text("Q") == renderer.prompt_text("Q")
    again = Renderer(tokenizer, max_length=99, chat_template_kwargs={"enable_thinking": True})
    assert again.prompt_text("Q") == "<user>Q<assistant>26 Jüli"
    tokenizer.chat_template = again.chat_template
    assert Renderer(tokenizer, max_length=99).prompt_text("Q") == again.prompt_text("Q")


def test_the_default_and_tool_use_templates_are_both_exported() -> None:
    tokenizer = forms.build_byte_level_tokenizer(None)
    tokenizer.chat_template = {"default": forms.LLAMA_3 + "\n", "tool_use": forms.CHATML + "\n"}
    for tools in ((), TOOLS[:1]):
        expected = Renderer(tokenizer, max_length=999).prompt_text(Prompt("Q", tools=tools))
        merged = forms.build_byte_level_tokenizer(Renderer(tokenizer, max_length=999).chat_template)
        assert Renderer(merged, max_length=999).prompt_text(Prompt("Q", tools=tools)) == expected


@pytest.mark.parametrize(
    ("template", "message"),
    [
        (
            "chat",
            r"has enable_thinkin, which the tokenizer's chat template does not read\n"
            r"hint: the template accepts day, enable_t",
        ),
        ("chatml", r"has enable_thinkin, which data\.template=chatml does not read\nhint: set data\.template=chat to"),
    ],
)
def test_an_argument_that_the_template_does_not_read_raises(template: str, message: str) -> None:
    with pytest.raises(DataError, match=message):
        Renderer(
            forms.build_byte_level_tokenizer(THINKING_TEMPLATE),
            template=template,
            max_length=9,
            chat_template_kwargs={"enable_thinkin": True},
        )


NO_SYSTEM = """{{ bos_token }}{% if messages[0].role == 'system' %}{{ raise_exception('no system role') }}{% endif %}
{%- for m in messages %}{{ '<' + m.role + '>' + m.content | trim + '</s>' }}{% endfor %}
{%- if add_generation_prompt %}<assistant>{% endif %}"""
DROPS_SYSTEM = "{% for m in messages if m.role != 'system' %}<{{ m.role }}>{{ m.content }}{% endfor %}"


@pytest.mark.parametrize(
    ("template", "message"),
    [(NO_SYSTEM, "rejects system messages: no system role"), (DROPS_SYSTEM, "leaves out the system message")],
)
def test_system_in_user_is_suggested_and_works_for_a_template_without_system_turns(template: str, message: str) -> None:
    turns = [Message(role="system", content="Be kind."), Message(role="user", content="Q")]
    tokenizer = forms.build_byte_level_tokenizer(template)
    with pytest.raises(
        DataError, match=rf"{message}\nhint: set data\.chat_template_kwargs={{system_in_user: true}} to prepend"
    ):
        Renderer(tokenizer, max_length=99).prompt_text(turns)
    renderer = Renderer(tokenizer, max_length=99, chat_template_kwargs={"system_in_user": True})
    prompt_text = renderer.prompt_text(turns)
    assert "<user>Be kind.\n\nQ" in prompt_text
    assert renderer.response_text(turns, "B").endswith("B")
    assert renderer.prompt_text("Q") == Renderer(tokenizer, max_length=99).prompt_text("Q")

    tokenizer.chat_template = renderer.chat_template
    assert Renderer(tokenizer, max_length=99).prompt_text(turns) == prompt_text
