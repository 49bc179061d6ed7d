"""The reward settings of a recipe: each reward's source, options and weight. This module does not import torch."""

from __future__ import annotations

import functools
import os
from abc import abstractmethod
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path
from typing import Annotated, Any, Literal, cast
from urllib.parse import urlsplit

from pydantic import (
    AfterValidator,
    Discriminator,
    Field,
    SerializerFunctionWrapHandler,
    Tag,
    TypeAdapter,
    ValidationError,
    model_serializer,
    model_validator,
)

from fairlead.config import Recipe, Section
from fairlead.config.files import suggest
from fairlead.errors import ConfigError
from fairlead.rollout.rewards.rules import RULES, bind_rule_arguments, get_rule_columns
from fairlead.utils.imports import is_object_reference


class _Source(Section):
    weight: float = 1.0
    """Weight of this reward in the total score."""
    name: str | None = Field(default=None, min_length=1)
    """Name used in metrics and errors. By default it is derived from the source."""

    @model_validator(mode="before")
    @classmethod
    def _check_keys(cls, raw: Any) -> Any:
        """Resolve aliases, and reject a key that is unknown or belongs to a different kind of source."""
        if not isinstance(raw, Mapping):
            return raw
        values = {_ALIASES.get(key, key): value for key, value in cast(Mapping[str, Any], raw).items()}
        if len(values) < len(raw):
            raise ValueError("run is an alias of path; set only one of them")
        own_kind = next(kind for kind, source_class in _KINDS.items() if issubclass(cls, source_class))
        for key in values:
            if key in cls.model_fields:
                continue
            if key in _KINDS:
                raise ValueError(f"{own_kind} and {key} are mutually exclusive; set only one of them")
            owners = [kind for kind, source_class in _KINDS.items() if key in source_class.model_fields]
            if owners:
                raise ValueError(f"{key} is a setting of {' and '.join(owners)}, not of {own_kind}")
            raise ValueError(f"unknown key {key!r}; {suggest(key, list(cls.model_fields))}")
        return values

    @property
    @abstractmethod
    def called(self) -> str:
        """The name used in metrics and errors."""


class ModelSource(_Source):
    """A reward run or folder, a transformers sequence classifier, or an ensemble of several."""

    path: str | tuple[str, ...]
    """Run, folder or Hub ID of the reward model, or a list of them for an ensemble. `run` is an alias."""
    label: str | None = None
    """The classifier label, or the attribute of a multi-attribute reward model, to use as the score."""
    use: Literal["probability", "logit"] | None = None
    """Use a classifier's probability (softmax, or sigmoid for a one-label or multi-label model) or its logit. The
    default is the probability, or the logit if there is only one label. For a reward run, probability is the sigmoid
    of the score, which is what loss=binary trains.
    """
    inputs: Literal["text", "text_pair", "response"] | None = None
    """The classifier's input: prompt and response in the policy's template (text, the default), a text pair without
    a template, as for OpenAssistant's reward models (text_pair), or only the response.
    """
    combine: Literal["mean", "minimum", "mean-minus-disagreement"] | None = None
    """How to reduce the members of an ensemble, or the heads of a reward model, to one score. The default is the
    method saved with the model, or else the mean.
    """
    disagreement_weight: float | None = Field(default=None, ge=0)
    """Weight of the members' standard deviation, which is subtracted from their mean. The default is 1."""
    max_length: int | None = Field(default=None, ge=1)
    """Maximum input length in tokens."""
    batch_size: int | None = Field(default=None, ge=1)
    """Maximum number of texts per forward pass."""

    @model_validator(mode="after")
    def _check_options(self) -> ModelSource:
        if not isinstance(self.path, str):
            if len(self.path) < 2:
                raise ValueError(f"an ensemble needs at least two members, got {list(self.path)}")
            if any(option is not None for option in (self.label, self.use, self.inputs)):
                raise ValueError("label, use and inputs apply to a single model, but path lists several")
        if self.disagreement_weight is not None and self.combine in ("mean", "minimum"):
            raise ValueError(f"disagreement_weight has no effect with combine={self.combine}")
        return self

    @property
    def paths(self) -> tuple[str, ...]:
        return (self.path,) if isinstance(self.path, str) else self.path

    @property
    def called(self) -> str:
        return self.name or ("ensemble" if not isinstance(self.path, str) else short_name(self.path))


