"""Tests that rendering follows a real chat model's template and that a response has exactly one end token."""

from __future__ import annotations

from typing import Any

import pytest

from fairlead.data.rendering.render import Renderer
from fairlead.types import Demonstration, Message, Preference, Prompt

QUESTION, ANSWER = "What is the capital of France?", "Paris.\n"
SYSTEM = Message(role="system", content="Answer in one word.")
TURNS = [
    Message(role="user", content=QUESTION),
    Message(role="assistant", content="Paris."),
    Message(role="user", content="And of Spain? \N{SMILING FACE WITH OPEN MOUTH}"),
]
CONVERSATIONS = {"one turn": TURNS[:1], "several turns": TURNS, "a system text": [SYSTEM, *TURNS]}


@pytest.fixture(scope="module")
def renderer(tokenizer: Any) -> Renderer:
    return Renderer(tokenizer, max_length=512)


@pytest.mark.parametrize("name", CONVERSATIONS)
def test_prompt_text_and_ids_match_the_chat_template(name: str, renderer: Renderer, tokenizer: Any) -> None:
    turns = CONVERSATIONS[name]
    text = tokenizer.apply_chat_template(turns, tokenize=False, add_generation_prompt=True)
    ids = tokenizer.apply_chat_template(turns, add_generation_prompt=True, return_dict=False)
    assert renderer.prompt_text(tuple(turns)) == text
    assert [list(prompt_ids) for prompt_ids in renderer.prompt_ids([Prompt(tuple(turns))])] == [ids]


def test_the_training_target_is_the_response_and_one_end_token(renderer: Renderer, tokenizer: Any) -> None:
    end = tokenizer.convert_tokens_to_ids("<|im_end|>")

    def encode_conversation(answer: str) -> list[int]:
        """Return the IDs up to the end token. The newline that follows it is not part of the response."""
        turns = [Message(role="user", content=QUESTION), Message(role="assistant", content=answer)]
        ids = tokenizer.apply_chat_template(turns, return_dict=False)
        return ids[: len(ids) - ids[::-1].index(end)]

    pair = Preference(QUESTION, ANSWER, "Rome.<|im_end|>")  # Some datasets include the end token.
    for record, answers in ((Demonstration(QUESTION, ANSWER), [ANSWER]), (pair, [ANSWER, "Rome."])):
        (tree,), _, _ = renderer.trees([record])
        assert [[*tree.prompt, *response] for response in tree.responses] == [
            encode_conversation(answer) for answer in answers
        ]
        assert all(response.count(end) == 1 for response in tree.responses) and not tree.prompt_mask
