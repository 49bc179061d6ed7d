"""Tests for the named templates and for tokenizers' chat templates: rendered text, loss masks and end tokens."""

import re
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from hypothesis import HealthCheck, example, given, settings
from hypothesis import strategies as st
from tests.data import chat_templates as forms
from transformers import AddedToken

from fairlead.data.rendering.render import Renderer, Tree
from fairlead.data.rendering.templates import TEMPLATES
from fairlead.errors import DataError
from fairlead.types import Demonstration, Message, Preference, Prompt

TEMPLATE_NAMES = sorted(TEMPLATES)
CHAT_TEMPLATES: dict[str, tuple[str, Callable[[str], str]]] = {
    "chatml": (forms.CHATML, lambda text: f"{text}<|im_end|>"),
    "llama-3": (forms.LLAMA_3, lambda text: f"{text.strip()}<|eot_id|>"),
    "zephyr": (forms.ZEPHYR, lambda text: f"{text}</s>"),
    "mistral": (forms.MISTRAL, lambda text: f" {text}</s>"),
    "phi-3": (forms.PHI_3, lambda text: f"{text}<|end|>"),
}
"""Each chat template is paired with a function that renders a response and its end token."""
TRAINED_TEXT: dict[str, Callable[[str], str]] = {
    "plain": lambda text: f"{text}</s>",
    "question-answer": lambda text: f" {text}</s>",
    "hh": lambda text: f" {text}</s>",
    "hash": lambda text: f" {text}</s>",
    "alpaca": lambda text: f"{text}</s>",
    "chatml": lambda text: f"{text}<|im_end|>",
    "llama-3": lambda text: f"{text.strip()}<|eot_id|>",
}

words = st.text(st.sampled_from("ab cd.\n'éß漢🙂:#"), min_size=1, max_size=12).filter(lambda text: bool(text.strip()))
conversations = st.lists(st.tuples(words, words), min_size=1, max_size=4)


def make_turns(pairs: list[tuple[str, str]]) -> list[Message]:
    return [
        Message(role=role, content=text)
        for pair in pairs
        for role, text in zip(("user", "assistant"), pair, strict=True)
    ]


def build_renderer(template: str, tokenizer: Any, **options: Any) -> Renderer:
    return Renderer(tokenizer, template=template, max_length=2000, **options)


def render_tree(renderer: Renderer, record: Any) -> Tree:
    (tree,), _, _ = renderer.trees([record])
    return tree


def decode(tokenizer: Any, ids: Any) -> str:
    return tokenizer.decode(list(ids), skip_special_tokens=False)


def get_trained_ids(tree: Tree) -> list[int]:
    mask = tree.prompt_mask or (False,) * len(tree.prompt)
    return [token_id for token_id, is_trained in zip(tree.prompt, mask, strict=True) if is_trained] + list(
        tree.responses[0]
    )


# --- loss masks ----------------------------------------------------------------------------------------------------


def check_assistant_turns_are_trained_on(
    template: str, tokenizer: Any, pairs: list[tuple[str, str]], format_response: Callable[[str], str]
) -> None:
    messages = make_turns(pairs)
    record = Demonstration(messages[:-1], messages[-1]["content"])
    tree = render_tree(build_renderer(template, tokenizer, loss_on="assistant"), record)
    assert decode(tokenizer, get_trained_ids(tree)) == "".join(format_response(answer) for _, answer in pairs)
    # The ids do not depend on loss_on.
    plain = render_tree(build_renderer(template, tokenizer), record)
    assert (plain.prompt, plain.responses, plain.prompt_mask) == (tree.prompt, tree.responses, ())
    fully_trained = render_tree(build_renderer(template, tokenizer, loss_on="all"), record)
    assert fully_trained == Tree(tree.prompt, tree.responses, (True,) * len(tree.prompt))
    # An earlier response has the same ids as when the model generated it.
    first = render_tree(build_renderer(template, tokenizer), Demonstration(messages[:1], pairs[0][1]))
    row = tree.prompt + tree.responses[0]
    assert row[: len(first.prompt) + len(first.responses[0])] == first.prompt + first.responses[0]