class FunctionSource(_Source):
    """A Python function with the signature used by trlX, TRL or verl."""

    function: str = Field(pattern=r"^([A-Za-z]:[\\/])?[^:]+:[^:]+$")
    """module:function, or path/to/file.py:function. It receives the arguments that its signature names: tokenizer, and
    lists of samples, prompts, outputs, reasonings, final_answers, response_ids and the prompts' other columns."""
    arguments: dict[str, Any] = Field(default_factory=dict[str, Any])
    """Additional keyword arguments, passed unchanged to every call."""
    batch_size: int | None = Field(default=None, ge=1)
    """Samples per call. The default is the whole round, divided equally among the workers. Calls of an async
    function run concurrently.
    """
    workers: int = Field(default=0, ge=0)
    """Number of worker processes that call the function. With 0, the training process calls it."""
    columns: dict[str, str] = Field(default_factory=dict[str, str])
    """Maps a parameter of the function to the column of the prompts that contains it."""
    timeout: float | None = Field(default=None, gt=0)
    """Time limit of one call in seconds. A verl function is called once per response."""
    timeout_score: float | None = Field(default=None, allow_inf_nan=False)
    """The score of every response in a call that exceeds `timeout`. By default, such a call stops the run."""

    @model_validator(mode="after")
    def _check_timeout(self) -> FunctionSource:
        if self.timeout_score is not None and self.timeout is None:
            raise ValueError("timeout_score has no effect without timeout")
        return self

    @property
    def called(self) -> str:
        return self.name or self.function


class ObjectSource(FunctionSource):
    """A function or a loaded model that was passed from Python, with the options of `FunctionSource`."""

    function: Any  # pyright: ignore[reportGeneralTypeIssues]

    @model_validator(mode="after")
    def _check_workers(self) -> ObjectSource:
        if self.workers:
            raise ValueError("worker processes import the function, so name it as module:function")
        return self

    @property
    def called(self) -> str:
        return self.name or describe_reward(self.function)


class RuleSource(_Source):
    """A built-in rule. The rules are listed in `docs/guides/rewards.md`."""

    rule: str
    arguments: dict[str, Any] = Field(default_factory=dict[str, Any])
    """Arguments of the rule."""
    columns: dict[str, str] = Field(default_factory=dict[str, str])
    """Maps a column that the rule expects to the column of the prompts that contains it."""
    skip_unreadable: bool = False
    """Leave the responses to a row unscored if its answer is empty or ambiguous, instead of refusing the data."""
    part: Literal["answer", "reasoning", "whole"] | None = None
    """The part of a reasoning model's response that the rule reads. By default, this is the final answer. `length`,
    `repetition` and a rule whose arguments contain a reasoning tag read the whole response.
    """

    @model_serializer(mode="wrap")
    def _omit_default_part(self, serialize: SerializerFunctionWrapHandler) -> dict[str, Any]:
        """Stored pipelines and sweeps identify a reward by its serialised settings, which may predate `part`."""
        return {key: value for key, value in serialize(self).items() if (key, value) != ("part", None)}

    @model_validator(mode="after")
    def _check_rule(self) -> RuleSource:
        if self.rule not in RULES:
            raise ValueError(f"unknown rule {self.rule!r}; {suggest(self.rule, RULES)}")
        bind_rule_arguments(self.rule, self.arguments)
        for name in self.columns:
            if name not in (available := get_rule_columns(RULES[self.rule])):
                raise ValueError(
                    f"the rule {self.rule} has no column {name!r}; its columns are: {', '.join(available) or 'none'}"
                )
        return self

    @property
    def called(self) -> str:
        return self.name or self.rule


