"""Asks several models alike, so that a comparison measures their weights and not their instructions."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Any

from fairlead.data.rendering.chat_template import SYSTEM_IN_USER
from fairlead.data.rendering.jinja import find_template_arguments
from fairlead.evaluation.opening import get_starting_model, supports_template
from fairlead.evaluation.prompting import MAX_NEW_TOKENS, Prompting
from fairlead.evaluation.responses import EvaluatedRun
from fairlead.images.processor import SIZE_KEY
from fairlead.results.diagnostics.user_metric import read_record
from fairlead.results.tracking.results import identify_model
from fairlead.run.inputs.rendering import set_system_prompt
from fairlead.run.monitoring.other_prompts import FILE_NAME as STORED_PROMPTS
from fairlead.types import Prompt


def ask_like(model: EvaluatedRun, others: Sequence[EvaluatedRun]) -> EvaluatedRun:
    """Return a model with the prompting of the first of ``others`` that started from it, as in that run's verdict.

    Any other model keeps its template, and what it was trained with. If it has no run, it gets the rest from the first.
    """
    runs = [run for run in others if run.role == "policy" and run.prompting.run]
    descendant = next((run for run in runs if get_starting_model(run) == identify_model(model.path)), None)
    if model.role != "policy" or not runs or (descendant is None and model.prompting.run):
        return model

    run = descendant or runs[0]
    template = model.template
    if descendant and supports_template(model.tokenizer, run.template):
        template = run.template
    if descendant or not model.renderer().system_prompt:
        set_system_prompt(model.tokenizer, run.renderer().system_prompt)
    if size := run.tokenizer.init_kwargs.get(SIZE_KEY):
        model.tokenizer.init_kwargs[SIZE_KEY] = size

    accepted = {"tools"}
    if template in ("chat", "auto") and model.tokenizer.chat_template:
        accepted |= find_template_arguments(model.tokenizer.get_chat_template())
        accepted |= {SYSTEM_IN_USER}
    options = {name: value for name, value in run.prompting.data.chat_template_kwargs.items() if name in accepted}
    return replace(model, template=template, template_options=options, prompting=run.prompting)


def apply_settings(model: EvaluatedRun, settings: Mapping[str, Any]) -> EvaluatedRun:
    """Apply the user's settings. Those of the prompt's form do not concern a reward model."""
    prompting = model.prompting.override(settings)
    model = replace(model, prompting=prompting)
    if model.role != "policy":
        return model

    data = prompting.data
    if "data.system_prompt" in prompting.given and data.system_prompt is not None:
        set_system_prompt(model.tokenizer, data.system_prompt)
    if "data.image_size" in prompting.given and data.image_size is not None:
        model.tokenizer.init_kwargs[SIZE_KEY] = data.image_size
    if "data.template" in prompting.given and data.template != "auto":
        model = replace(model, template=data.template)
    if "data.chat_template_kwargs" in prompting.given:
        model = replace(model, template_options={**model.template_options, **data.chat_template_kwargs})
    return model


def choose_prompting(models: Sequence[EvaluatedRun], say: Callable[[str], None]) -> Prompting:
    """Return the length limit, the episodes and the metric for all the policies, and report how their runs differ.

    The limit is the highest of theirs. Anything else comes from the first run that has it.
    """
    promptings = [model.prompting for model in models] or [Prompting()]
    playing = next((each for each in promptings if each.players or each.unavailable), promptings[0])
    tested = next((each for each in promptings if each.metric is not None), playing)
    limits = [
        model.prompting.responses.max_new_tokens or max(find_learned_limit(model), MAX_NEW_TOKENS) for model in models
    ]
    stops = [each.responses.stop for each in promptings]
    shared = {"max_new_tokens": max(limits, default=None), "stop": next(filter(None, stops), ())}

    players = [(each.players, each.unavailable) for each in promptings]
    metrics = [each.metric for each in promptings if each.metric is not None]
    differences = {
        f"all get {shared['max_new_tokens']} new tokens": limits,
        f"all stop at {list(shared['stop'])}": stops,
        f"all get the {' and '.join(playing.players or playing.unavailable)} of {playing.run}": players,
        f"the metric is that of {tested.run}": metrics,
    }
    if notes := [note for note, values in differences.items() if values and values.count(values[0]) < len(values)]:
        say(f"the models were trained with different settings: {'; '.join(notes)}")

    responses = playing.responses.model_copy(update=shared)
    return replace(tested, responses=responses, unavailable=playing.unavailable)


def describe_instructions(models: Sequence[EvaluatedRun]) -> str | None:
    """Return a notice if the models have different instructions, whose effect a comparison then includes."""
    renderers = [model.renderer() for model in models]
    if len({renderer.prompt_text("?") for renderer in renderers}) == 1:  # A GGUF file has them only in its template.
        return None

    instructions = {
        "system prompt": [renderer.system_prompt for renderer in renderers],
        "data.chat_template_kwargs": [model.prompting.data.chat_template_kwargs for model in models],
    }
    if not (names := [name for name, values in instructions.items() if values.count(values[0]) < len(values)]):
        return None
    return (
        f"each of {', '.join(model.name for model in models)} is asked with its own {' and '.join(names)}; "
        "set data.system_prompt or data.chat_template_kwargs to ask them alike"
    )


def find_learned_limit(model: EvaluatedRun) -> int:
    """Return twice the length of the run's longest held-out response, as far as its prompts leave room, or else 0."""
    directory = model.prompting.directory
    if directory is None or not (directory.path / STORED_PROMPTS).is_file():
        return 0

    rows = directory.read_json(STORED_PROMPTS)["prompts"]
    texts = [row["answer"] or "" for row in rows]
    if (measured := read_record(directory.path)) is not None:  # A model that reasons writes more than its data has.
        texts += [pair["after"] for pair in measured["pairs"]]
    longest = max(len(model.tokenizer.encode(text, verbose=False)) for text in texts)

    prompts = model.renderer().prompt_ids([Prompt(row["prompt"], tools=tuple(row["tools"])) for row in rows])
    room = model.prompting.data.max_length - max(map(len, prompts))
    return min(2 * longest, room)
