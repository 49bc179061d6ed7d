"""Tests of reward functions: their arguments, their return values and how they are called."""

from __future__ import annotations

import asyncio
import functools
import math
import os
from decimal import Decimal
from pathlib import Path

import numpy as np
import pytest
import torch
from hypothesis import given
from hypothesis import strategies as st
from tests.tiny import CPU, build_tiny_tokenizer

from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError, TrainingError
from fairlead.rollout.rewards import is_constant, open_reward
from fairlead.rollout.rewards.functions import build_trainer_state
from fairlead.rollout.rewards.validate import find_token_ends
from fairlead.types import Conversation, Prompt, Rollout, Scores


def _make_renderer(template: str = "question-answer") -> Renderer:
    return Renderer(build_tiny_tokenizer(), template=template, max_length=128)


def _make_rollout(prompt: Conversation, text: str, **columns: object) -> Rollout:
    """Return a rollout whose tokens decode to ``text``."""
    ids = _make_renderer().response_ids([(prompt, text)])[0]
    return Rollout(Prompt(prompt, columns), (3,), ids, (-1.0,) * len(ids), True, text)


def _score(judge: object, *rollouts: Rollout) -> Scores:
    return open_reward(judge, _make_renderer(), device=CPU)(rollouts)  # pyright: ignore[reportArgumentType]


ROLLOUTS = _make_rollout("why?", "so", topic="x"), _make_rollout("how?", "thus")


# --- arguments -----------------------------------------------------------------------------------------------------


def test_a_function_receives_samples_prompts_outputs_and_prompt_columns() -> None:
    seen = {}

    def judge(samples, prompts, outputs, **columns):
        seen.update(samples=samples, prompts=prompts, outputs=outputs, **columns)
        return [len(output) for output in outputs]

    assert _score(judge, *ROLLOUTS).values == (2.0, 4.0)
    assert seen == {
        "samples": ["Question: why?\n\nAnswer: so", "Question: how?\n\nAnswer: thus"],
        "prompts": ["Question: why?\n\nAnswer:", "Question: how?\n\nAnswer:"],
        "outputs": ["so", "thus"],
        "topic": ["x", None],
    }


def test_a_trl_style_function_is_called_as_in_trl() -> None:
    seen = []

    def judge(prompts, completions, topic, **kwargs):
        seen.append((prompts, completions, topic))
        return [float(len(text if isinstance(text, str) else text[0]["content"])) for text in completions]

    conversation = ({"role": "user", "content": "why?"},)
    assert _score(judge, *ROLLOUTS).values == (2.0, 4.0)
    assert _score(judge, _make_rollout(conversation, "so", topic="x")).values == (2.0,)
    assert seen == [
        (["why?", "how?"], ["so", "thus"], ["x", None]),
        ([[*conversation]], [[{"role": "assistant", "content": "so"}]], ["x"]),
    ]


def test_none_from_a_trl_function_gives_no_advantage_alone_or_in_a_sum() -> None:
    def digits(completions, **kwargs):
        return [float(text) if text.isdigit() else None for text in completions]

    def words(completions, **kwargs):
        return [1.0 if text.isalpha() else None for text in completions]

    rollouts = [_make_rollout("why?", text) for text in ("4", "so", "?", "7")] + [_make_rollout("how?", "100")]
    both = _score([digits, words], *rollouts)
    assert both.values == (5.0, 6.5, 6.5, 8.0, 101.0) and both.missing == (2,)
    assert _score(digits, *rollouts).values == (4.0, 5.5, 5.5, 7.0, 100.0)


def test_trl_functions_may_be_partials_or_async_objects_and_get_the_trainer_state() -> None:
    def scaled(completions, completion_ids, scale, log_metric, **kwargs):
        log_metric("calls", 1)
        return [scale * len(text) for text in completions]

    class Stepped:
        async def __call__(self, completions, trainer_state, **kwargs):
            return [trainer_state.global_step, None]

    rewards = [functools.partial(scaled, scale=3), Stepped()]
    scores = open_reward(rewards, _make_renderer(), device=CPU, get_state=lambda: build_trainer_state(step=7))(ROLLOUTS)
    assert scores.parts == {"scaled": (6.0, 12.0), "Stepped": (7.0, 7.0)}


