"""`fairlead.align`. A pipeline refers to its inputs by name, so objects are saved next to its folder first."""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

from fairlead.api import LoadedModel, load, write_rows
from fairlead.apps.align.run import plan_alignment, run_plan
from fairlead.apps.align.show import cost_plan, format_plan
from fairlead.errors import ConfigError
from fairlead.results.report.ending import format_brief_summary
from fairlead.run.arguments import KEYS, AgentFunction, Location, convert_paths, is_path_list, read_settings
from fairlead.run.ending.result import JudgedResult
from fairlead.run.inputs.tokenizer import load_saved_tokenizer
from fairlead.run.preview.gpus import read_planned_hardware
from fairlead.utils import messages
from fairlead.utils.files import move, tree_sha256

if TYPE_CHECKING:
    from transformers import PreTrainedModel, PreTrainedTokenizerBase


@dataclass(frozen=True, repr=False)
class AlignResult(JudgedResult):
    """The result of `align`. It prints as its verdict, and can be passed wherever the path of a run can."""

    path: Path
    """The run directory."""
    plan: dict[str, Any]
    """The pipeline, which `run_pipeline` accepts."""
    summary: dict[str, Any]
    """The content of summary.json, with the verdict. It is empty after a dry run."""

    @cached_property
    def _loaded(self) -> LoadedModel:
        return load(self.path)

    @property
    def model(self) -> Any:
        """The aligned model. It is loaded when you first use it."""
        return self._loaded.model

    @property
    def tokenizer(self) -> PreTrainedTokenizerBase:
        return self._loaded.tokenizer


def align(
    settings: Mapping[str, Any] | Sequence[str] = (),
    *,
    model: Location | PreTrainedModel | None = None,
    tokenizer: Location | PreTrainedTokenizerBase | None = None,
    data: Location | Iterable[Any] | None = None,
    eval_data: Location | Iterable[Any] | None = None,
    reward: Any = None,
    agent: AgentFunction | None = None,
    method: str | None = None,
    dry_run: bool = False,
    gpu: str | None = None,
    ranks: int = 1,
) -> AlignResult:
    """Choose the stages of RLHF from the data, run them, and judge the result. The same call resumes it.

        result = fairlead.align(model="HuggingFaceTB/SmolLM2-135M-Instruct", data="pairs.jsonl")
        print(result.verdict["result"])

    Args:
        settings: those of `fairlead align`, such as `{"ppo.train.steps": 100}`.
        model: a folder, a Hub ID, an earlier run, or a loaded model. A loaded model is saved and is not changed, so
            move it to the CPU if the GPU has no room for a second copy.
        tokenizer: a folder, a Hub ID or a loaded tokenizer. The default is the one saved with the model.
        data: a file, a Hub ID, a `datasets.Dataset`, a `pandas.DataFrame` or a list of rows.
        eval_data: held-out data, in the same forms as `data`.
        reward: a reward run, `rule:NAME`, a function at the top level of a module or notebook, or a list of these.
        agent: a function `(row, base_url, api_key)` at the top level of a module or notebook, which plays each row.
        method: the algorithm that trains the model, such as `"dpo"`. By default, the data decide.
        dry_run: print the plan and return it, without training.
        gpu: the card that a dry run plans for, such as `"H100"`. The default is this machine.
        ranks: the number of GPUs that train each stage together.

    Raises:
        FairleadError: for any problem that the user can fix. The message says how.
    """
    hardware = read_planned_hardware(gpu, ranks, is_dry_run=dry_run)
    values = read_settings(settings)
    values |= {} if method is None else {"method": method}
    values |= {} if reward is None else {"reward": _name_functions(convert_paths(reward), ranks, "reward")}
    values |= {} if agent is None else {"agent": _name_functions(agent, ranks, "agent")}
    store = Path(values.get("run.directory", "runs"), f"{values.get('run.name', 'align')}-inputs")
    inputs = {"model": model, "tokenizer": tokenizer, "data": data, "eval_data": eval_data}
    for name, value in inputs.items():
        if value is not None:
            values[KEYS[name]] = _locate_input(name, convert_paths(value), tokenizer, store)

    splits = {} if dry_run else None
    plan = plan_alignment(values, splits)
    folder = Path(plan["directory"], plan["name"])
    messages.log(format_plan(plan, with_commands=dry_run))
    if dry_run:
        messages.log(cost_plan(plan, hardware, splits)[1])
        return AlignResult(folder, plan, summary={})

    summary = run_plan(plan, ranks=ranks)
    messages.log(format_brief_summary(folder))
    return AlignResult(folder, plan, summary)


def _locate_input(name: str, value: Any, tokenizer: Any, store: Path) -> Any:
    if isinstance(value, str) or (name == "data" and is_path_list(value)):
        return value
    if name in ("data", "eval_data"):
        return str(_save(store, name, lambda folder: write_rows(value, name, folder)) / f"{name}.jsonl")
    if not hasattr(value, "save_pretrained"):
        raise ConfigError(f"{name} cannot be of type {type(value).__name__}", hint="pass a path or a Hub ID")

    parts = [value]
    if name == "model":
        is_loaded = hasattr(tokenizer, "save_pretrained")
        parts.append(tokenizer if is_loaded else load_saved_tokenizer(tokenizer and os.fspath(tokenizer), value))
    return str(_save(store, name, lambda folder: [part.save_pretrained(folder) for part in parts]))


def _save(store: Path, name: str, write: Callable[[str], object]) -> Path:
    """Return a folder that is named after what ``write`` puts into it, so other content never replaces it."""
    store.mkdir(parents=True, exist_ok=True)
    with TemporaryDirectory(dir=store) as temporary:
        written = Path(temporary, name)
        written.mkdir()
        write(str(written))
        folder = store / f"{name}-{tree_sha256(written)[:12]}"
        if not folder.exists():
            move(written, folder)
    return folder


def _name_functions(value: Any, ranks: int, kind: str) -> Any:
    if isinstance(value, list | tuple):
        return [_name_functions(each, ranks, kind) for each in value]
    if isinstance(value, Mapping):
        return {key: _name_functions(each, ranks, kind) for key, each in value.items()}
    if not callable(value):
        return value

    module = value.__module__
    name = getattr(value, "__name__", type(value).__name__)
    if getattr(sys.modules.get(module), name, None) is not value or (module == "__main__" and ranks > 1):
        raise ConfigError(
            f"the {kind} {name} has no name under which the stages can import it",
            hint='define it with `def` at the top level of a module, or pass it to fairlead.train("grpo", ...)',
        )
    return f"{module}:{name}"
