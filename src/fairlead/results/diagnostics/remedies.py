"""Derives the settings that fix a problem from the run's own recipe, so that a user can paste them into a command."""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any, cast

from fairlead.config.interventions import InterventionList
from fairlead.results.diagnostics.callers import Caller, Command, format_fix, format_settings
from fairlead.results.diagnostics.responses import Response
from fairlead.results.diagnostics.runs import Run, as_list, as_mapping
from fairlead.results.tracking.run_directory import IN_MEMORY
from fairlead.utils import system
from fairlead.utils.credentials import find_credentials

Fix = dict[str, Any]
MIN_FINISHED_SHARE = 0.5
MIN_TELLING_KL = 0.3
"""A budget that is derived from less than this many nats would not let a run learn anything."""
BINDING_SHARE = 0.5
"""A run that ends below this share of its KL budget was held back by something else."""


class RunSettings:
    """The stored recipe of a run. A fix contains only settings that the run's algorithm has."""

    def __init__(
        self, recipe: Mapping[str, Any], kl: float | None = None, steps: int = 0, context_length: int | None = None
    ) -> None:
        """``kl`` is how far a steered run has moved in its ``steps``. The model reads ``context_length`` tokens."""
        self._context_length = context_length
        self.kl = kl
        self._steps = steps
        self.recipe = recipe
        self.name = str(recipe.get("algorithm"))
        self.section: Mapping[str, Any] = recipe.get(self.name) or {}
        self._optim: Mapping[str, Any] = recipe.get("optim") or {}
        self.has_automatic_rate = "optim.learning_rate" in (recipe.get("auto") or ())

        self._train = as_mapping(recipe.get("train"))
        self._interventions = InterventionList.parse(None)
        with suppress(ValueError, TypeError, AttributeError):  # The report also reads recipes that were edited by hand.
            self._interventions = InterventionList.parse(self._train.get("interventions"))
        is_steered = self.has_automatic_rate and "kl_steering" in self._interventions.apply(["kl_steering"])
        self._budget: float | None = self._optim.get("kl_budget") if is_steered else None

    @classmethod
    def of(cls, run: Run) -> RunSettings:
        step, kl = (run.points("steering/kl") or [(0, None)])[-1]
        return cls(run.recipe, kl, int(step), run.manifest.get("context_length"))

    @property
    def rewards(self) -> list[Any]:
        """The reward's sources. The list is empty if the reward was passed as a Python object."""
        reward = self.section.get("reward") or []
        return list(cast(list[Any], reward)) if isinstance(reward, list) else [reward]

    def set(self, **values: Any) -> Fix:
        """Return those of the values that are settings of the algorithm."""
        return {f"{self.name}.{key}": value for key, value in values.items() if key in self.section}

    def scale_learning_rate(self, factor: float) -> Fix:
        rate = self._optim.get("learning_rate")
        return {"optim.learning_rate": round_value(float(rate) * factor)} if rate else {}

    def slow_down(self) -> Fix:
        """Return a third of the rate or, for a steered run, of the KL that it reached. A higher budget may not bind."""
        if not self._budget:
            return self.scale_learning_rate(1 / 3)
        reached = math.inf if self.kl is None else max(self.kl, MIN_TELLING_KL)
        return {"optim.kl_budget": round_value(min(self._budget, reached) / 3)}

    def retain(self) -> Fix:
        """Return retention, or a stronger term if the run already has that."""
        train = self._train
        if train.get("retention") or "retention" in self._interventions.added:
            return {"train.retention_weight": round_value(3 * train["retention_weight"])}
        return {"train.retention": True}

    def remove_interventions(self, names: Sequence[str]) -> Fix:
        entries = [entry for entry in as_list(self._train.get("interventions")) if entry.lstrip("+-") not in names]
        removals = [] if self._interventions.replaces_defaults else [f"-{name}" for name in names]
        return {"train.interventions": [*entries, *removals]}

    def speed_up(self) -> Fix:
        """Return the automatic learning rate, or else loosen the limit that holds the run back."""
        if not self.has_automatic_rate:
            return {"optim.learning_rate": "auto"}
        if not self._budget:
            return self.scale_learning_rate(4)
        if self._is_budget_binding:
            return {"optim.kl_budget": round_value(4 * self._budget)}

        # The rate is capped, so only more steps go further. A preference loss also stops at margins of about 1 / beta.
        beta = self.section.get("beta") if self.name in ("dpo", "kto", "bco") else None
        return {"train.steps": 2 * self._steps} | (self.set(beta=round_value(beta / 3)) if beta else {})

    @property
    def _is_budget_binding(self) -> bool:
        return self.kl is None or self.kl >= BINDING_SHARE * (self._budget or 0.0)

    def describe_limit(self, caller: Caller) -> str | None:
        """Name the limit that decided how far a steered run moved."""
        if not self._budget or self.kl is None or self.kl > self._budget / BINDING_SHARE:  # A verifier lifts it.
            return None
        moved = f"On its starting responses, the model moved by {self.kl:.1f} nats of optim.kl_budget={self._budget:g}"
        if not self._is_budget_binding:
            moved += ", so its loss and its number of steps held it back, and not the budget"
        return f"{moved}. To move it further, set {caller.format_change(self.speed_up())}."

    def explain_truncation(self, finished_share: float) -> tuple[str, Fix] | None:
        """Return a sentence and a fix if most responses were cut off, which can hide their answers from the reward."""
        limit = self.section.get("max_new_tokens")
        if finished_share >= MIN_FINISHED_SHARE or not isinstance(limit, int):
            return None
        sentence = (
            f"{1 - finished_share:.0%} of the responses were cut off at {self.name}.max_new_tokens={limit}, possibly "
            "before their answer"
        )
        length = as_mapping(self.recipe.get("data")).get("max_length")
        if not isinstance(length, int):
            return sentence, self.set(max_new_tokens=4 * limit)

        added_tokens = min(3 * limit, (self._context_length or math.inf) - length)
        if added_tokens <= 0:  # The context is full, so the responses can only get a part of the prompts' room.
            return sentence, self.set(max_new_tokens=(limit + length) // 2)
        return sentence, self.set(max_new_tokens=limit + added_tokens) | {"data.max_length": length + added_tokens}

    def reject(self, responses: Sequence[Response], discard: Any, penalty: Mapping[str, Any]) -> Fix:
        """Return a fix that adds a ``discard`` rule, or for algorithms without that setting a ``penalty`` reward."""
        if "discard" in self.section and discard not in self.section["discard"]:
            return self.set(discard=[*self.section["discard"], discard])
        return self.penalize(responses, penalty)

    def penalize(self, responses: Sequence[Response], penalty: Mapping[str, Any]) -> Fix:
        """Return a fix that adds a reward, whose weight is multiplied by the range of the scores of ``responses``."""
        if not self.rewards:
            return self.slow_down()
        weight = round_value(penalty["weight"] * measure_score_range(responses))
        return self.set(reward=[*map(_drop_defaults, self.rewards), {**penalty, "weight": weight}])


def measure_score_range(responses: Sequence[Response]) -> float:
    """Return the difference between the highest and the lowest score, or 1 if there is none."""
    scores = [response.score for response in responses if response.score is not None]
    return max(scores, default=0.0) - min(scores, default=0.0) or 1.0


def round_value(value: float) -> float:
    return float(f"{value:.2g}")


def suggest_retry(run: Run, changes: Fix) -> str:
    """Return how to train again from the user's model with some changes, under a name that is still free."""
    caller = Caller.of(run)
    if caller.is_trl_script:
        return f"run the script again with {caller.format_change(changes)}"

    command = caller.repeat(changes)
    command = replace(command, changes={**command.find_free_location(), **command.changes})
    if needs_python(run.manifest, command):
        function = "run_pipeline" if command.verb == "pipeline" else command.verb
        return f"repeat the call of fairlead.{function}, and add {command.changes} to its settings"
    # A verdict is printed and shared, so it must not repeat a key or a password.
    if find_credentials(command.kept):
        return f"repeat your command, and add {format_settings(command.changes)}"
    return system.join_command(["fairlead", *command.list_arguments()])


def needs_python(manifest: Mapping[str, Any], command: Command) -> bool:
    """Return whether a run has inputs that a command cannot load: objects, or the functions of a script or notebook."""
    inputs = as_mapping(manifest.get("inputs")).values()
    has_objects = any(as_mapping(entry).get("path") == IN_MEMORY for entry in inputs)
    return has_objects or any("__main__:" in setting for setting in format_fix(command.kept))


def _drop_defaults(source: Any) -> Any:
    if not isinstance(source, Mapping):
        return source
    items = cast(Mapping[str, Any], source).items()
    return {key: value for key, value in items if value not in (None, {}) and (key, value) != ("weight", 1.0)}