def test_a_trl_function_may_take_only_the_token_ids():
    def count_tokens(completion_ids, **kwargs):
        return [float(len(ids)) for ids in completion_ids]

    assert _score(count_tokens, *ROLLOUTS).values == tuple(len(rollout.response_ids) for rollout in ROLLOUTS)


def test_a_function_written_for_verl_is_called_for_each_response() -> None:
    def compute_score(data_source, solution_str, ground_truth, extra_info=None):
        return {"score": float(solution_str == ground_truth), "source": data_source}

    rows = _make_rollout("why?", "4", ground_truth="4"), _make_rollout("why?", "5", reward_model={"ground_truth": "4"})
    assert _score(compute_score, *rows).values == (1.0, 0.0)


def test_a_function_receives_the_tokenizer_and_token_ids_if_it_declares_them() -> None:
    seen = []

    def judge(outputs, tokenizer, response_ids):
        seen.append(tokenizer)
        return [
            len(tokenizer(f" {output}").input_ids) - len(ids) for output, ids in zip(outputs, response_ids, strict=True)
        ]

    assert _score(judge, *ROLLOUTS).values == (-1.0, -1.0)  # The difference is the end-of-sequence token.
    assert [item.get_vocab() for item in seen] == [build_tiny_tokenizer().get_vocab()]


def test_a_column_named_like_a_built_in_argument_is_rejected() -> None:
    with pytest.raises(TrainingError, match="the prompts have a column 'outputs'"):
        _score(lambda outputs: [0.0], _make_rollout("why?", "so", outputs=3))
    assert _score("rule:length", _make_rollout("why?", "so", outputs=3)).values == (
        2.0,
    )  # This rule receives no columns.


def test_source_arguments_are_forwarded_and_unknown_ones_are_rejected(tmp_path: Path, monkeypatch) -> None:
    (tmp_path / "scaled_judge.py").write_text("def judge(outputs, scale=1): return [scale * len(o) for o in outputs]")
    monkeypatch.syspath_prepend(str(tmp_path))
    assert _score({"function": "scaled_judge:judge", "arguments": {"scale": 3}}, *ROLLOUTS).values == (6.0, 12.0)
    with pytest.raises(ConfigError, match=r"(?s)takes no argument 'scala'.*did you mean 'scale'"):
        _score({"function": "scaled_judge:judge", "arguments": {"scala": 3}}, *ROLLOUTS)


def test_a_reward_that_cannot_be_imported_or_called_raises_a_helpful_error() -> None:
    with pytest.raises(
        ConfigError,
        match=r"(?s)cannot import the reward 'os:nothing'.*module:function, and make sure that the module can be",
    ):
        _score("os:nothing")
    with pytest.raises(ConfigError, match="os:sep is a str, not a function"):
        _score("os:sep")
    with pytest.raises(ConfigError, match=r"the list of rewards is empty: \[\]"):
        _score([])


# --- return values -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "returned",
    [
        [1, 2.5],
        (True, 2.5),
        np.array([1, 2.5], np.float32),
        torch.tensor([1, 2.5]),
        [torch.tensor(1), Decimal("2.5")],
        (value for value in (1, 2.5)),
    ],
    ids=["list", "tuple", "numpy", "torch", "mixed", "generator"],
)
def test_any_numeric_type_is_accepted_as_a_score(returned: object) -> None:
    assert _score(lambda outputs: returned, *ROLLOUTS) == Scores((1.0, 2.5))


