"""Responses with tool results and further turns get the log-probabilities and the scores of their conversations."""

from __future__ import annotations

import pytest
import torch
from tests.data import chat_templates as forms
from tests.end_to_end.rows import SCRATCH, build_run_settings
from tests.tiny import build_tiny_models

import fairlead
from fairlead.algorithms.settings.responses import LengthSettings
from fairlead.algorithms.shared.offline.reference import measure
from fairlead.algorithms.shared.offline.responses import response_sums
from fairlead.data.batching.pack import preference_batch, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.types import Demonstration, Labelled, Preference, Prompt

CALL = {"role": "assistant", "content": "", "tool_calls": [{"function": {"name": "test", "arguments": {}}}]}
LOOKS = (CALL, {"role": "tool", "content": "no power"}, {"role": "assistant", "content": "the fuse is loose"})
ARGUES = (
    {"role": "assistant", "content": "buy one", "reasoning_content": "hm"},
    {"role": "user", "content": "why?"},
    {"role": "assistant", "content": "just so", "reasoning_content": "well"},
)
HISTORY = (
    {"role": "user", "content": "hi"},
    {"role": "assistant", "content": "hello"},
    {"role": "user", "content": "?"},
)
PAIR = Preference(HISTORY, ARGUES, (*ARGUES[2:], ARGUES[1], {"role": "assistant", "content": "no"}))
TEMPLATES = {"chatml": forms.CHATML, "qwen3": forms.QWEN_3, "opens reasoning": forms.OPENS_THINK_TAG, "hh": None}


def create_renderer(name: str, max_length: int = 512, **options) -> Renderer:
    tokenizer = forms.build_byte_level_tokenizer(TEMPLATES[name])
    return Renderer(tokenizer, template="chat" if TEMPLATES[name] else name, max_length=max_length, **options)


def shrink(tree: Tree) -> Tree:
    """Map the ids into the vocabulary of the tiny model."""

    def fold(ids):
        return tuple(token % 40 for token in ids)

    inserts = [tuple((at, fold(ids), *rest) for at, ids, *rest in own) for own in tree.inserts]
    return Tree(fold(tree.prompt), map(fold, tree.responses), tree.prompt_mask, inserts)


@pytest.mark.parametrize("packed", [True, False])
@pytest.mark.parametrize("name", TEMPLATES)
def test_each_side_of_a_pair_has_the_log_probabilities_that_sft_gives_it(name, packed):
    renderer = create_renderer(name)
    models = build_tiny_models(("policy", "reference"), dtype=torch.float64)

    def compute_logprobs(trees, packed):
        batch = token_batch(list(map(shrink, trees)), packed=packed, pad_id=0)
        return [row for own in measure(models, iter([batch]), trees) for row in own]

    sides = compute_logprobs(renderer.trees([PAIR])[0], packed)

    for logprobs, response in zip(sides, (PAIR.chosen, PAIR.rejected), strict=True):
        rows = renderer.trees([Demonstration(PAIR.prompt, response)])[0]
        torch.testing.assert_close(logprobs, torch.cat(compute_logprobs(rows, False)))


@pytest.mark.parametrize("name", TEMPLATES)
def test_a_reward_model_scores_the_tokens_that_it_was_trained_on(name):
    renderer = create_renderer(name)
    tree = renderer.close_responses(renderer.trees([PAIR])[0][0])
    scored = renderer.conversation_ids([(Prompt(PAIR.prompt), each) for each in (PAIR.chosen, PAIR.rejected)])
    assert scored == [tree.prompt + ids for ids in tree.responses]


def test_a_result_has_no_loss_even_if_sft_trains_on_all_tokens():
    renderer = create_renderer("chatml", loss_on="all")
    (tree,), _, _ = renderer.trees([Labelled("Lamp?", LOOKS, True)])
    trained = renderer.tokenizer.decode(tree.responses[0])
    assert trained.endswith("</tool_call><|im_end|>the fuse is loose<|im_end|>") and not tree.prompt_mask


def test_inserted_tokens_count_towards_the_length_limit():
    pair = Preference("Lamp?", LOOKS, "no")
    (whole,), _, _ = create_renderer("chatml").trees([pair])
    num_call_tokens = whole.inserts[0][0][0]

    (tree,), _, counts = create_renderer("chatml", len(whole.prompt) + num_call_tokens + 3).trees([pair])

    assert tree == Tree(whole.prompt, [whole.responses[0][:num_call_tokens], whole.responses[1]])
    assert counts.cut == 1


def test_the_cache_of_tokens_keeps_inserts_and_branches():
    (tree,), _, _ = create_renderer("qwen3").trees([PAIR])
    assert any(len(insert) == 3 for insert in tree.inserts[0]) and Tree.from_bytes(tree.to_bytes()) == tree


def test_the_length_discount_counts_only_the_tokens_in_the_loss():
    tree = Tree((1,), [(2, 3, 4), (5, 6)], inserts=[((1, (7, 8, 9)),), ()])
    batch = preference_batch([tree], packed=True, pad_id=0)
    sums = response_sums(torch.ones(batch.input_ids.shape), batch, LengthSettings(ld_alpha=0.5))
    assert sums.tolist() == [2.5, 2.0]


@pytest.mark.sample("kto-more1")
@pytest.mark.parametrize(
    ("algorithm", "more"),
    [
        *((name, {}) for name in ("dpo", "kto", "bco", "simpo", "cpo", "orpo", "reward")),
        ("reward", {"reward.loss": "plackett_luce"}),
        ("reward", {"reward.loss": "binary", "train.steps": 60}),
    ],
)
def test_each_offline_algorithm_learns_to_prefer_a_response_with_a_tool_call(algorithm, more, tmp_path):
    rows = [{"prompt": f"lamp {n}?", "chosen": LOOKS, "rejected": ARGUES} for n in range(16)]
    model = {"model.scratch": SCRATCH | {"context_length": 512}, "data.max_length": 512, "optim.learning_rate": 0.01}
    settings = build_run_settings(algorithm, tmp_path, **model | {"train.num_samples": 0, "train.steps": 6} | more)

    run = fairlead.train({"algorithm": algorithm}, settings, data=rows)

    assert run.summary["metrics"]["eval/rewards/accuracies"]["mean"] == 1
