"""Tests for the loss mask of conversations with tool calls, reasoning and prefills. Trained text is in «guillemets»."""

import json
from itertools import groupby

import datasets
import pyarrow.parquet
import pytest
from tests.census.check import CPU
from tests.census.models import build_tokenizer

from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Renderer
from fairlead.data.sources import read_rows
from fairlead.rollout.rewards import open_reward
from fairlead.rollout.rows import build_sample_rows, rows_to_rollouts
from fairlead.rollout.sampling.responses import SampledTokens, build_rollout
from fairlead.types import Demonstration, Prompt, Sampling


def build_template(body="{{ m.content }}", end="<e>", opening=""):
    calls = "{% for c in m.tool_calls or [] %}{{ c.function.name }}{{ c.function.arguments | tojson }}{% endfor %}"
    turns = "{{ mode }}{% for m in messages %}<{{ m.role[0] }}>" + body + calls + end + "{% endfor %}"
    return turns + "{% if add_generation_prompt %}<a>" + opening + "{% endif %}"


THOUGHT = "{% if m.thinking and loop.last %}OPEN{{ m.thinking }}CLOSE{% endif %}"
REWRITING = build_template(THOUGHT.replace("OPEN", "<think>").replace("CLOSE", "</think>") + "{{ m.content }}")
CHANNELS = build_template(THOUGHT.replace("OPEN", "<c>draft<m>").replace("CLOSE", "<a>") + "<c>reply<m>{{ m.content }}")
OPENING = build_template(opening="<think>")


def build_renderer(template=None, **options):
    special = ["<u>", "<a>", "<t>", "<c>", "<m>", "<call>"]
    return Renderer(build_tokenizer(template or build_template(), special, eos="<e>"), max_length=200, **options)


def make_turn(role, content="", **fields):
    return {"role": role, "content": content, **fields}


def make_tool_call(**arguments):
    return make_turn("assistant", tool_calls=[{"function": {"name": "f", "arguments": arguments}}])


def render_with_mask(rows, template=None, **options):
    renderer, texts = build_renderer(template, **options), []
    for tree in renderer.trees(load_records(rows, Demonstration)[0])[0]:
        mask = (tree.prompt_mask or (False,) * len(tree.prompt)) + (True,) * len(tree.responses[0])
        runs = groupby(zip(mask, tree.prompt + tree.responses[0], strict=True), key=lambda pair: pair[0])
        parts = [(learned, renderer.tokenizer.decode([token for _, token in run])) for learned, run in runs]
        texts.append("".join(f"«{text}»" if learned else text for learned, text in parts))
    return texts


USER_TURN = make_turn("user", "Q")
TOOL_LOOP = [{"messages": [USER_TURN, make_tool_call(), make_turn("tool", "R"), make_turn("assistant", "A")]}]


@pytest.mark.parametrize(
    ("end", "expected"),
    [
        ("<e>", "<u>Q<e><a>«f{}<e>»<t>R<e><a>«A<e>»"),
        ("{{ '<call>' if m.tool_calls else '<e>' }}", "<u>Q<e><a>«f{}<call>»<t>R<e><a>«A<e>»"),
        ("", "<u>Q<a>«f{}<t>»R<a>«A<e>»"),
    ],
)
def test_a_tool_call_is_learned_by_default_with_one_end_token(end, expected):
    assert render_with_mask(TOOL_LOOP, build_template(end=end)) == [expected]
    assert render_with_mask([{"messages": [USER_TURN, make_tool_call()]}], build_template(end=end)) == [
        expected.partition("»")[0] + "»"
    ]


def test_an_explicit_loss_on_keeps_its_meaning():
    assert render_with_mask(TOOL_LOOP, loss_on="response") == ["<u>Q<e><a>f{}<e><t>R<e><a>«A<e>»"]


def test_a_turn_that_the_template_rewrites_is_learned_once_in_its_own_row():
    answers = [make_turn("assistant", "A"), make_turn("assistant", "B", thinking="T"), make_turn("assistant", "C")]
    assert render_with_mask(
        [{"messages": [each for answer in answers for each in (USER_TURN, answer)]}], REWRITING, loss_on="assistant"
    ) == [
        "<u>Q<e><a>A<e><u>Q<e><a>«<think>T</think>B<e>»",
        "<u>Q<e><a>«A<e>»<u>Q<e><a>B<e><u>Q<e><a>«C<e>»",
    ]


