"""States what a run optimises, in one or two sentences without any path. This module imports no torch."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence

from fairlead.config import Recipe
from fairlead.config.length_limits import mark_automatic_limit
from fairlead.config.resolve import ResolvedRecipe
from fairlead.run.interventions.catalog import CATALOG, Job, choose_interventions

REWARD_SETTINGS = ("missing_eos_penalty", "reward_clip", "clean", "discard", "drop_responses")
"""The settings of an algorithm that change the scores, or that take responses out of a round."""
OWN_TERMS = ("loss", "beta", "sft_weight", "kl_coef", "entropy_coef", *REWARD_SETTINGS)


def describe_objective(job: Job, descriptions: Mapping[str, str]) -> list[str]:
    """``descriptions`` says what each of the run's interventions does, in the form of `Entry.summary`."""
    phrases = {name: f"{text} ({name})" for name, text in descriptions.items()}
    terms = [phrase for name, phrase in phrases.items() if CATALOG[name].changes in ("reward", "loss")]
    others = [phrase for phrase in phrases.values() if phrase not in terms]

    algorithm = job.recipe.algorithm.rpartition(":")[2] + _describe_own_terms(job.recipe)
    if job.is_online:
        is_changed = terms or any(getattr(job.recipe.settings, name, None) for name in REWARD_SETTINGS)
        objective = f"the reward{'' if is_changed else ' as written'}, optimised by {algorithm}"
    else:
        objective = f"the {'' if terms else 'unchanged '}loss of {algorithm}"

    lines = [f"Objective: {objective}, with {_join(terms)}." if terms else f"Objective: {objective}."]
    if others:
        lines.append(f"The run {_join(others)}.")
    if descriptions:
        lines[-1] += " train.interventions=[] removes all interventions."
    return lines


def preview_job(resolved: ResolvedRecipe) -> Job:
    """Return the job of a run that has not begun."""
    return Job(mark_automatic_limit(resolved.recipe, resolved))


def preview_objective(job: Job) -> list[str]:
    """Describe the objective from the settings alone. The run adds the figures that it calibrates."""
    return describe_objective(job, {name: CATALOG[name].summary for name in choose_interventions(job)})


def _describe_own_terms(recipe: Recipe) -> str:
    values = recipe.settings.model_dump(mode="json")
    terms = [
        f"{name}={json.dumps(values[name], ensure_ascii=False)}".replace('"', "")
        for name in OWN_TERMS
        if values.get(name)
    ]
    if values.get("ptx"):
        terms.append(f"ptx.coef={values['ptx']['coef']}")
    return f" ({', '.join(terms)})" if terms else ""


def _join(phrases: Sequence[str]) -> str:
    *first, last = phrases
    return f"{', '.join(first)} and {last}" if first else last