@pytest.mark.sample("plain")
@pytest.mark.parametrize("template", TEMPLATE_NAMES)
@settings(deadline=None, max_examples=40)
@given(pairs=conversations)
def test_the_trained_tokens_of_a_named_template_decode_to_the_responses_and_end_tokens(
    template: str, pairs: list[tuple[str, str]]
) -> None:
    check_assistant_turns_are_trained_on(template, forms.build_byte_level_tokenizer(), pairs, TRAINED_TEXT[template])


@pytest.mark.sample("chatml")
@pytest.mark.parametrize("name", CHAT_TEMPLATES)
@settings(deadline=None, max_examples=40)
@given(pairs=conversations)
def test_assistant_turns_are_trained_on_with_a_chat_template_without_generation_markers(
    name: str, pairs: list[tuple[str, str]]
) -> None:
    template, format_response = CHAT_TEMPLATES[name]
    tokenizer = forms.build_byte_level_tokenizer(template)
    check_assistant_turns_are_trained_on("chat", tokenizer, pairs, format_response)
    # The row is exactly the text that the template renders.
    tree = render_tree(build_renderer("chat", tokenizer), Demonstration(make_turns(pairs)[:-1], pairs[-1][1]))
    full_text = tokenizer.apply_chat_template(make_turns(pairs), tokenize=False)
    assert full_text.startswith(decode(tokenizer, tree.prompt + tree.responses[0]))
    assert full_text.removeprefix(decode(tokenizer, tree.prompt + tree.responses[0])).strip() in ("", "</s>")


@pytest.mark.parametrize("as_llama", [False, True])
@settings(deadline=None, max_examples=20, suppress_health_check=[HealthCheck.too_slow])
@given(pairs=st.lists(st.tuples(*[st.text("ab cd.", min_size=1, max_size=8)] * 2), min_size=1, max_size=3))
def test_a_prefix_space_tokenizer_adds_spaces_only_after_special_tokens(
    as_llama: bool, pairs: list[tuple[str, str]]
) -> None:
    tokenizer = PREFIX_SPACE_TOKENIZERS[as_llama]
    messages = make_turns(pairs)
    renderer = build_renderer("hh", tokenizer)
    tree = render_tree(renderer, Demonstration(messages[:-1], messages[-1]["content"]))
    expected = " \n\n".join(f"Human: {question}\n\nAssistant: {answer}</s>" for question, answer in pairs)
    assert decode(tokenizer, tree.prompt + tree.responses[0]) == expected
    # The tokenizer gives the same result for the whole text.
    full_ids = tokenizer.apply_chat_template(messages, chat_template=renderer.chat_template).input_ids
    assert decode(tokenizer, full_ids) == expected


PREFIX_SPACE_TOKENIZERS = {
    as_llama: forms.build_prefix_space_tokenizer(as_llama=as_llama) for as_llama in (False, True)
}


@pytest.mark.parametrize("adds_prefix_space", [False, True])
def test_special_tokens_that_strip_whitespace_do_so_across_the_pieces_of_a_row(adds_prefix_space: bool) -> None:
    """The special tokens of Phi-3 behave like this."""
    tokenizer = (
        forms.build_prefix_space_tokenizer(forms.PHI_3, as_llama=True)
        if adds_prefix_space
        else forms.build_byte_level_tokenizer(forms.PHI_3)
    )
    names = ["<|user|>", "<|assistant|>", "<|end|>"]
    tokenizer.add_tokens([AddedToken(name, rstrip=True, special=True, normalized=False) for name in names])
    messages = make_turns([("Q", "first"), ("R", "second")])
    for loss_on in ("response", "assistant"):
        tree = render_tree(build_renderer("chat", tokenizer, loss_on=loss_on), Demonstration(messages[:-1], "second"))
        prompt_ids = tokenizer.apply_chat_template(messages[:-1], add_generation_prompt=True).input_ids
        full_ids = tokenizer.apply_chat_template(messages).input_ids
        assert list(tree.prompt) == prompt_ids
        assert full_ids == [*tree.prompt, *tree.responses[0], tokenizer.eos_token_id]
        assert "\n" not in decode(tokenizer, full_ids)


def test_an_excluded_assistant_turn_is_not_trained_on() -> None:
    messages = make_turns([("Q", "first"), ("R", "second"), ("S", "third")])
    messages[1]["counts"] = False
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    for template in ("chat", "chatml", "hh"):
        tree = render_tree(
            build_renderer(template, tokenizer, loss_on="assistant"), Demonstration(messages[:-1], "third")
        )
        decoded = decode(tokenizer, get_trained_ids(tree))
        assert "first" not in decoded
        assert "second" in decoded
        assert "third" in decoded