@pytest.mark.parametrize(
    ("returned", "message"),
    [
        ([1.0, math.nan], "returned nan for the sample 'thus'"),
        ([-math.inf, 1.0], "returned -inf for the sample 'so'"),
        ([1.0], "returned 1 scores for 2 samples"),
        ([1.0, 2.0, 3.0], "returned 3 scores for 2 samples"),
        (None, r"returned None \(NoneType\) for 2 samples"),
        (3.0, r"returned 3.0 \(float\) for 2 samples"),
        ({"so": 1.0, "thus": 2.0}, r"returned \{.*\} \(dict\) for 2 samples"),
        ("12", r"returned '12' \(str\) for 2 samples"),
        ([1.0, None], r"returned None \(NoneType\), which is not a number, for the sample 'thus'"),
        (["1.0", 1.0], r"returned '1.0' \(str\), which is not a number, for the sample 'so'"),
        ([1.0, [2.0]], r"returned \[2.0\] \(list\), which is not a number, for the sample 'thus'"),
        ([[(0, 1, 1.0)], 2.0], r"returned 2.0 \(float\) for the sample 'thus', but sequences for other samples"),
        ([[1.0], [1.0, 2.0]], r"returned 1 numbers for the \d tokens of the sample 'so'"),
        (
            [[(0, 3, 1.0)], []],
            r"returned \(0, 3, 1.0\) \(tuple\), which is not a span of the sample 'so' of 2 characters",
        ),
        ([[(1, 0, 1.0)], []], r"returned \(1, 0, 1.0\) \(tuple\), which is not a span"),
        ([[(0, 1.5, 1.0)], []], r"returned \(0, 1.5, 1.0\) \(tuple\), which is not a span"),
        ([[(math.nan, 2, 1.0)], []], r"returned \(nan, 2, 1.0\) \(tuple\), which is not a span"),
        ([[(0, 1)], []], r"returned \(0, 1\) \(tuple\), which is not a span"),
        ([[(0, 1, math.nan)], []], "returned nan for the sample 'so'"),
    ],
)
def test_an_invalid_score_raises_an_error_that_names_the_source_and_a_sample(returned: object, message: str) -> None:
    def judge(**_):
        return returned

    with pytest.raises(TrainingError, match=f"^the reward judge {message}"):
        _score(judge, *ROLLOUTS)


def test_an_exception_in_a_reward_is_reported_with_its_cause_and_a_sample() -> None:
    def judge(**_):
        raise KeyError("lost")

    with pytest.raises(TrainingError, match=r"judge raised KeyError: 'lost' \(on 2 samples, starting with 'so'\)"):
        _score(judge, *ROLLOUTS)


def test_a_constant_reward_is_detected_from_at_least_eight_samples() -> None:
    assert is_constant(Scores((0.5,) * 8))
    assert not is_constant(Scores((0.5,) * 7))
    assert not is_constant(Scores((*(0.5,) * 7, 0.6)))


# --- dense rewards -------------------------------------------------------------------------------------------------


def test_per_token_rewards_are_kept_and_sum_to_the_score() -> None:
    def judge(response_ids):
        return [[float(index) for index in range(len(ids))] for ids in response_ids]

    scores = _score(judge, *ROLLOUTS)
    lengths = [len(rollout.response_ids) for rollout in ROLLOUTS]
    assert scores.tokens == tuple(tuple(map(float, range(length))) for length in lengths)
    assert scores.values == tuple(length * (length - 1) / 2 for length in lengths)


def test_a_span_reward_goes_to_the_last_token_that_overlaps_the_span() -> None:
    rollout = _make_rollout("why?", "the lamp is loose")
    ids = rollout.response_ids
    pieces = [build_tiny_tokenizer().decode([token]) for token in ids[:-1]]
    assert pieces == [" the", " lamp", " is", " loose"]
    for start, end in [(0, 3), (4, 8), (5, 6), (0, 17), (12, 17), (16, 17)]:
        scores = _score(lambda outputs, start=start, end=end: [[(start, end, 2.0)]], rollout)
        assert scores.tokens is not None
        (position,) = [index for index, value in enumerate(scores.tokens[0]) if value]
        before = len("".join(pieces[:position])) - 1  # The text has no leading space.
        assert before < end <= before + len(pieces[position])
        assert scores.values == (2.0,) and len(scores.tokens[0]) == len(ids)


