"""Loads the teacher of a distillation run, and checks that its tokens mean the same as the student's."""

from __future__ import annotations

from collections.abc import Callable, Generator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace

import torch
from torch import Tensor
from torch.nn import functional as F

from fairlead.algorithms.settings.distill import BASE, Settings
from fairlead.algorithms.shared.context import RunContext
from fairlead.config import AdapterSection
from fairlead.data.rendering.render import Renderer
from fairlead.errors import ConfigError
from fairlead.models.architecture import count_embeddings, get_max_positions
from fairlead.models.loading.inference import read_run_settings
from fairlead.models.roles import Models
from fairlead.ops.divergence import compute_divergence, read_logits
from fairlead.rollout.policy import Policy, load_policy, require_policy
from fairlead.rollout.sampling.responses import add_model_end_tokens
from fairlead.types import TokenBatch
from fairlead.utils.extras import require_extra

UNKNOWN_LOGPROB = -30.0
"""The teacher's log-probability of a token that it does not have. It is finite, so that the reverse KL is too."""


class Teacher:
    """Scores the student's tokens, in the student's template. Raises ConfigError if it cannot read them."""

    def __init__(self, stage: RunContext[Settings]) -> None:
        self._settings = settings = stage.settings
        self._models = stage.models
        self._eos = stage.renderer.eos
        self._foreign = list[int]()
        self._activate: Callable[[], AbstractContextManager[None]] = stage.models.use_base
        if settings.teacher is None:
            raise ConfigError("distill.teacher is not set", hint="set it to a run, a model folder, a Hub ID or base")
        if settings.teacher == BASE:
            _check_base(stage)
            return
        policy = _load(settings.teacher, stage)
        self._models = policy.models
        self._activate = lambda: policy.models.use("policy")
        self._foreign = _compare_vocabularies(stage.renderer, policy.renderer, settings.teacher)
        _check_end_token(add_model_end_tokens(stage.models, stage.renderer), policy.renderer, settings.teacher)
        if (limit := get_max_positions(policy.models.causal.config)) and limit < stage.renderer.max_length:
            raise ConfigError(
                f"data.max_length={stage.renderer.max_length}, but the teacher supports at most {limit} tokens",
                hint=f"set data.max_length={limit} or less",
            )

    @property
    def reads_packed_rows(self) -> bool:
        return self._models.forest

    @contextmanager
    def use_as_policy(self) -> Generator[Models]:
        """Yield models whose policy is the teacher."""
        with self._activate():
            yield self._models

    def prepare_comparison(self, batch: TokenBatch) -> Callable[[Tensor, slice], Tensor]:
        """Run the teacher, and return the function that `DistillationBatch.compare` describes."""
        models = self._models
        settings = self._settings
        num_embeddings = count_embeddings(models.causal)
        batch = replace(batch, input_ids=batch.input_ids.where(batch.input_ids < num_embeddings, self._eos))
        was_training = models.training
        with torch.no_grad(), self._activate():
            source = models.eval().read_out(batch.to(models.device))
        models.train(was_training)

        def compare(logits: Tensor, rows: slice) -> Tensor:
            width = logits.shape[1]
            teacher = read_logits(source, rows)[:, :width].to(logits.dtype) / settings.temperature
            if teacher.shape[1] == width and not self._foreign:
                teacher = teacher.log_softmax(1)
            else:
                teacher = F.pad(teacher, (0, width - teacher.shape[1]), value=-torch.inf)
                teacher[:, [token for token in self._foreign if token < width]] = -torch.inf
                teacher = teacher.log_softmax(1).nan_to_num(nan=torch.nan, neginf=UNKNOWN_LOGPROB)
            return compute_divergence((logits / settings.temperature).log_softmax(1), teacher, settings.beta)

        return compare


def _check_base(stage: RunContext[Settings]) -> None:
    if not stage.models.continues_adapter:
        raise ConfigError(
            f"distill.teacher={BASE} is the model under a trained adapter, but model.path does not continue one",
            hint="set model.path to a run that trained an adapter, or give the path of the teacher",
        )
    if stage.settings.teacher_quantize is not None:
        raise ConfigError(f"distill.teacher={BASE} shares the student's weights", hint="remove teacher_quantize")


def _load(path: str, stage: RunContext[Settings]) -> Policy:
    require_policy(path, "distill.teacher")
    section = read_run_settings(path, stage.models.device)
    if (quantize := stage.settings.teacher_quantize) is not None:
        require_extra("quant", "distill.teacher_quantize")
        section = section.model_copy(update={"quantize": quantize, "adapter": section.adapter or AdapterSection()})
    with stage.progress("loading the teacher"):
        return load_policy(path, device=stage.models.device, section=section)


def _compare_vocabularies(student: Renderer, teacher: Renderer, path: str) -> list[int]:
    """Return the ids of the added tokens that only one of the two has. Every other token must be the same."""
    ours = student.tokenizer.get_vocab()
    theirs = teacher.tokenizer.get_vocab()
    different = {number: token for token, number in ours.items() if theirs.get(token) != number}
    optional = student.tokenizer.added_tokens_decoder.keys() - {student.eos}
    if conflicts := sorted(different.keys() - optional):
        token = different[conflicts[0]]
        meaning = f"has the id {theirs[token]}" if token in theirs else "does not exist"
        raise ConfigError(
            f"the teacher {path} has another vocabulary: {len(conflicts):,} tokens differ. For example, the student's "
            f"token {conflicts[0]}, {token!r}, {meaning} there",
            hint="choose a teacher of the student's family, or train on the teacher's own responses with raft.teacher",
        )
    return sorted(different.keys() | (set(theirs.values()) - set(ours.values())))


def _check_end_token(student: Renderer, teacher: Renderer, path: str) -> None:
    """The teacher's other end tokens do not count, because it may never write them."""
    if teacher.eos not in student.ends:
        ours, theirs = (student.tokenizer.decode([each.eos]) for each in (student, teacher))
        raise ConfigError(
            f"the student ends a response with {ours}, but the teacher {path} with {theirs}, so the student would "
            "learn not to stop",
            hint="first train the student with SFT in the teacher's template, or choose another teacher",
        )
