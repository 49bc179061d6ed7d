"""Chooses the stages for a model and its data, and writes them as an ordinary pipeline."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from fairlead.algorithms import get_settings_class
from fairlead.apps.align.answers import TEXT, AnswerColumn
from fairlead.apps.align.columns import review_columns, show_example
from fairlead.apps.align.ladder import (
    IMITATION,
    add_judge,
    allow_early_end,
    build_reward_stage,
    leave_out_disputed,
    list_ladder,
    size_ladder,
)
from fairlead.apps.align.request import ONLINE_METHODS, PAIRWISE_METHODS, UNPAIRED_METHODS, Request
from fairlead.apps.align.stage import Stage
from fairlead.apps.align.survey import Kind, Survey, read_split, survey_data
from fairlead.apps.pipeline.spec import KEEP_IF_BETTER, escape_references
from fairlead.config.resolve import load_recipe
from fairlead.data.formats import RecordType
from fairlead.data.sources import get_revision, has_revisions, pin_revision
from fairlead.errors import ConfigError, DataError
from fairlead.run.inputs.data import READ_TYPES, PythonInputs, SplitCache, load_splits
from fairlead.run.inputs.preflight import require_local_models
from fairlead.types import Demonstration, Labelled, Preference, Prompt, ShowProgress, no_progress

METHODS_BY_KIND = {
    Kind.COMPARISONS: (*PAIRWISE_METHODS, *UNPAIRED_METHODS, *ONLINE_METHODS, "sft"),
    Kind.RATINGS: (*UNPAIRED_METHODS, *ONLINE_METHODS, "sft"),
    Kind.THUMBS: (*UNPAIRED_METHODS, *ONLINE_METHODS, "sft"),
    Kind.DEMONSTRATIONS: ("sft",),
    Kind.PROMPTS: (),
    Kind.TEXT: (),
}
"""The methods that can learn from each kind of data without a reward. The first is the default."""
REWARD_METHOD = "grpo"
"""The default for prompts with a reward."""
POLICY_SETTINGS = tuple(
    f"train.{name}"
    for name in ("retention", "metric", "judge", "vllm_servers", "accept_defects", "safeguards", "interventions")
)
"""Shared settings that do not apply to a reward model."""
FILE_SETTINGS = tuple(
    f"data.{name}" for name in ("read_as", "min_score", "columns", "labels", "format", "prepare", "weights", "filter")
)
"""Shared settings that do not apply to a stage with a file of its own."""


def build_plan(
    request: Request, progress: ShowProgress = no_progress, cache: SplitCache | None = None
) -> dict[str, Any]:
    """Return the content of a pipeline file. Its section `about` explains the choices.

    Raises DataError if the data fit no plan or are too few, and ConfigError for settings that the plan cannot use.
    """
    require_local_models(request.build_recipe())
    if request.agent is not None:
        return _plan_agent(request, progress)
    survey = survey_data(request)
    method, reward, notes = _choose_method(request, survey)
    stages = _list_stages(request, survey, method, reward)

    record = _choose_record(request, survey, stages, reward)
    shared = survey.settings | request.shared | _pin_data(request)
    answers = survey.answers
    if record is Demonstration and answers and not answers.has_only_strings:  # 42 is no response by default.
        shared["data.columns"] = {"response": "answer"} | shared.get("data.columns", {})
    if read_as := next((name for name, kind in READ_TYPES.items() if kind is record), None):
        shared["data.read_as"] = read_as
    recipe = request.build_recipe(shared)
    split = read_split(recipe, record, progress, cache)
    notes += review_columns(recipe, split.columns, record, reward, answers if request.reward is None else None)

    # The model comes last, because reading its tokenizer needs the slow import of transformers.
    is_ladder = request.method is None and method != "sft" and reward is None
    first_stages, model_notes = _plan_sft(request, survey, method, record, is_ladder=is_ladder)
    model_notes += show_example(request, recipe, split.training)
    stages = first_stages + stages
    if is_ladder:
        stages = size_ladder(request, stages, split.training)
        stages = allow_early_end(request, leave_out_disputed(request, stages, record))
        stages = add_judge(request, stages, survey.kind, split.training)
    return _write_pipeline(request, stages, shared, split.description, notes + model_notes)


def _plan_agent(request: Request, progress: ShowProgress) -> dict[str, Any]:
    """An agent interprets its rows itself, so they say nothing about the method."""
    method = request.method or REWARD_METHOD
    if method not in ONLINE_METHODS or request.sft:
        choice = "sft=true" if request.sft else f"method={method}"
        raise ConfigError(f"{choice} cannot be combined with an agent", hint="remove it")

    shared = request.shared | _pin_data(request)
    inputs = PythonInputs(objects={"agent": request.agent})
    _, training, heldout, _ = load_splits(request.build_recipe(shared), Prompt, inputs, progress)
    description = f"The agent gets {len(training):,} rows to train on, and {len(heldout):,} that are held out."

    settings: dict[str, Any] = {f"{method}.agent": request.agent}
    if (reward := request.reward) is not None:
        settings[f"{method}.reward"] = [reward] if isinstance(reward, Mapping) else reward
    stage = Stage(method, f"{method.upper()} raises the score of the agent's episodes.", settings)
    return _write_pipeline(request, [stage], shared, description, [])


def _write_pipeline(
    request: Request, stages: list[Stage], shared: Mapping[str, Any], description: str, notes: list[str]
) -> dict[str, Any]:
    _refuse_unused_settings(request, stages)

    names = [stage.name for stage in stages]
    specs = {stage.name: _build_spec(request, stage, shared, names[:index]) for index, stage in enumerate(stages)}
    specs["result"] = {"result": [stage.name for stage in stages if stage.recipe != "reward"]}
    if any(KEEP_IF_BETTER in stage.conditions for stage in stages):  # A method that the user names stays as it is.
        specs["result"]["repair"] = True
    specs["report"] = {"report": names, "title": request.folder.name}
    specs = escape_references(specs, kept=names)
    about = {
        "model": request.model,
        "data": description,
        "reasons": {stage.name: stage.reason for stage in stages},
        "notes": notes,
    }
    return {"name": request.folder.name, "directory": str(request.folder.parent), "about": about, "stages": specs}


def _choose_method(request: Request, survey: Survey) -> tuple[str, Any, list[str]]:
    """Return the method, its reward if none has to be trained, and notes on what the user could choose instead."""
    method = request.method
    if request.reward is not None:
        if method not in (None, *ONLINE_METHODS):
            raise ConfigError(f"method={method} does not use a reward", hint="remove the reward, or set method=grpo")
        has_labels = survey.kind in (Kind.COMPARISONS, Kind.RATINGS, Kind.THUMBS)
        notes = [f"You gave a reward, so only the prompts of the {survey.kind} are used."] if has_labels else []
        return method or REWARD_METHOD, request.reward, notes

    if survey.answers is not None and method in (None, "sft", *ONLINE_METHODS):
        return _choose_use_of_answers(survey.answers, method, is_ground_truth="answer" not in survey.columns)

    possible = METHODS_BY_KIND[survey.kind]
    if not possible:
        alternative = "; to train on the text itself, run `fairlead train pretrain`" if survey.kind is Kind.TEXT else ""
        raise DataError(
            f"{request.shared['data.path']} has only {survey.kind}, and nothing that says which responses are good "
            f"(its columns are {', '.join(survey.columns) or 'text'})",
            hint="next to `prompt`, add the columns `chosen` and `rejected`, `response` (with a `label` or `score` if "
            f"not all are good), or `answer`; or name a reward, as in reward=module:function. "
            f"data.columns renames columns{alternative}",
        )
    if method not in (None, *possible):
        missing = "name a reward with reward=..." if method in ONLINE_METHODS else "add `chosen` and `rejected`"
        raise DataError(
            f"method={method} cannot learn from the {survey.kind} of {request.shared['data.path']}",
            hint=f"{missing}, or choose one of {', '.join(possible)}",
        )
    return method or possible[0], None, list(survey.notes)


def _choose_use_of_answers(
    answers: AnswerColumn, method: str | None, *, is_ground_truth: bool
) -> tuple[str, Any, list[str]]:
    """Text is a response to imitate, and anything else is a result to check."""
    method = method or (REWARD_METHOD if is_ground_truth or answers.content != TEXT else "sft")
    content = f"The column `answer` has {answers.content}"
    if method == "sft":
        change = "To reward responses that match it instead (GRPO), set method=grpo."
        return method, None, [f"{content}, and is read as the response to imitate. {change}"]

    unreadable = answers.find_unreadable()
    reward = {"rule": answers.rule, "skip_unreadable": True} if unreadable else f"rule:{answers.rule}"
    note = f"{content}, and is read as the result to check. To imitate it instead (SFT), set method=sft."
    return method, reward, [note, *answers.describe_odd_cells(unreadable)]


def _list_stages(request: Request, survey: Survey, method: str, reward: Any) -> list[Stage]:
    title = method.upper()
    if reward is not None:
        # In a list, a mapping replaces the recipe's own reward, instead of being merged with it.
        settings = {f"{method}.reward": [reward] if isinstance(reward, Mapping) else reward}
        return [Stage(method, f"{title} raises the reward of the model's responses to the prompts.", settings)]
    if method == "sft":
        return [Stage(method, "SFT teaches the model to write the good responses.")]
    if request.method is None:
        return list_ladder(method, survey.kind)
    if method not in ONLINE_METHODS:
        return [Stage(method, f"{title} learns directly from the {survey.kind}.")]

    reward_model = build_reward_stage(
        survey.kind, f"A reward model learns from the {survey.kind} which responses are better."
    )
    reason = f"{title} trains the model against that reward, on the file's prompts."
    return [reward_model, Stage(method, reason, {f"{method}.reward": "${reward}"})]


def _choose_record(request: Request, survey: Survey, stages: list[Stage], reward: Any) -> RecordType:
    """Return the kind of record in which all stages read and split the rows."""
    reward_model = next((stage for stage in stages if stage.name == "reward"), None)
    if reward_model is not None:  # The user may have chosen another loss, such as one on whole rankings.
        settings = reward_model.settings | request.by_stage.get("reward", {})
        return load_recipe("reward", settings, settings_of=get_settings_class).recipe.settings.record_type
    if survey.kind is Kind.COMPARISONS:
        return Prompt if reward is not None and not request.sft else Preference
    if reward is not None:
        return Prompt
    return Demonstration if stages[0].name == "sft" else Labelled


def _plan_sft(
    request: Request, survey: Survey, method: str, record: RecordType, *, is_ladder: bool
) -> tuple[list[Stage], list[str]]:
    """Return the SFT stage that precedes the method, if there is one, and notes on that choice."""
    from fairlead.apps.align.start import explain_need_for_sft

    evidence = explain_need_for_sft(request.build_recipe().model)
    if method == "sft" or request.sft is False:
        return [], []
    if request.sft:
        if record is Prompt:
            raise ConfigError(
                "sft=true needs pairs, ratings or thumbs to take the good responses from",
                hint="run `fairlead align method=sft` first, and use its result as model.path",
            )
        return [Stage("sft", "SFT first teaches the model the preferred responses, because sft=true.")], []

    if is_ladder and evidence is None:
        return [IMITATION], []

    is_automatic = is_ladder or (survey.kind in (Kind.COMPARISONS, Kind.RATINGS) and record is not Prompt)
    if evidence is None:
        return [], [
            "The model already responds to prompts, so it gets no SFT (sft=true adds it)."
        ] if is_automatic else []
    finding = f"The model seems to be a base model: {evidence}."
    if is_automatic:
        return [Stage("sft", f"{finding} SFT teaches it the preferred responses (sft=false skips this).")], []
    return [], [f"{finding} {'It may learn better after SFT.' if record is Prompt else 'To add SFT, set sft=true.'}"]


def _pin_data(request: Request) -> dict[str, Any]:
    """Hub data and the studio's labels can change between two stages, which would change the split."""
    path = request.shared["data.path"]
    revision = get_revision(path) if isinstance(path, str) and has_revisions(path) else None
    return {"data.path": pin_revision(path, revision)} if revision else {}


def _refuse_unused_settings(request: Request, stages: list[Stage]) -> None:
    names = [stage.name for stage in stages]
    for name, settings in request.by_stage.items():
        if settings and name not in names:
            choice = "sft=true" if name == "sft" else "method=..."
            raise ConfigError(
                f"{next(iter(settings))} is set for the stage {name}, but the plan has only {', '.join(names)}",
                hint=f"remove the setting, or change the plan with {choice}",
            )


def _build_spec(request: Request, stage: Stage, shared: Mapping[str, Any], earlier: list[str]) -> dict[str, Any]:
    own = request.get_own_settings(stage)
    excluded = (*(POLICY_SETTINGS if stage.recipe == "reward" else ()), *(FILE_SETTINGS if "data.path" in own else ()))
    if "model.path" in own:  # For example, an encoder as the reward model is not quantised like the policy.
        excluded += ("model.quantize", "model.tokenizer", "model.add_tokens", "model.adapter")
    settings = {key: value for key, value in shared.items() if not key.startswith(excluded)}
    if stage.start in earlier:
        settings["model.path"] = f"${{{stage.start}}}"
    return {"train": stage.recipe, **stage.defaults, **settings, **stage.settings, **own, **stage.conditions}