@pytest.mark.parametrize("template", ["chat", "chatml", "hh", "plain"])
def test_an_excluded_assistant_turn_is_not_trained_on_even_with_loss_on_all(template: str) -> None:
    messages = make_turns([("Q", "first"), ("R", "second")])
    messages[1]["counts"] = False
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    record = Demonstration(messages[:-1], "second")
    tree = render_tree(build_renderer(template, tokenizer, loss_on="all"), record)
    row = decode(tokenizer, tree.prompt + tree.responses[0])
    end = "<|im_end|>" if template.startswith("chat") else "</s>"
    assert decode(tokenizer, get_trained_ids(tree)) == row.replace(f"{' ' * (template == 'hh')}first{end}", "")


def test_an_excluded_turn_with_loss_on_all_raises_if_the_template_rewrites_earlier_turns() -> None:
    messages = make_turns([("Q", "first"), ("R", "second")])
    messages[1]["counts"] = False
    with pytest.raises(DataError, match=r"loss_on=all, but the chat template rewrites earlier turns"):
        renderer = build_renderer("chat", forms.build_byte_level_tokenizer(forms.QWEN_3), loss_on="all")
        renderer.trees([Demonstration(messages[:-1], "second")])


def test_a_record_whose_response_is_excluded_is_dropped_and_counted() -> None:
    excluded = Message(role="assistant", content="A", counts=False)
    records = [Demonstration("Q", excluded), Demonstration("Q", "B")]
    _, kept, counts = build_renderer("hh", forms.build_byte_level_tokenizer()).trees(records)
    assert (kept, dict(counts.dropped)) == ([1], {"the response is marked as not to be trained on": 1})


# --- templates that rewrite earlier turns --------------------------------------------------------------------------

HISTORY = make_turns([("Q", "first"), ("R", "second")])


def test_a_template_that_rewrites_earlier_responses_trains_on_each_in_its_own_row() -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.QWEN_3)
    trees, kept, _ = build_renderer("chat", tokenizer, loss_on="assistant").trees(
        [Demonstration(HISTORY[:-1], "second")]
    )
    expected = [f"<think>\n\n</think>\n\n{text}<|im_end|>" for text in ("first", "second")]
    assert [decode(tokenizer, get_trained_ids(tree)) for tree in trees] == expected and kept == [0, 0]


@pytest.mark.parametrize("loss_on", ["response", "all"])
def test_a_rewriting_template_gives_one_row_with_loss_on_response_or_all(loss_on: str) -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.QWEN_3)
    reply = Message(role="assistant", content="second", reasoning_content="hm")
    tree = render_tree(build_renderer("chat", tokenizer, loss_on=loss_on), Demonstration(HISTORY[:-1], reply))
    prompt = "<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\nfirst<|im_end|>\n<|im_start|>user\nR<|im_end|>\n"
    assert decode(tokenizer, tree.prompt) == prompt + "<|im_start|>assistant\n"
    assert decode(tokenizer, tree.responses[0]) == "<think>\nhm\n</think>\n\nsecond<|im_end|>"


def test_the_generation_markers_of_a_rewriting_template_define_the_mask() -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.QWEN_3_MARKED)
    tree = render_tree(build_renderer("chat", tokenizer, loss_on="assistant"), Demonstration(HISTORY[:-1], "second"))
    assert decode(tokenizer, get_trained_ids(tree)) == "first<|im_end|><think>\n\n</think>\n\nsecond<|im_end|>"


@pytest.mark.parametrize(
    ("response", "expected"),
    [
        ("B", "\n</think>\n\nB</s>"),
        ("Hm.\n</think>\n\nB", "Hm.\n</think>\n\nB</s>"),  # as such a model writes it
        ("<think>\nHm.\n</think>\n\nB", "Hm.\n</think>\n\nB</s>"),
        (Message(role="assistant", content="B", reasoning_content=" Hm. "), "Hm.\n</think>\n\nB</s>"),
    ],
)
def test_a_response_closes_the_think_tag_that_its_prompt_opens(response: str | Message, expected: str) -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.OPENS_THINK_TAG)
    tree = render_tree(build_renderer("chat", tokenizer), Demonstration(HISTORY[:-1], response))
    assert decode(tokenizer, tree.prompt) == "<s><|user|>Q<|assistant|>first</s><|user|>R<|assistant|><think>\n"
    assert decode(tokenizer, tree.responses[0]) == expected