class UrlSource(_Source):
    """An HTTP scoring server.

    It receives the lists `{"samples", "prompts", "outputs"}` and the prompts' other columns as JSON, and returns
    `{"scores": [...]}`.
    """

    url: str = Field(pattern=r"^https?://")
    timeout: float = Field(default=60.0, gt=0)
    """Timeout of a request in seconds."""
    retries: int = Field(default=3, ge=0)
    """Retries after a connection error, a timeout, or the status 408, 429 or 5xx."""
    backoff: float = Field(default=1.0, ge=0)
    """Seconds before the first retry. The pause doubles with each retry."""
    batch_size: int = Field(default=64, ge=1)
    """Samples per request."""
    protocol: Literal["fairlead", "openrlhf"] = "fairlead"
    """Use openrlhf for a server written for OpenRLHF's `--remote_rm_url`, which receives `{"query", "prompts",
    "labels"}` and returns `{"rewards": [...]}`.
    """
    headers: dict[str, str] = Field(default_factory=dict[str, str])
    """HTTP headers. `$NAME` is replaced by that environment variable, so that recipes contain no secrets. Write `$$`
    for a dollar sign.
    """

    @property
    def called(self) -> str:
        return self.name or urlsplit(self.url).netloc.rpartition("@")[2]


class JudgeSource(_Source):
    """An LLM judge that scores each response against a rubric. The API key is read from FAIRLEAD_JUDGE_KEY."""

    judge: str = Field(pattern=r"^https?://")
    """An OpenAI-compatible URL, which usually ends in /v1."""
    rubric: str = Field(min_length=1)
    """A plain-text description of a good response, or the path of a text file that contains one."""
    model: str | None = None
    """The model's name at that URL. The default is the first one listed."""
    max_score: int = Field(default=10, ge=2)
    """Scores range from 1 to this number."""
    concurrency: int = Field(default=8, ge=1)
    """Maximum number of concurrent requests. Fewer are sent while the server is rate-limiting."""
    rank: bool = False
    """In training, show the judge all responses or episodes of a prompt in one request, in random order, so that it
    scores them against each other. Evaluations still score each one alone.
    """

    @property
    def called(self) -> str:
        return self.name or "judge"


Spec = ModelSource | FunctionSource | RuleSource | UrlSource | JudgeSource
"""One reward source in its full form."""
_KINDS: dict[str, type[_Source]] = {
    "path": ModelSource,
    "function": FunctionSource,
    "rule": RuleSource,
    "url": UrlSource,
    "judge": JudgeSource,
}
_ALIASES = {"run": "path"}


def parse_source(text: str) -> Spec:
    """Parse the short form of a source: `rule:length`, `http://...`, `module:function`, or a model path."""
    if text.startswith("rule:"):
        return RuleSource(rule=text.removeprefix("rule:"))
    if text.startswith(("http://", "https://")):
        return UrlSource(url=text)
    if is_object_reference(text) and not Path(text).exists():
        return FunctionSource(function=text)
    return ModelSource(path=text)


def _check_short_form(text: str) -> str:
    try:
        parse_source(text)
    except ValidationError as error:
        raise ValueError(error.errors()[0]["msg"].removeprefix("Value error, ")) from error
    return text


def _get_tag(source: Any) -> str | None:
    """Return the tag of the matching `RewardSource` variant. Tags contain a space so that they differ from keys."""
    if isinstance(source, str):
        return "a text"
    if isinstance(source, list | tuple):
        return "a list"
    if isinstance(source, Mapping):
        keys = {_ALIASES.get(key, key) for key, value in cast(Mapping[str, Any], source).items() if value is not None}
        return next((f"by {kind}" for kind in _KINDS if kind in keys), None)
    return next((f"by {kind}" for kind, source_class in _KINDS.items() if isinstance(source, source_class)), None)