def test_spans_on_the_same_token_add_up_and_no_spans_give_zero_reward() -> None:
    scores = _score(lambda outputs: [[(0, 1, 1.0), [0, 1, 0.5], (0, 4, -3.0)], []], ROLLOUTS[1], ROLLOUTS[0])
    assert scores.values == (-1.5, 0.0) and scores.tokens is not None
    assert set(scores.tokens[1]) == {0.0}


def test_an_empty_span_goes_to_the_preceding_token_or_to_the_first() -> None:
    empty = _make_rollout("why?", "")
    length = len(ROLLOUTS[1].response_ids)
    scores = _score(lambda outputs: [[(0, 0, 1.0)], [(0, 0, 1.0)], [(4, 4, 1.0)]], empty, ROLLOUTS[1], ROLLOUTS[1])
    first, last = (1.0, *[0.0] * (length - 1)), (*[0.0] * (length - 2), 1.0, 0.0)
    assert scores.tokens == ((1.0, *[0.0] * (len(empty.response_ids) - 1)), first, last)


def test_spans_work_when_the_text_ends_before_its_tokens() -> None:
    """This happens when a stop string ends a response."""
    ids = _make_rollout("why?", "the lamp is loose").response_ids[:-1]
    rollout = Rollout(Prompt("why?"), (3,), ids, (-1.0,) * len(ids), True, "the lamp")
    assert _score(lambda outputs: [[(0, 3, 1.0), (3, 8, 2.0)]], rollout).tokens == ((1.0, 2.0, 0.0, 0.0),)


def test_spans_are_rejected_if_the_tokens_do_not_decode_to_the_text() -> None:
    rollout = Rollout(Prompt("why?"), (3,), (4, 1), (-1.0, -1.0), True, "another")
    with pytest.raises(TrainingError, match="returned spans for the sample 'another', but its tokens decode to"):
        _score(lambda outputs: [[(0, 1, 1.0)]], rollout)


@pytest.mark.slow
@given(st.text(st.characters(codec="utf-8"), min_size=1, max_size=12))
def test_token_ends_are_the_lengths_of_the_decoded_prefixes(text: str) -> None:
    """The ends never decrease, and they are exact wherever a prefix ends with a complete character."""
    ids = [*build_tiny_tokenizer()(text).input_ids, build_tiny_tokenizer().eos_token_id]
    ends = find_token_ends(_make_renderer(), ids)
    decoded = [build_tiny_tokenizer().decode(ids[: index + 1], skip_special_tokens=True) for index in range(len(ids))]
    assert ends[-1] == len(text) and ends == sorted(ends)
    for end, prefix in zip(ends, decoded, strict=True):
        if not prefix.endswith("\ufffd"):
            assert end == len(prefix)


def test_token_ends_are_correct_if_the_tokenizer_drops_the_leading_space() -> None:
    from tokenizers import Tokenizer, decoders, models, pre_tokenizers
    from transformers import PreTrainedTokenizerFast

    vocabulary = {"<eos>": 0, "▁the": 1, "▁lamp": 2, "s": 3, "▁": 4, "<0xC3>": 5, "<0xA9>": 6}
    backend = Tokenizer(models.BPE(vocab=vocabulary, merges=[], byte_fallback=True))
    backend.pre_tokenizer = pre_tokenizers.Metaspace()
    backend.decoder = decoders.Sequence(
        [decoders.Replace("▁", " "), decoders.ByteFallback(), decoders.Fuse(), decoders.Strip(" ", 1, 0)]
    )
    fast = PreTrainedTokenizerFast(tokenizer_object=backend, eos_token="<eos>", clean_up_tokenization_spaces=False)
    renderer = Renderer(fast, template="plain", max_length=16)
    assert fast.decode([1, 2, 3, 4, 5, 6, 0], skip_special_tokens=True) == "the lamps é"
    assert find_token_ends(renderer, [1, 2, 3, 4, 5, 6, 0]) == [3, 8, 9, 10, 10, 11, 11]
    assert find_token_ends(renderer, [1, 5]) == [3, 4]  # The last token is an incomplete character.


