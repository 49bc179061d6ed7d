"""The functions of the Python API that take and return objects where the commands use files."""

from __future__ import annotations

import json
import os
from collections.abc import Iterable, Mapping, Sequence
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any, NamedTuple

from fairlead.data.sources import write_jsonl
from fairlead.errors import ConfigError, DataError
from fairlead.images.rows import leave_undecoded, make_portable
from fairlead.inference.samples.generate import generate as generate_file
from fairlead.inference.samples.score import score_file
from fairlead.inference.samples.score_samples import are_samples
from fairlead.rollout.policy import load_policy
from fairlead.rollout.rewards.settings import RewardLike
from fairlead.run.arguments import Location, as_rows, convert_paths, read_settings
from fairlead.utils.devices import pick_device

if TYPE_CHECKING:
    from transformers import PreTrainedTokenizerBase

Rows = list[dict[str, Any]]


class LoadedModel(NamedTuple):
    """A model and its tokenizer, which can be unpacked like a tuple."""

    model: Any
    """A transformers model, or a peft model if the adapter cannot be merged exactly."""
    tokenizer: PreTrainedTokenizerBase


def load(model: Location, *, device: str = "auto") -> LoadedModel:
    """Load a policy for inference, with the dtype and quantisation of its run, and return it with its tokenizer.

        model, tokenizer = fairlead.load("runs/dpo")

    Args:
        model: a run, a model or adapter folder, a GGUF file or a Hub ID.
        device: where the models run, such as "cpu" or "cuda". "auto" uses a GPU if there is one.
    """
    policy = load_policy(os.fspath(model), device=pick_device(device), shares_weights=False)
    models = policy.models
    models.causal.generation_config.eos_token_id = policy.saved.complete_generation_config().get("eos_token_id")
    models.restore_attention()
    models.causal.config.use_cache = True
    return LoadedModel(models.network.eval(), models.tokenizer)


def generate(
    run: Location,
    prompts: Location | Iterable[Any],
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    out: Location | None = None,
    num_samples: int | None = None,
    best_of: int | None = None,
    reward: Location | Mapping[str, Any] | None = None,
    **sampling: Any,
) -> Rows:
    """Sample responses to prompts, and return one row per response.

        rows = fairlead.generate("runs/dpo", ["Why is the sea salty?"], num_samples=2, max_new_tokens=100)
        print(rows[0]["response"])

    Rows are read and the model is asked as in its run: with its columns, system prompt, tools and length limit.

    Args:
        run: a run, a model folder or a Hub ID.
        prompts: a file, or a list of texts, conversations or rows.
        settings: the settings of `fairlead generate` that have a dot in their name, such as `model.device`.
        out: a JSONL file to write the rows to. An interrupted call with the same `out` resumes.
        num_samples: the number of responses per prompt.
        best_of: sample this many responses per prompt, and keep the one that `reward` scores highest.
        reward: a reward run, `rule:NAME`, `module:function`, or a mapping as in a recipe.
        **sampling: settings such as `temperature`, `top_p`, `top_k`, `max_new_tokens` and `seed`, and the `tools`,
            `environment_factory` and `agent` of `fairlead.train`.
    """
    if callable(reward):
        raise ConfigError(
            "generate cannot use a function or a loaded model as its reward",
            hint="pass the rows to fairlead.score, or name the function as module:function",
        )
    options = {"num_samples": num_samples, "best_of": best_of, "reward": reward}
    options = {name: value for name, value in options.items() if value is not None}
    objects = {name: sampling.pop(name) for name in ("tools", "environment_factory", "agent") if name in sampling}
    overrides = read_settings(settings) | read_settings(sampling | options)
    with TemporaryDirectory() as folder:
        out = Path(out or Path(folder) / "samples.jsonl")
        generate_file(os.fspath(run), write_rows(prompts, "prompts", folder), overrides, out=out, objects=objects)
        return _read_rows(out)


def score(
    run: Location | RewardLike,
    file: Location | Iterable[Mapping[str, Any]],
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    out: Location | None = None,
    min_score: float | None = None,
    top_share: float | None = None,
) -> Rows:
    """Score responses, and return their rows with a `score`. Pairs get `chosen_score` and `rejected_score`.

        best = max(fairlead.score("runs/reward", rows), key=lambda row: row["score"])

    Args:
        run: a reward run. The rows of `generate` can be scored by any reward, including a function.
        file: a file or a list of rows: samples, demonstrations, pairs, labelled responses or rankings.
        settings: the settings of `fairlead score`, such as `data.columns` and `model.device`.
        out: a JSONL file to write the rows to.
        min_score: keep only the rows with at least this score.
        top_share: keep only this fraction of the rows, those with the highest scores.
    """
    overrides = [f"{key}={json.dumps(value)}" for key, value in read_settings(settings).items()]
    with TemporaryDirectory() as folder:
        out = Path(out or Path(folder) / "scored.jsonl")
        reward = convert_paths(run)
        data = write_rows(file, "file", folder)
        if not isinstance(reward, str) and not are_samples(data):
            raise ConfigError(
                "this kind of reward can only score the rows that fairlead.generate returns",
                hint="pass the path of a reward run to score other rows",
            )
        score_file(reward, data, overrides, out=out, min_score=min_score, top_share=top_share)
        return _read_rows(out)


def write_rows(source: Location | Iterable[Any], name: str, folder: str) -> str:
    """Return the path of ``source``. Rows in memory are first written to a file in ``folder``."""
    if isinstance(source, str | os.PathLike):
        path = os.fspath(source)
        if isinstance(source, str) and " " in path and not os.path.exists(path):
            raise DataError(f"{name}={path[:80]!r} is not a file", hint="pass texts in a list, even a single one")
        return path
    rows = [dict(row) if isinstance(row, Mapping) else {"prompt": row} for row in as_rows(source, name)]
    if rows and all("role" in row and "content" in row for row in rows):
        raise DataError(f"{name} is a single conversation", hint=f"pass it in a list: {name}=[messages]")
    path = Path(folder) / f"{name}.jsonl"
    write_jsonl(path, (make_portable(row, f"row {index}") for index, row in enumerate(leave_undecoded(rows))))
    return str(path)


def _read_rows(path: Path) -> Rows:
    return [json.loads(line) for line in path.read_bytes().splitlines()]