def test_arrow_adds_no_null_arguments_and_json_keeps_its_own(tmp_path):
    rows = [
        {"messages": [USER_TURN, make_tool_call(a={"x": 1})]},
        {"messages": [USER_TURN, make_tool_call(a={"y": 2}, b="c")]},
    ]
    pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "rows.parquet")
    assert (
        render_with_mask(str(tmp_path / "rows.parquet"))
        == render_with_mask(datasets.Dataset.from_list(rows))
        == render_with_mask(rows)
    )
    assert render_with_mask([{"messages": [USER_TURN, make_tool_call(a=None)]}]) == ['<u>Q<e><a>«f{"a": null}<e>»']


@pytest.mark.parametrize("encode", [list, json.dumps])
def test_arrow_keeps_the_null_arguments_that_a_tool_requires(encode, tmp_path):
    def build_row(**arguments):
        parameters = {"required": list(arguments), "properties": {"a": {"required": ["x"]}}}
        tools = [{"type": "function", "function": {"name": "f", "parameters": parameters}}]
        return {"messages": [USER_TURN, make_tool_call(**arguments)], "tools": encode(tools)}

    calls = [{"a": {"x": None}, "b": None}, {"a": {"x": 1, "y": 2}, "c": 3}]
    table = pyarrow.Table.from_pylist([build_row(**arguments) for arguments in calls])
    pyarrow.parquet.write_table(table, tmp_path / "rows.parquet")
    rows = read_rows(tmp_path / "rows.parquet")
    assert [row.data["messages"][1]["tool_calls"][0]["function"]["arguments"] for row in rows] == calls


def test_the_template_arguments_of_a_row_override_those_of_the_run():
    rows = [
        {"prompt": "Q", "response": "A", "chat_template_kwargs": row_kwargs}
        for row_kwargs in ({"mode": "x"}, '{"mode": "y"}', None)
    ]
    assert render_with_mask(rows, chat_template_kwargs={"mode": "z"}) == [f"{mode}<u>Q<e><a>«A<e>»" for mode in "xyz"]


def sample(renderer, prompt, text):
    ids = renderer.tokenizer(text).input_ids
    return build_rollout(renderer, Sampling(99), prompt, renderer.prompt_ids([prompt])[0], SampledTokens(ids))


def test_a_prefilled_prompt_is_continued_in_sampling_and_in_training():
    renderer, (prompt,) = (
        build_renderer(),
        load_records([{"prompt": [USER_TURN, make_turn("assistant", "It is")]}], Prompt)[0],
    )
    assert renderer.prompt_text(prompt) == "<u>Q<e><a>It is"
    assert render_with_mask(build_sample_rows([sample(renderer, prompt, " four<e>")], 1, renderer)) == [
        "<u>Q<e><a>It is« four<e>»"
    ]


@pytest.mark.sample("1", "3")
@pytest.mark.parametrize(
    ("template", "generated", "answer"),
    [
        (REWRITING, "<think>7</think>4<e>", "4"),
        (REWRITING, "<think>7", ""),
        (CHANNELS, "<c>draft<m>7<a><c>reply<m>4<e>", "4"),
        (CHANNELS, "<c>draft<m>7", ""),
        (OPENING, "7</think>4<e>", "4"),
        (OPENING, "7", ""),
    ],
    ids=range(6),
)
def test_files_and_rewards_get_both_parts_and_training_gets_the_sampled_tokens(template, generated, answer):
    renderer = build_renderer(template)
    sampled = sample(renderer, Prompt("Q", {"answer": "4"}), generated)
    rows = build_sample_rows([sampled], 1, renderer)
    assert (rows[0]["reasoning"], rows[0]["final_answer"]) == ("7", answer)
    assert render_with_mask(rows, template)[0].endswith(f"«{generated}»")
    assert rows_to_rollouts(rows, renderer)[0].response_ids == sampled.response_ids

    def reward(reasonings, final_answers):
        return [float(reasonings[0] + final_answers[0])]

    assert open_reward(reward, renderer, device=CPU)([sampled]).values == (float("7" + answer),)
    assert open_reward("rule:numeric_answer", renderer, device=CPU)([sampled]).values == (float(answer == "4"),)
