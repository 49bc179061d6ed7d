"""Trains a damaged model for a few steps against its own defective responses.

A file's bad responses are not the mistakes that the model makes itself, so training on the file cannot remove those.
Each pair here has a defective greedy response and a sound sample for the same prompt. The two usually begin alike, so
DPO changes little more than the token at which the defect begins.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence
from dataclasses import replace

import torch

from fairlead.algorithms.dpo import loss_pass
from fairlead.algorithms.settings.dpo import LossSettings
from fairlead.algorithms.settings.tuning import Rates
from fairlead.algorithms.shared.context import RunContext
from fairlead.algorithms.shared.measurement.logprobs import compute_response_logprobs
from fairlead.algorithms.shared.measurement.sampling import RunSampler
from fairlead.data.loader import DatasetSource
from fairlead.data.pack import preference_batch
from fairlead.data.rendering.render import Tree
from fairlead.models.heads import get_hidden_size
from fairlead.results.diagnostics.damage import EVERYDAY, GREEDY, SAMPLED, DefectFinding
from fairlead.results.diagnostics.defects import flag_defect
from fairlead.run.monitoring.check_prompts import Batch
from fairlead.run.monitoring.response_check import ResponseCheck
from fairlead.run.settings.defaults import choose_learning_rate
from fairlead.training.loop import Clock, run
from fairlead.training.loss_scale import LossScale
from fairlead.training.optim import Optimizer
from fairlead.types import PreferenceBatch

DEFECTS = frozenset({"repetitive", "stock", "empty", "unfinished", "curt", "declining"})
"""The defects that a response shows by itself, without a right answer or the starting model's scores."""
NEVER_CHOSEN = frozenset({"repetitive", "empty"})
PROMPT_SETS = {GREEDY: GREEDY, SAMPLED: GREEDY, EVERYDAY: EVERYDAY}
"""For each set of the check, the kind of prompts on which its damage is repaired."""
NUM_ALTERNATIVES = 4
TEMPERATURE = 0.7
"""It is high enough to leave the greedy path, and low enough for a sample that is worth imitating."""
NUM_STEPS = 10
BATCH_SIZE = 4
RATES = Rates(lora=1.5e-4, full=1e-5)
"""A quarter of DPO's, because the model should keep what it has learned."""
LOSS = LossSettings(loss={"sigmoid": 1.0, "sft": 0.5})


def collect_pairs(stage: RunContext, check: ResponseCheck, damage: Sequence[DefectFinding]) -> list[Tree]:
    """Return pairs of the present weights' responses, or none if some of the damage cannot be repaired in this way.

    The prompts are those that the check reserves for selection, so that its verdict still reads only new ones.
    """
    if any(each.defect not in DEFECTS or each.responses not in PROMPT_SETS for each in damage):
        return []

    pairs: list[Tree] = []
    for name in check.prompts.sets["selection"]:
        if defects := {each.defect for each in damage if PROMPT_SETS[each.responses] == name}:
            pairs += _pair_responses(stage, check, name, defects)
    return pairs


def _pair_responses(stage: RunContext, check: ResponseCheck, name: str, defects: Collection[str]) -> list[Tree]:
    sampler = RunSampler(stage)
    job = check.prompts.build_job(Batch("selection", name, 0, len(check.prompts.sets["selection"][name])))
    greedy = sampler.sample(job)
    measured = check.measure(name, greedy)
    flags = [flag_defect(measured, defect) for defect in defects]
    rejected = [each for each, *own in zip(greedy, *flags, strict=True) if any(own)]
    if not rejected:
        return []

    sampling = replace(job.sampling, temperature=TEMPERATURE, top_k=0)
    prompts = [each.prompt for each in rejected]
    samples = sampler.sample(replace(job, prompts=prompts, sampling=sampling, num_samples=NUM_ALTERNATIVES))

    # A stock response is recognised only next to the responses to other prompts.
    pooled = [*check.measure(name, samples), *measured]
    flags = [flag_defect(pooled, defect) for defect in {*defects, *NEVER_CHOSEN}]
    is_sound = [not any(own) for own in zip(*flags, strict=True)]

    pairs: list[Tree] = []
    for number, worse in enumerate(rejected):
        alternatives = range(number * NUM_ALTERNATIVES, (number + 1) * NUM_ALTERNATIVES)
        if better := next((samples[index] for index in alternatives if is_sound[index]), None):
            pairs.append(Tree(worse.prompt_ids, [better.response_ids, worse.response_ids]))
    return pairs


def train_on_pairs(stage: RunContext, pairs: Sequence[Tree]) -> None:
    """Change the present weights, which are also the reference. The run's optimizer and its seed are used."""
    models = stage.models
    reference = compute_response_logprobs(stage, pairs, "policy")

    def collate(indices: Sequence[int]) -> PreferenceBatch:
        logprobs = [row for index in indices for row in reference[2 * index : 2 * index + 2]]
        trees = [pairs[index] for index in indices]
        return preference_batch(trees, packed=stage.packed, pad_id=stage.pad_id, reference_logprobs=logprobs)

    source = DatasetSource(
        [pair.num_tokens for pair in pairs],
        collate,
        batch_size=BATCH_SIZE,
        micro_batch_tokens=lambda: stage.budget.tokens,
        packed=stage.packed,
        seed=stage.recipe.seed,
        epochs=1,
        steps=NUM_STEPS,
    )
    rate = choose_learning_rate(stage.recipe, RATES, get_hidden_size(models.causal), NUM_STEPS)
    section = stage.recipe.optim.model_copy(update={"learning_rate": rate, "schedule": "linear", "warmup_steps": 0})
    optimizer = Optimizer(section, models.trainable, NUM_STEPS, models.embeddings(), models.output_heads())

    models.train()
    run(
        models,
        [loss_pass(LOSS)],
        source,
        optimizer,
        [],
        Clock(),
        seed=stage.recipe.seed,
        measure=lambda _: {},
        scale=LossScale() if models.multiplies_in == torch.float16 else None,
        budget=stage.budget,
        show_progress=stage.progress,
    )
