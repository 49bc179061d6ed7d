"""Compares ids and masks with `apply_chat_template` for every template that TRL ships (`make peers` installs it)."""

import json
import re

import pytest
from jinja2 import TemplateError
from tests.census.models import build_tokenizer
from tests.data.rendering.peer_templates import SPECIAL, TEMPLATES

from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.types import Demonstration


def user(text):
    return {"role": "user", "content": text}


def assistant(text, **fields):
    return {"role": "assistant", "content": text, **fields}


FUNCTION = {"name": "lookup_tide", "arguments": {"port": "Leith"}}
CALL = assistant("", tool_calls=[{"id": "abcdefghi", "type": "function", "function": FUNCTION}])
RESULT = {"role": "tool", "content": "RESULT", "name": "lookup_tide", "tool_call_id": "abcdefghi"}
CONVERSATIONS = {
    "one turn": [user("ASK1"), assistant("SAY1")],
    "three turns": [user("ASK1"), assistant("SAY1"), user("ASK2"), assistant("SAY2"), user("ASK3"), assistant("SAY3")],
    "reasoning": [user("ASK1"), assistant("SAY1", reasoning_content="MUSE1")],
    "inline reasoning": [user("ASK1"), assistant("<think>MUSE1</think>SAY1")],
    "reasoning twice": [
        *(user("ASK1"), assistant("SAY1", reasoning_content="MUSE1")),
        *(user("ASK2"), assistant("SAY2", reasoning_content="MUSE2")),
    ],
    "tool call": [user("ASK1"), CALL],
    "tool loop": [user("ASK1"), CALL, RESULT, assistant("SAY1")],
}
THINKING = {"enable_thinking": True, "thinking": True}


def apply(tokenizer, turns, words, **options):
    """Render with transformers, in the first form of messages that shows all ``words``. Return None if none does."""
    encoded = [{**CALL["tool_calls"][0], "function": {**FUNCTION, "arguments": json.dumps(FUNCTION["arguments"])}}]
    forms = [
        lambda turn: turn,
        lambda turn: {"thinking" if key == "reasoning_content" else key: value for key, value in turn.items()},
        lambda turn: turn | {"content": [{"type": "text", "text": turn["content"]}]},
        lambda turn: turn | {"tool_calls": encoded} if turn is CALL else turn,
        lambda turn: turn | {"content": None} if turn is CALL else turn,
        lambda turn: turn | {"tool_calls": encoded, "content": None} if turn is CALL else turn,
    ]
    for form in forms:
        try:
            text = tokenizer.apply_chat_template([form(turn) for turn in turns], tokenize=False, **options)
        except (TemplateError, TypeError):
            continue
        if all(word in text for word in words):
            return text
    return None


def list_words(turns, pattern=r"SAY\d|MUSE\d|Leith"):
    return re.findall(pattern, str(turns))


def list_learned_runs(tree):
    runs = [[]]
    for token, is_learned in zip(tree.prompt, tree.prompt_mask, strict=False):
        runs[-1].append(token) if is_learned else runs.append([])
    return [*filter(None, runs), list(tree.responses[0])]


def check_conversation(tokenizer, renderer, name):
    turns, options = CONVERSATIONS[name], THINKING if "reasoning" in name else {}
    shown = list_words(turns[:-1], r"ASK\d|Leith")
    prompt = apply(tokenizer, turns[:-1], shown, add_generation_prompt=True, **options)
    full_text = apply(tokenizer, turns, [*shown, *list_words(turns[-1])], **options)
    record = Demonstration(({**turns[0], "chat_template_kwargs": options}, *turns[1:-1]), turns[-1])
    try:
        trees = renderer.trees([record])[0]
    except DataError as error:
        assert full_text is None or prompt is None, f"refused: {error}"
        return
    assert list(trees[-1].prompt) == tokenizer(prompt or "", add_special_tokens=False).input_ids, "prompt"
    row = tokenizer.decode(trees[-1].prompt + trees[-1].responses[0][:-1])
    last_turn = row.rpartition("RESULT" if RESULT in turns else "ASK")[2]
    assert last_turn.count("<think>") <= last_turn.count("</think>") <= 1, f"thoughts: {last_turn!r}"
    is_balanced = full_text and full_text.count("</think>") >= row.count("</think>")
    if is_balanced and full_text.startswith(prompt) and name != "inline reasoning":
        end, rest = tokenizer.decode(trees[-1].responses[0][-1:]), full_text.removeprefix(row)
        assert full_text.startswith(row) and (rest.startswith(end) or not rest.strip()), (
            f"{last_turn!r} {full_text[-90:]!r}"
        )
    runs = [run for tree in trees for run in list_learned_runs(tree)]
    learned = "".join(map(tokenizer.decode, runs))
    assert sorted(list_words(learned)) == sorted(list_words(turns)), f"learned: {learned!r}"
    assert "ASK" not in learned and "RESULT" not in learned
    for run in runs:
        assert [token for token in run if token in renderer.ends] == run[-1:], f"end: {tokenizer.decode(run)!r}"
    if name in ("reasoning", "inline reasoning"):
        parts = renderer.split_reasoning(record.prompt, renderer.decode(trees[0].responses[0]))
        assert parts == ("MUSE1", "SAY1"), f"parts: {parts}"


@pytest.mark.parametrize("path", TEMPLATES, ids=lambda path: path.stem)
def test_ids_and_masks_follow_the_template(path):
    template = path.read_text("utf-8")
    tokenizer = build_tokenizer(template, sorted(set(SPECIAL.findall(template))), ["<think>", "</think>"], "<eos>")
    renderer, failures = Renderer(tokenizer, max_length=20_000, loss_on="assistant"), []
    for name in CONVERSATIONS:
        try:
            check_conversation(tokenizer, renderer, name)
        except AssertionError as error:
            failures.append(f"{name}: {str(error).splitlines()[0]}")
    assert not failures, f"{path.stem}: {' | '.join(failures)}"