def test_reasoning_is_written_in_tags_if_the_template_has_no_field_for_it() -> None:
    renderer = build_renderer("chat", forms.build_byte_level_tokenizer(forms.CHATML))
    response = Message(role="assistant", content="B", reasoning_content="hm")
    assert renderer.response_text("Q", response) == "<think>\nhm\n</think>\n\nB"


def test_reasoning_raises_if_the_template_has_thinking_disabled() -> None:
    no_thinking_template = forms.QWEN_3.replace("assistant\n'", "assistant\n<think>\n\n</think>\n\n'")
    renderer = build_renderer("chat", forms.build_byte_level_tokenizer(no_thinking_template))
    assert renderer.response_text("Q", "B") == "B"
    with pytest.raises(
        DataError, match=r"has thinking disabled, but this response contains reasoning\nhint: enable thinking"
    ):
        renderer.response_text("Q", Message(role="assistant", content="B", reasoning_content="hm"))


# --- EOS and BOS tokens --------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("template", "chat", "end"),
    [
        ("chat", forms.CHATML, "<|im_end|>"),
        ("chat", forms.LLAMA_3, "<|eot_id|>"),
        ("chat", forms.ZEPHYR, "</s>"),
        ("chat", forms.MISTRAL, "</s>"),
        ("chat", forms.PHI_3, "<|end|>"),
        ("chat", forms.QWEN_3, "<|im_end|>"),
        ("chat", forms.CONTINUES_AFTER_END_TOKEN, "<|end|>"),
        ("chatml", None, "<|im_end|>"),
        ("llama-3", None, "<|eot_id|>"),
        ("alpaca", None, "</s>"),
    ],
)
def test_a_response_ends_in_the_templates_own_end_token_once(template: str, chat: str | None, end: str) -> None:
    tokenizer = forms.build_byte_level_tokenizer(chat)
    renderer = build_renderer(template, tokenizer)
    token_id = tokenizer.convert_tokens_to_ids(end)
    assert renderer.eos == token_id
    for text in ("B", f"B{end}", f"B{end}{end}", "B</s>"):
        (response,) = render_tree(renderer, Demonstration("Q", text)).responses
        assert response[-1] == token_id
        assert not {token_id, tokenizer.eos_token_id} & set(response[:-1])
    assert renderer.decode(response) == renderer.decode(response[:-1])
    assert "B" in renderer.decode(response)


@pytest.mark.parametrize("add_bos", [False, True])
@pytest.mark.parametrize("chat", [forms.LLAMA_3, forms.MISTRAL])
def test_bos_written_by_the_chat_template_appears_once(chat: str, add_bos: bool) -> None:
    tokenizer = forms.build_byte_level_tokenizer(chat, add_bos=add_bos)
    tree = render_tree(build_renderer("chat", tokenizer), Demonstration("Q", "B"))
    assert tree.prompt.count(tokenizer.bos_token_id) == 1
    assert tree.prompt[0] == tokenizer.bos_token_id


def test_the_tokenizers_bos_is_added_for_named_templates_but_not_for_chat_templates() -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.ZEPHYR, add_bos=True)
    assert decode(tokenizer, render_tree(build_renderer("chat", tokenizer), Demonstration("Q", "B")).prompt).startswith(
        "<|user"
    )
    assert decode(tokenizer, render_tree(build_renderer("hh", tokenizer), Demonstration("Q", "B")).prompt).startswith(
        "<s>Human"
    )


@pytest.mark.parametrize(("template", "chat"), [("chat", forms.CHATML), ("chat", forms.LLAMA_3), ("hh", None)])
@given(parts=st.lists(st.sampled_from(["<think>", "</think>", "<tool_call>", "a b", "\n", "é.", "4"]), max_size=8))
@example(parts=["<think>", "4", "</think>", "<think>", "a b", "</think>", "4"])
def test_a_response_with_tags_round_trips_through_encoding_and_decoding(
    template: str, chat: str | None, parts: list[str]
) -> None:
    tokenizer = forms.build_byte_level_tokenizer(chat)
    tokenizer.add_tokens(["<think>", "</think>", "<tool_call>"], special_tokens=True)
    renderer = build_renderer(template, tokenizer)
    text = "".join(parts).strip()
    (ids,) = renderer.response_ids([("Q", text)])
    assert renderer.decode(ids) == text
    assert renderer.decode([tokenizer.pad_token_id, tokenizer.bos_token_id, *ids, tokenizer.pad_token_id]) == text


