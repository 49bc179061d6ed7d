"""Rules, rewards and the loss each read the part of a response that they mean."""

import pytest
import torch
from tests.scripted import ADDS_BLOCK, OPENS_BLOCK, PLAIN, build_tokenizer

import fairlead
from fairlead.algorithms.shared.measurement.responses import grade_row, parse_response
from fairlead.data.rendering.parts import ResponseParts, split_response
from fairlead.data.rendering.render import Renderer
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rows import build_sample_rows
from fairlead.types import Demonstration, Episode, Labelled, Preference, Prompt, Rollout

TEMPLATES = {"plain": PLAIN, "adds": ADDS_BLOCK, "opens": OPENS_BLOCK}
THOUGHT = "<think>\nMaybe 3.\n</think>\n\n"


def create_renderer(name, **options):
    return Renderer(build_tokenizer(TEMPLATES[name]), max_length=256, **options)


def build_rollout(renderer, text, finished=True, answer="7", **fields):
    ids = (*renderer.tokenizer.encode(text), *[renderer.eos] * finished)
    return Rollout(Prompt("?", {"answer": answer}), (5,), ids, (), finished, text.strip(), **fields)


@pytest.mark.parametrize(
    ("template", "text", "finished", "reasoning", "reply"),
    [
        ("plain", "It is 7.", True, "", "It is 7."),
        ("adds", THOUGHT + "It is 7.", True, "Maybe 3.", "It is 7."),
        ("adds", THOUGHT, True, "Maybe 3.", ""),
        ("adds", "<think>\n\n</think>\n\nIt is 7.", True, "", "It is 7."),
        ("adds", "<think>\nMaybe 7", False, "Maybe 7", ""),
        ("opens", "Maybe 7", False, "Maybe 7", ""),
        ("opens", "Maybe \\boxed{3}.\n</think>\n\nIt is 7.", True, "Maybe \\boxed{3}.", "It is 7."),
    ],
)
def test_the_text_the_tokens_and_a_stored_sample_are_split_alike(template, text, finished, reasoning, reply):
    renderer = create_renderer(template)
    rollout = build_rollout(renderer, text, finished)
    assert split_response(rollout, renderer) == ResponseParts(reasoning, reply, reply)
    response = parse_response(rollout, renderer)
    assert renderer.text(response.tokens) == reply and bool(response.tokens) == finished
    assert bool(response.reasoning_length) == bool(reasoning)
    (row,) = fairlead.score("rule:numeric_answer", build_sample_rows([rollout], 1, renderer))
    assert row["score"] == bool(reply)


@pytest.mark.parametrize(
    ("reward", "score"),
    [
        ("rule:json_valid", 1),
        ({"rule": "starts_with", "arguments": {"texts": ["["]}}, 1),
        ({"rule": "contains", "arguments": {"texts": ["Maybe"]}}, 0),
        ({"rule": "contains", "arguments": {"texts": ["Maybe"]}, "part": "reasoning"}, 1),
        ({"rule": "regex", "arguments": {"pattern": r".+<\/think>.+", "whole": True}}, 1),
        ("rule:length", len(THOUGHT) + 3),
        ({"rule": "length", "part": "answer"}, 3),
        (lambda outputs: [len(each) for each in outputs], len(THOUGHT) + 3),
    ],
)
def test_a_rule_reads_its_part_and_a_function_reads_everything(reward, score):
    renderer = create_renderer("adds")
    opened = open_reward(reward, renderer, device=torch.device("cpu"))
    assert opened([build_rollout(renderer, THOUGHT + "[7]")]).values == (score,)


def test_the_argument_of_a_tool_call_is_not_an_answer():
    renderer = create_renderer("plain")
    call = {"name": "count", "arguments": {"shelf": 7}}
    episode = Episode(({"role": "assistant", "content": "", "tool_calls": [{"function": call}]},), "max_turns", {})
    rollout = build_rollout(renderer, f"<tool_call>{call}</tool_call>", episode=episode)
    assert split_response(rollout, renderer).calls == (call,)
    assert open_reward("rule:numeric_answer", renderer, device=torch.device("cpu"))([rollout]).values == (0,)


@pytest.mark.parametrize(
    ("answer", "text", "grade"),
    [
        (7, "So 7.", True),
        ("3 + 4 = 7\n#### 7", "So 8.", False),
        ("positive", "Positive.", True),
        ("positive", "negative", False),
        ("positive", "The review is positive.", True),
        ("valid", "invalid", False),
        ("A", "The answer is B, a pear.", False),
        ("There are 7 days in a week.", "Seven.", None),
    ],
)
def test_a_row_is_graded_only_if_its_answer_is_a_number_or_a_label(answer, text, grade):
    renderer = create_renderer("plain")
    rollout = build_rollout(renderer, text, answer=answer)
    assert grade_row(parse_response(rollout, renderer), rollout.prompt) is grade


@pytest.mark.parametrize("template", ["adds", "opens"])
@pytest.mark.parametrize(
    "record", [Demonstration("?", "Yes"), Preference("?", "Yes", "No"), Labelled("?", "Yes", True)]
)
def test_an_added_empty_block_is_context_and_is_not_trained_on(template, record):
    (textbook,) = create_renderer(template).trees([record])[0]
    renderer = create_renderer(template, train_on_empty_reasoning=False)
    (tree,) = renderer.trees([record])[0]
    assert renderer.text(tree.responses[0]) == "Yes" and "</think>" in renderer.text(textbook.responses[0])
    assert tree.prompt + tree.responses[0] == textbook.prompt + textbook.responses[0]


@pytest.mark.parametrize(
    "record",
    [
        Demonstration("?", THOUGHT + "Yes"),
        Demonstration("?", "<think>\n\n</think>\n\nYes"),
        Preference("?", "Yes", THOUGHT + "Yes"),
    ],
)
def test_a_block_that_the_data_contain_or_compare_is_trained_on(record):
    renderer = create_renderer("adds", train_on_empty_reasoning=False)
    assert renderer.trees([record])[0] == create_renderer("adds").trees([record])[0]


def test_the_empty_blocks_of_earlier_turns_are_not_trained_on_either():
    turns = [{"role": role, "content": text} for role, text in (("user", "?"), ("assistant", "One"), ("user", "?"))]
    renderer = create_renderer("adds", train_on_empty_reasoning=False, loss_on="assistant")
    (tree,) = renderer.trees([Demonstration(turns, "Two")])[0]
    assert (
        renderer.text([token for token, counts in zip(tree.prompt, tree.prompt_mask, strict=True) if counts]) == "One"
    )
