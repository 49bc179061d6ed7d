"""Tests of converting a teacher's responses to the tokens of its student."""

from __future__ import annotations

import math
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import pytest
import torch
from tests.tiny import CPU, build_tiny_base, build_tiny_tokenizer

from fairlead.config import ScratchSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ModelError
from fairlead.models import precision
from fairlead.models.loading.load import prepare
from fairlead.models.loading.scratch import build, train_tokenizer
from fairlead.models.roles import Models
from fairlead.models.saving.save import save_model
from fairlead.rollout.engines.native import NativeSampler
from fairlead.rollout.engines.teacher import TeacherSampler, open_policy, open_teacher
from fairlead.types import Prompt, Rollout, Sampling

PROMPTS = [Prompt("why?"), Prompt("the lamp")]


class ScriptedSampler:
    """This sampler returns predefined responses."""

    def __init__(self, *answers: tuple[str, bool]) -> None:
        self._answers = answers

    def generate(self, prompts: Sequence[Prompt], *, num_samples: int = 1, **_: Any) -> list[Rollout]:
        repeated = [prompt for prompt in prompts for _ in range(num_samples)]
        return [
            Rollout(prompt, (99, 98), (97, 96, 95), (-1.0,) * 3, finished, text, kept=((97,),) * 3)
            for prompt, (text, finished) in zip(repeated, self._answers, strict=True)
        ]


def _make_renderer(max_length: int = 64) -> Renderer:
    return Renderer(build_tiny_tokenizer(), template="question-answer", max_length=max_length)


def test_prompts_and_responses_are_tokenised_with_the_student_tokenizer() -> None:
    renderer = _make_renderer()
    sampler = TeacherSampler(ScriptedSampler(("the fuse is loose.", True), ("the fuse", False)), renderer)
    complete, truncated = sampler.generate(PROMPTS, sampling=Sampling(8), key=(0,))
    expected = renderer.response_ids([(PROMPTS[0], "the fuse is loose."), (PROMPTS[1], "the fuse")])
    assert [complete.prompt_ids, truncated.prompt_ids] == renderer.prompt_ids(PROMPTS)
    assert complete.response_ids == expected[0] and complete.response_ids[-1] == renderer.eos and complete.finished
    assert (
        truncated.response_ids == expected[1][:-1] and not truncated.finished
    )  # A truncated response gets no end token.
    assert all(math.isnan(value) for value in complete.behaviour_logprobs) and complete.kept is None


def test_responses_to_the_same_prompt_are_adjacent() -> None:
    teacher = ScriptedSampler(*((text, True) for text in ("a", "b", "c", "d")))
    rollouts = TeacherSampler(teacher, _make_renderer()).generate(
        PROMPTS, sampling=Sampling(8), key=(0,), num_samples=2
    )
    assert [(r.prompt.prompt, r.text) for r in rollouts] == [
        ("why?", "a"),
        ("why?", "b"),
        ("the lamp", "c"),
        ("the lamp", "d"),
    ]
    assert rollouts[0].prompt_ids == rollouts[1].prompt_ids != rollouts[2].prompt_ids


def test_a_response_that_exceeds_the_student_length_limit_is_truncated_and_unfinished() -> None:
    renderer = _make_renderer(max_length=20)
    sampler = TeacherSampler(ScriptedSampler(("the fuse is loose. " * 9, True), ("", False)), renderer)
    long, empty = sampler.generate(PROMPTS, sampling=Sampling(8), key=(0,))
    assert len(long.prompt_ids) + len(long.response_ids) == 20 and not long.finished
    assert len(empty.response_ids) == 1  # A response has at least one token.


def test_a_teacher_with_its_own_tokenizer_samples_the_same_texts_as_when_run_alone(tmp_path: Path) -> None:
    teacher_tokenizer = train_tokenizer(["the belt of the pump is worn."] * 9, 280, 64)
    sizes: Any = {"hidden_size": 16, "num_layers": 1, "num_heads": 2, "vocab_size": 280, "context_length": 64}
    teacher_base = prepare(
        build(ScratchSection(**sizes), teacher_tokenizer, 3, torch.float32), teacher_tokenizer, None, CPU
    )
    save_model(
        Models(teacher_base, ("policy",)), tmp_path / "teacher", template="plain", eos=teacher_tokenizer.eos_token_id
    )
    teacher = open_teacher(str(tmp_path / "teacher"), _make_renderer(), engine="native", rows=4, device=CPU)
    alone = NativeSampler(
        Models(teacher_base, ("policy",)), Renderer(teacher_tokenizer, template="plain", max_length=64)
    )
    kwargs: Any = {"sampling": Sampling(8), "key": (5, "x"), "num_samples": 3}
    assert [r.text for r in teacher.generate(PROMPTS, **kwargs)] == [r.text for r in alone.generate(PROMPTS, **kwargs)]


def test_a_teacher_uses_bfloat16_only_if_the_device_is_fast_at_it(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    save_model(Models(build_tiny_base(), ("policy",)), tmp_path / "teacher", template="plain", eos=1)
    dtypes = list[torch.dtype]()
    for fast in (False, True):
        monkeypatch.setattr(precision, "has_fast_bf16", lambda _, fast=fast: fast)
        models, _ = open_policy(str(tmp_path / "teacher"), "teacher", max_length=64, device=CPU)
        assert models.causal.dtype == (torch.bfloat16 if fast else torch.float32)
        with models.autocast():
            dtypes.append(torch.mm(torch.ones(2, 2), torch.ones(2, 2)).dtype)
    assert dtypes == [torch.float32, torch.bfloat16]


def test_a_reward_model_is_rejected_as_a_teacher(tmp_path: Path) -> None:
    save_model(Models(build_tiny_base(), ("reward",)), tmp_path / "reward", template="plain", eos=1)
    with pytest.raises(ModelError, match="reward model and cannot generate text"):
        open_teacher(str(tmp_path / "reward"), _make_renderer(), engine="native", rows=4, device=CPU)