# --- the exact text ------------------------------------------------------------------------------------------------

ALL_ROLES_PROMPT: list[Message] = [
    Message(role="system", content="S"),
    Message(role="user", content="Q"),
    Message(role="assistant", content="A"),
    Message(role="tool", content="T"),
    Message(role="user", content="R"),
]


@pytest.mark.parametrize(
    ("template", "expected"),
    [
        ("plain", "SQATR|B"),
        ("question-answer", "System: S\n\nQuestion: Q\n\nAnswer: A\n\nTool: T\n\nQuestion: R\n\nAnswer:| B"),
        ("hh", "System: S\n\nHuman: Q\n\nAssistant: A\n\nTool: T\n\nHuman: R\n\nAssistant:| B"),
        ("hash", "### System: S### Human: Q### Assistant: A### Tool: T### Human: R### Assistant:| B"),
        (
            "chatml",
            "<|im_start|>system\nS<|im_end|>\n<|im_start|>user\nQ<|im_end|>\n<|im_start|>assistant\nA<|im_end|>\n"
            "<|im_start|>tool\nT<|im_end|>\n<|im_start|>user\nR<|im_end|>\n<|im_start|>assistant\n|B",
        ),
        (
            "llama-3",
            "<|start_header_id|>system<|end_header_id|>\n\nS<|eot_id|><|start_header_id|>user<|end_header_id|>\n\n"
            "Q<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\nA<|eot_id|>"
            "<|start_header_id|>ipython<|end_header_id|>\n\nT<|eot_id|><|start_header_id|>user<|end_header_id|>\n\n"
            "R<|eot_id|><|start_header_id|>assistant<|end_header_id|>\n\n|B",
        ),
        (
            "alpaca",
            "S\n\n### Instruction:\nQ\n\n### Response:A\n\n### Tool:\nT\n\n### Instruction:\nR\n\n### Response:|B",
        ),
    ],
)
def test_each_named_template_renders_the_expected_text(template: str, expected: str) -> None:
    renderer = build_renderer(template, forms.build_byte_level_tokenizer())
    prompt, _, response = expected.rpartition("|")
    assert renderer.prompt_text(ALL_ROLES_PROMPT) == prompt
    assert renderer.response_text(ALL_ROLES_PROMPT, "B") == response


def test_alpaca_uses_its_default_preamble_without_a_system_turn() -> None:
    """The text is PROMPT_DICT["prompt_no_input"] from train.py in tatsu-lab/stanford_alpaca."""
    assert build_renderer("alpaca", forms.build_byte_level_tokenizer()).prompt_text("Name a fruit.") == (
        "Below is an instruction that describes a task. "
        "Write a response that appropriately completes the request.\n\n"
        "### Instruction:\nName a fruit.\n\n### Response:"
    )


def test_missing_template_tokens_raise_with_a_hint_to_add_them() -> None:
    tokenizer = forms.build_byte_level_tokenizer()
    tokenizer_without = type(tokenizer)(tokenizer_object=_build_minimal_tokenizer(), eos_token="</s>")
    with pytest.raises(
        DataError, match=r"no token <\|im_end\|> and no <\|im_start\|>\nhint: add them with model\.add_tokens"
    ):
        build_renderer("chatml", tokenizer_without)


def _build_minimal_tokenizer() -> Any:
    from tokenizers import Tokenizer
    from tokenizers.models import WordLevel

    return Tokenizer(WordLevel({"</s>": 0, "a": 1}, unk_token="a"))


def test_an_unknown_role_raises_and_lists_the_valid_roles() -> None:
    with pytest.raises(DataError, match=r"role 'narrator'\nhint: use one of assistant, system, tool, user"):
        build_renderer("hh", forms.build_byte_level_tokenizer()).prompts(
            [Prompt([Message(role="narrator", content="x")])]
        )


