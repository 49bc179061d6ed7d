"""The arguments and helpers that TRL's training scripts use around a trainer."""

import os
import sys
from argparse import SUPPRESS, ArgumentParser
from collections import Counter
from collections.abc import Sequence
from dataclasses import InitVar, dataclass, field, fields
from pathlib import Path
from typing import Any

import torch
from transformers import BitsAndBytesConfig, HfArgumentParser

from fairlead.config.files import read_mapping
from fairlead.errors import ConfigError
from fairlead.trl.older import add_older_fields
from fairlead.utils import messages


@dataclass
@add_older_fields
class ScriptArguments:
    dataset_name: str | None = None
    dataset_config: str | None = None
    dataset_train_split: str = "train"
    dataset_test_split: str = "test"
    dataset_streaming: bool = False
    ignore_bias_buffers: bool = False


@dataclass
class DatasetMixtureConfig:
    datasets: list[dict[str, Any]] = field(default_factory=list)
    """The arguments of `datasets.load_dataset` for each source, and optionally the `columns` to keep."""
    streaming: bool = False
    test_split_size: float | None = None


@dataclass
@add_older_fields
class ModelConfig:
    model_name_or_path: str | None = None
    model_revision: str | None = None
    dtype: str | None = "float32"
    attn_implementation: str | None = None
    use_peft: bool = False
    lora_r: int = 16
    lora_alpha: int = 32
    lora_dropout: float = 0.05
    lora_target_modules: list[str] | None = None
    lora_target_parameters: list[str] | None = None
    lora_modules_to_save: list[str] | None = None
    lora_task_type: str = "CAUSAL_LM"
    use_rslora: bool = False
    use_dora: bool = False
    load_in_8bit: bool = False
    load_in_4bit: bool = False
    bnb_4bit_quant_type: str = "nf4"
    use_bnb_nested_quant: bool = False
    bnb_4bit_quant_storage: str | None = None
    trust_remote_code: InitVar[bool] = False
    """It moved to the trainers' configurations, and `HfArgumentParser` refuses a field that two classes have."""

    def __post_init__(self, trust_remote_code: bool = False) -> None:  # noqa: RUF033  # Subclasses pass nothing.
        vars(self)["trust_remote_code"] = trust_remote_code


class TrlParser(HfArgumentParser):
    """A script may define a field that one of these classes had in another version. Both then get a given value."""

    def __init__(self, dataclass_types: Any = None, **kwargs: Any) -> None:
        super().__init__(dataclass_types, **{"conflict_handler": "resolve"} | kwargs)
        owners = Counter(each.name for owner in self.dataclass_types for each in fields(owner))
        self._shared = {name for name, count in owners.items() if count > 1}
        for action in self._actions:
            if action.dest in self._shared:
                action.default = SUPPRESS  # Each class keeps its own default.

    def parse_args_into_dataclasses(self, args: Any = None, *others: Any, **kwargs: Any) -> tuple[Any, ...]:  # pyright: ignore[reportIncompatibleMethodOverride]
        parsed: Any = super().parse_args_into_dataclasses(args, *others, **kwargs)
        given = vars(self.parse_known_args(args)[0])
        for name in given.keys() & {*self._shared, "trust_remote_code"}:
            for config in parsed:
                if hasattr(config, name):
                    setattr(config, name, given[name])
        return parsed

    def parse_args_and_config(
        self,
        args: Sequence[str] | None = None,
        return_remaining_strings: bool = False,
        fail_with_unknown_args: bool = True,
    ) -> tuple[Any, ...]:
        """Parse a command line. The YAML file after `--config` gives defaults, and its `env` sets variables."""
        finder = ArgumentParser(add_help=False, allow_abbrev=False)
        finder.add_argument("--config", type=Path)
        found, others = finder.parse_known_args(sys.argv[1:] if args is None else args)
        values = read_mapping(found.config)[0] if found.config else {}
        os.environ.update({name: str(value) for name, value in values.pop("env", {}).items()})
        for action in self._actions:
            if action.dest in values:
                action.default = values.pop(action.dest)
                action.required = False
        *parsed, unknown = self.parse_args_into_dataclasses(others, return_remaining_strings=True)
        unknown += [part for name, value in values.items() for part in (f"--{name}", str(value))]
        if return_remaining_strings:
            return (*parsed, unknown)
        if len(unknown) > (0 if fail_with_unknown_args else 2 * len(values)):
            raise ConfigError(f"unknown arguments: {' '.join(unknown)}", hint="--help lists the supported ones")
        if unknown:
            messages.warn(f"warning: these entries of {found.config} have no effect: {', '.join(values)}")
        return tuple(parsed)


def get_dataset(mixture: DatasetMixtureConfig) -> Any:
    """Load and concatenate the sources of a mixture, and return its splits."""
    import datasets

    parts: list[Any] = []
    for source in mixture.datasets:
        options: dict[str, Any] = {"split": "train", **source}
        columns = options.pop("columns", None)
        part: Any = datasets.load_dataset(**options, streaming=mixture.streaming)
        parts.append(part.select_columns(columns) if columns else part)
    rows = datasets.concatenate_datasets(parts)
    if mixture.test_split_size is None:
        return datasets.DatasetDict({"train": rows})
    return rows.train_test_split(test_size=mixture.test_split_size, seed=0)  # A resumed run needs the same split.


def get_peft_config(config: ModelConfig) -> Any:
    """Return the `peft.LoraConfig` that the arguments describe, or None."""
    from peft import LoraConfig

    if not config.use_peft:
        return None
    return LoraConfig(
        r=config.lora_r,
        lora_alpha=config.lora_alpha,
        lora_dropout=config.lora_dropout,
        use_rslora=config.use_rslora,
        use_dora=config.use_dora,
        target_modules="all-linear" if config.lora_target_modules == ["all-linear"] else config.lora_target_modules,
        target_parameters=config.lora_target_parameters,
        modules_to_save=config.lora_modules_to_save,
        task_type=config.lora_task_type,
    )


def get_quantization_config(config: ModelConfig) -> BitsAndBytesConfig | None:
    if not (config.load_in_4bit or config.load_in_8bit):
        return None
    return BitsAndBytesConfig(
        load_in_8bit=config.load_in_8bit,
        load_in_4bit=config.load_in_4bit,
        bnb_4bit_quant_type=config.bnb_4bit_quant_type,
        bnb_4bit_use_double_quant=config.use_bnb_nested_quant,
        bnb_4bit_quant_storage=config.bnb_4bit_quant_storage,
        bnb_4bit_compute_dtype=None if config.dtype == "auto" else config.dtype,
    )


def get_kbit_device_map() -> dict[str, int] | None:
    """Return the `device_map` that puts a quantised model on this process's GPU."""
    return {"": int(os.environ.get("LOCAL_RANK", "0"))} if torch.cuda.is_available() else None
