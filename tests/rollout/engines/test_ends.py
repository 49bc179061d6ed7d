"""Tests of where a response ends and how it is decoded, for a model with several end tokens and think tags."""

from __future__ import annotations

from collections import Counter
from dataclasses import replace

import pytest
import torch
from tests.data import chat_templates as forms
from tests.tiny import CPU

from fairlead.config import ScratchSection
from fairlead.data.batching.pack import split_by_response, token_batch
from fairlead.data.rendering.render import Renderer, Tree
from fairlead.models.loading.load import prepare
from fairlead.models.loading.scratch import build
from fairlead.models.roles import Models
from fairlead.rollout.collect import support_of
from fairlead.rollout.engines import Engine, open_sampler
from fairlead.types import Prompt, Rollout, Sampling

END_TOKENS = ("<|im_end|>", "</s>", "<|end|>")
"""These are the end tokens of the chat template, the tokenizer and the model's generation_config."""
TAGS = ["<think>", "</think>"]


def _sample(engine: Engine, sampling: Sampling) -> tuple[Models, Renderer, list[Rollout]]:
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    tokenizer.add_tokens(TAGS, special_tokens=True)
    tokenizer.pad_token = "<|im_end|>"  # As in SmolLM2.
    scratch = ScratchSection(hidden_size=32, num_layers=1, num_heads=4, context_length=128)
    network = build(scratch, tokenizer, 0, torch.float32)
    ids = tokenizer.convert_tokens_to_ids([*END_TOKENS, *TAGS])
    with torch.no_grad():
        network.get_output_embeddings().weight[ids] *= 20
    network.generation_config.eos_token_id = [ids[2], tokenizer.convert_tokens_to_ids("a")]  # "a" must be ignored.
    models = Models(prepare(network, tokenizer, None, CPU), ("policy",))
    renderer = Renderer(tokenizer, max_length=128)
    prompts = [Prompt(text) for text in ("why?", "the lamp", "loose fuse")]
    rollouts = open_sampler(engine, models, renderer).generate(prompts, sampling=sampling, key=(0,), num_samples=16)
    return models, renderer, rollouts


@pytest.mark.parametrize("engine", ["native", "generate"])
def test_a_response_stops_at_any_end_token_and_keeps_think_tags_in_its_text(engine: Engine) -> None:
    _, renderer, rollouts = _sample(engine, Sampling(12))
    tokenizer = renderer.tokenizer
    seen = Counter[str]()
    for rollout in rollouts:
        tokens = tokenizer.convert_ids_to_tokens(rollout.response_ids)
        assert not {*END_TOKENS} & {*tokens[:-1]}
        assert rollout.finished == (tokens[-1] in END_TOKENS)
        assert rollout.finished or len(tokens) == 12
        assert not any(token in rollout.text for token in [*END_TOKENS, "<|im_start|>"])
        assert all(rollout.text.count(tag) == tokens.count(tag) for tag in TAGS)
        seen.update([tokens[-1], *tokens])
    assert min(seen[token] for token in [*END_TOKENS, *TAGS]) > 0


@pytest.mark.parametrize("engine", ["native", "generate"])
def test_no_end_token_is_sampled_before_min_new_tokens_and_the_trainer_logprobs_agree(engine: Engine) -> None:
    models, renderer, rollouts = _sample(engine, Sampling(8, temperature=0.8, min_new_tokens=3))
    ends = renderer.tokenizer.convert_tokens_to_ids(END_TOKENS)
    assert all(not {*ends} & {*rollout.response_ids[:3]} for rollout in rollouts)
    assert any(rollout.finished for rollout in rollouts)
    trees = [Tree(rollout.prompt_ids, (rollout.response_ids,)) for rollout in rollouts]
    batch = replace(token_batch(trees, packed=models.forest, pad_id=0), support=support_of(rollouts))
    with torch.no_grad(), models.use("policy"):
        trainer_logprobs = split_by_response(models(batch, frozenset({"logprobs"}), 0.8).logprobs, batch)
    for rollout, expected in zip(rollouts, trainer_logprobs, strict=True):
        torch.testing.assert_close(torch.tensor(rollout.behaviour_logprobs), expected, atol=1e-4, rtol=0)