# --- tools and reasoning -------------------------------------------------------------------------------------------

TOOL = {"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}
CALLS: list[dict[str, Any]] = [{"type": "function", "function": {"name": "add", "arguments": {"a": 1}}}]
CALL = Message(role="assistant", content="", reasoning_content="sum", tool_calls=CALLS)


def test_named_templates_write_tools_reasoning_and_calls_as_text() -> None:
    renderer = build_renderer("hh", forms.build_byte_level_tokenizer())
    record = Prompt("Q", tools=(TOOL,))
    assert renderer.response_text(record, CALL) == (
        ' <think>\nsum\n</think>\n\n<tool_call>\n{"name": "add", "arguments": {"a": 1}}\n</tool_call>'
    )
    prompt = renderer.prompt_text(record)
    assert prompt.startswith("System: # Tools\n")
    assert '\n<tools>\n{"type": "function", "function": {"name": "add", "parameters": {"type": "object"}}}\n' in prompt
    assert prompt.endswith("\n\nHuman: Q\n\nAssistant:")


def test_tools_are_appended_to_an_existing_system_turn() -> None:
    prompt = Prompt([Message(role="system", content="Be kind."), Message(role="user", content="Q")], tools=(TOOL,))
    assert (
        build_renderer("hh", forms.build_byte_level_tokenizer())
        .prompt_text(prompt)
        .startswith("System: Be kind.\n\n# Tools\n")
    )


def test_tools_and_tool_calls_are_passed_to_the_chat_template() -> None:
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    call = Message(role="assistant", content="", tool_calls=CALLS)
    tree = render_tree(build_renderer("chat", tokenizer), Demonstration("Q", call, tools=(TOOL,)))
    assert '"name": "add"' in decode(tokenizer, tree.prompt)
    assert decode(tokenizer, tree.responses[0]) == (
        '\n<tool_call>\n{"name": "add", "arguments": {"a": 1}}\n</tool_call><|im_end|>'
    )
    ((_, ids),), _ = build_renderer("chat", tokenizer).prompts([Prompt("Q", tools=(TOOL,))])
    assert ids == tree.prompt


@pytest.mark.parametrize(
    ("chat", "record", "omitted"),
    [
        (forms.ZEPHYR, Demonstration("Q", "B", tools=(TOOL,)), "the tools"),
        (forms.ZEPHYR, Preference("Q", "B", "C", tools=(TOOL,)), "the tools"),
        (forms.ZEPHYR, Demonstration("Q", CALL), "the tool calls of a response"),
    ],
)
def test_a_chat_template_that_omits_tools_or_calls_raises(chat: str, record: Any, omitted: str) -> None:
    with pytest.raises(
        DataError, match=f"the chat template leaves out {omitted}\nhint: choose a template that supports"
    ):
        build_renderer("chat", forms.build_byte_level_tokenizer(chat)).trees([record])


# --- documentation -------------------------------------------------------------------------------------------------

PAGE = Path(__file__).parents[3] / "docs" / "concepts" / "rendering.md"
DOCS_CONVERSATION = make_turns([("Is tea hot?", "Yes."), ("Always?", "No.")])


@pytest.mark.parametrize("template", TEMPLATE_NAMES)
def test_the_rendering_docs_show_the_text_and_loss_mask_of_each_template(template: str) -> None:
    (example,) = re.findall(rf"^```text {template}\n(.*?)\n```$", PAGE.read_text("utf-8"), re.MULTILINE | re.DOTALL)
    tokenizer = forms.build_byte_level_tokenizer()
    tree = render_tree(
        build_renderer(template, tokenizer, loss_on="assistant"), Demonstration(DOCS_CONVERSATION[:-1], "No.")
    )
    spans: list[tuple[bool, list[int]]] = []
    mask = (*tree.prompt_mask, *[True] * len(tree.responses[0]))
    for token_id, is_trained in zip(tree.prompt + tree.responses[0], mask, strict=True):
        if not spans or spans[-1][0] != is_trained:
            spans.append((is_trained, []))
        spans[-1][1].append(token_id)
    texts = [(is_trained, decode(tokenizer, span_ids)) for is_trained, span_ids in spans]
    assert example == "".join(f"⟦{text}⟧" if is_trained else text for is_trained, text in texts)
