"""Tests of stop strings with a byte-level tokenizer, whose tokens can split words and characters."""

from __future__ import annotations

import pytest
import torch
from tests.tiny import build_tiny_models, build_tiny_tokenizer, randomize_weights

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.sampling.stop_strings import Stops, decode_until_stop, find_stop_length
from fairlead.types import Prompt, Sampling

PROMPTS = [Prompt(text) for text in ("why?", "the lamp", "Question: why does the lamp flicker?", "a", "loose fuse is")]


def _make_renderer() -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="question-answer", max_length=200)


def _encode(text: str) -> list[int]:
    return build_tiny_tokenizer()(text, add_special_tokens=False).input_ids


@pytest.mark.parametrize(
    ("text", "stop", "before"),
    [
        ("the lamp is loose. Question: no", "Question:", "the lamp is loose."),
        ("the lamp is loose", "s lo", "the lamp i"),  # Begins and ends inside tokens.
        ("one\n\ntwo", "\n\n", "one"),
        ("naïve 漢字 text", "字 t", "naïve 漢"),
        ("a b", "a", ""),
        (" why", " w", ""),
        ("fuse fuse", "fuse f", ""),
    ],
)
def test_the_token_that_completes_a_stop_string_is_the_last(text: str, stop: str, before: str) -> None:
    ids = _encode(text)
    prefixes = [build_tiny_tokenizer().decode(ids[: n + 1]) for n in range(len(ids))]
    expected = next(n + 1 for n, prefix in enumerate(prefixes) if stop in prefix)
    length = find_stop_length(_make_renderer(), ["never there", stop], ids)
    assert length == expected
    assert decode_until_stop(_make_renderer(), ["never there", stop], ids[:length]) == before


def test_special_tokens_do_not_interrupt_a_stop_string() -> None:
    pad = build_tiny_tokenizer().pad_token_id
    ids = [token for item in _encode("the lamp flicker") for token in (item, *[pad] * 40)]
    length = find_stop_length(_make_renderer(), ["lamp fl"], ids)
    assert length is not None and decode_until_stop(_make_renderer(), ["lamp fl"], ids[:length]) == "the"
    assert find_stop_length(_make_renderer(), ["lamp is"], ids) is None


def test_stop_strings_are_tracked_separately_for_each_row() -> None:
    stops, (first, second) = (
        Stops(_make_renderer(), ["no"], 2),
        _encode("no")[:2] if len(_encode("no")) > 1 else (_encode("n")[0], _encode("o")[0]),
    )
    assert stops.add([0, 1], [first, second]) == [False, False]
    assert stops.add([1, 0], [first, second]) == [False, True]
    assert stops.add([1], [second]) == [True]
    assert stops.stopped == {0, 1}


def test_an_empty_stop_string_is_rejected() -> None:
    with pytest.raises(ConfigError, match="empty string"):
        Stops(_make_renderer(), ["x", ""], 1)


def test_sampling_stops_at_the_first_occurrence_of_a_stop_string() -> None:
    """The test uses fp64, in which a sample does not depend on which rows remain in the batch."""
    policy = build_tiny_models(("policy",), dtype=torch.float64)
    randomize_weights(policy, 0.2)
    renderer = _make_renderer()
    sampler = NativeSampler(policy, renderer)
    unstopped = sampler.generate(PROMPTS, sampling=Sampling(40, min_new_tokens=40), key=(0,), num_samples=4)
    stop = (unstopped[0].text[6:9], unstopped[5].text[11:13], "漢")
    assert all(stop)
    sampling = Sampling(40, min_new_tokens=40, stop=stop)
    rollouts = sampler.generate(PROMPTS, sampling=sampling, key=(0,), num_samples=4)
    assert sum(a.response_ids != b.response_ids for a, b in zip(rollouts, unstopped, strict=True)) >= 2
    for rollout, full in zip(rollouts, unstopped, strict=True):
        texts = [build_tiny_tokenizer().decode(full.response_ids[: n + 1], skip_special_tokens=True) for n in range(40)]
        length = next((n + 1 for n, text in enumerate(texts) if any(s in text for s in stop)), 40)
        assert rollout.response_ids == full.response_ids[:length]
        assert rollout.finished == any(s in texts[length - 1] for s in stop)
        cut = min([texts[length - 1].find(s) for s in stop if s in texts[length - 1]], default=None)
        assert rollout.text == texts[length - 1][:cut].strip()