# --- batching, async functions and worker processes ----------------------------------------------------------------

MODULE = """
import asyncio, os
def where(outputs): return [float(os.getpid())] * len(outputs)
def lengths(samples, prompts, outputs, tokenizer, topic): return [len(o) + len(tokenizer) / 1e6 for o in outputs]
async def later(outputs):
    return [len(o) for o in outputs]
begun = 0
async def together(outputs):
    global begun
    begun += 1
    async with asyncio.timeout(20):
        while begun < 10: await asyncio.sleep(0)
    return [len(o) for o in outputs]
def sizes(outputs): return [len(outputs)] * len(outputs)
def short(outputs): return [1.0] * (len(outputs) - 1)
def dies(outputs): os._exit(1)
def lost(outputs): raise KeyError("lost")
"""


@pytest.fixture
def module(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> str:
    name = f"judges_{tmp_path.name}"
    (tmp_path / f"{name}.py").write_text(MODULE)
    monkeypatch.syspath_prepend(str(tmp_path))
    return name


def test_an_async_function_is_awaited_and_its_batches_run_concurrently(module: str) -> None:
    async def judge(outputs):
        await asyncio.sleep(0)
        return [len(output) for output in outputs]

    assert _score(judge, *ROLLOUTS).values == (2.0, 4.0)
    rollouts = [_make_rollout("why?", "so")] * 10
    assert _score({"function": f"{module}:together", "batch_size": 1}, *rollouts).values == (2.0,) * 10


def test_an_async_function_works_inside_a_running_event_loop() -> None:
    async def judge(outputs):
        return [1.0] * len(outputs)

    async def notebook():
        return _score(judge, *ROLLOUTS).values

    assert asyncio.run(notebook()) == (1.0, 1.0)


def test_batch_size_splits_the_samples_into_several_calls(module: str) -> None:
    rollouts = [_make_rollout("why?", "so")] * 5
    assert _score({"function": f"{module}:sizes", "batch_size": 2}, *rollouts).values == (2.0, 2.0, 2.0, 2.0, 1.0)
    with pytest.raises(TrainingError, match="returned 1 scores for 2 samples"):
        _score({"function": f"{module}:short", "batch_size": 2}, *rollouts)


def test_worker_processes_return_the_same_scores_in_order(module: str) -> None:
    rollouts = [_make_rollout("why?", "x" * size, topic=size) for size in range(1, 6)]
    source = {"function": f"{module}:lengths", "batch_size": 2}
    expected = tuple(size + len(build_tiny_tokenizer()) / 1e6 for size in range(1, 6))
    assert _score(source, *rollouts).values == expected
    reward = open_reward(source | {"workers": 2}, _make_renderer(), device=CPU)
    assert reward(rollouts).values == reward(rollouts).values == expected
    assert _score({"function": f"{module}:sizes", "workers": 2}, *rollouts).values == (3.0, 3.0, 3.0, 2.0, 2.0)
    worker_pids = open_reward({"function": f"{module}:where", "workers": 1}, _make_renderer(), device=CPU)(
        ROLLOUTS
    ).values
    assert float(os.getpid()) not in worker_pids
    assert _score({"function": f"{module}:later", "workers": 1}, *ROLLOUTS).values == (2.0, 4.0)


@pytest.mark.slow
def test_errors_in_a_worker_process_are_reported(module: str) -> None:
    with pytest.raises(TrainingError, match=r"lost raised KeyError: 'lost' \(on 2 samples"):
        _score({"function": f"{module}:lost", "workers": 1}, *ROLLOUTS)
    with pytest.raises(TrainingError, match=r"(?s)a process that called the reward .*:dies was killed.*fewer workers"):
        _score({"function": f"{module}:dies", "workers": 1}, *ROLLOUTS)