_NO_SOURCE_MESSAGE = "a reward needs one of the keys path (or run), function, rule, url and judge"
_Text = Annotated[str, AfterValidator(_check_short_form), Tag("a text")]
_Model = Annotated[ModelSource, Tag("by path")]
_Function = Annotated[FunctionSource, Tag("by function")]
_Rule = Annotated[RuleSource, Tag("by rule")]
_Url = Annotated[UrlSource, Tag("by url")]
_Judge = Annotated[JudgeSource, Tag("by judge")]
_by_tag = Discriminator(_get_tag, custom_error_type="reward_source", custom_error_message=_NO_SOURCE_MESSAGE)
_One = Annotated[_Text | _Model | _Function | _Rule | _Url | _Judge, _by_tag]
_Several = Annotated[list[_One], Field(min_length=1), Tag("a list")]
RewardSource = Annotated[_Text | _Model | _Function | _Rule | _Url | _Judge | _Several, _by_tag]
"""A source in its short or full form, or a list of sources whose weighted scores are summed."""
RewardLike = str | Path | Spec | Mapping[str, Any] | Callable[..., Any] | Sequence[Any]
"""The rewards that the Python API accepts. These also include functions, loaded models, paths and mappings."""
_ADAPTER: TypeAdapter[Any] = TypeAdapter(RewardSource)


def sources(given: RewardLike | None) -> list[Spec | Callable[..., Any]]:
    """Return a flat list of sources in their full form, with callables unchanged.

    Raises ConfigError for an invalid one.
    """
    if given is None:
        return []
    if isinstance(given, list | tuple):
        return [source for entry in cast(Sequence[Any], given) for source in sources(entry)]
    if callable(given):
        return [given]
    try:
        if isinstance(given, Mapping) and callable(given.get("function")):
            return [ObjectSource.model_validate(given)]
        parsed = _ADAPTER.validate_python(os.fspath(given) if isinstance(given, os.PathLike) else given)
    except ValidationError as error:
        first = error.errors()[0]
        raise ConfigError(f"invalid reward {given!r}: {first['msg'].removeprefix('Value error, ')}") from error
    return [parse_source(parsed) if isinstance(parsed, str) else parsed]


def is_learned(source: Spec | Callable[..., Any]) -> bool:
    """Return whether a source is a model or an LLM judge, as opposed to a function, a rule or a server."""
    source = source.function if isinstance(source, ObjectSource) else source
    is_loaded_model = callable(source) and (hasattr(source, "config") or getattr(source, "is_learned", False) is True)
    return is_loaded_model or isinstance(source, ModelSource | JudgeSource)


def is_reward_model(source: Spec | Callable[..., Any]) -> bool:
    """Return whether a source is a reward model or a classifier. A judge is not, because it follows a rubric."""
    return is_learned(source) and not isinstance(source, JudgeSource)


def has_learned_reward(recipe: Recipe, objects: Mapping[str, Any]) -> bool:
    """Return whether any part of a run's reward is learned. ``objects`` were passed through the Python API."""
    return any(map(is_learned, sources(objects.get("reward", recipe.common.reward))))


def model_paths(given: RewardLike | None) -> list[str]:
    """Return the paths of all models that the sources use."""
    return [path for source in sources(given) if isinstance(source, ModelSource) for path in source.paths]


def short_name(path: str) -> str:
    """Return the name of a folder, or the run's name if the folder is a run's `model/`."""
    parts = [part for part in Path(path).parts if part not in ("model", "/", "..")]
    return parts[-1] if parts else path


def describe_reward(reward: RewardLike) -> str:
    """Return a reward as the user wrote it, with functions and loaded models reduced to their names."""
    if isinstance(reward, os.PathLike):
        return os.fspath(reward)
    if callable(reward):
        function = reward.func if isinstance(reward, functools.partial) else reward
        return getattr(function, "__name__", type(function).__name__)
    if isinstance(reward, Mapping) and callable(reward.get("function")):
        return describe_reward(reward["function"])
    if isinstance(reward, list | tuple) and any(callable(getattr(each, "function", each)) for each in sources(reward)):
        return " + ".join(map(describe_reward, reward))
    return str(reward)
