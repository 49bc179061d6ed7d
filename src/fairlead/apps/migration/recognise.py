"""Identify the toolkit that a configuration belongs to, using settings that are specific to each toolkit."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.migration.draft import Imported
from fairlead.errors import ConfigError

TITLES = {"trl": "TRL", "trlx": "trlX", "axolotl": "Axolotl", "llama-factory": "LLaMA-Factory"}
WRONG_FILE_HINT = "give the configuration file that you use to start training"
TYPICAL_SETTINGS = {
    "trl": """dataset_name dataset_train_split dataset_test_split use_peft max_completion_length num_generations
        loss_type reward_funcs packing_strategy assistant_only_loss completion_only_loss dataset_text_field""",
    "trlx": "train method",
    "axolotl": """base_model datasets micro_batch_size sequence_len sample_packing num_epochs lora_target_linear
        val_set_size train_on_inputs rl special_tokens pad_to_sequence_len flash_attention""",
    "llama-factory": """stage finetuning_type cutoff_len template dataset dataset_dir lora_rank lora_target pref_beta
        pref_loss val_size max_samples preprocessing_num_workers""",
}


def check_toolkit(toolkit: str, settings: Mapping[str, Any], path: Path) -> None:
    """Raise ConfigError if the file looks like another toolkit's configuration or is already a recipe."""
    keys = {key.partition(".")[0] for key in settings}
    if isinstance(settings.get("algorithm"), str):
        raise ConfigError(f"{path} is already a Fairlead recipe", f"run `fairlead train {path}`")

    counts = {name: len(keys.intersection(typical.split())) for name, typical in TYPICAL_SETTINGS.items()}
    likely = max(counts, key=lambda name: counts[name])
    if counts[likely] > counts[toolkit]:
        raise ConfigError(
            f"{path} looks like a configuration for {TITLES[likely]}, not for {TITLES[toolkit]}",
            f"run `fairlead import {likely} {path}`",
        )

    if toolkit in ("axolotl", "llama-factory") and not counts[toolkit]:
        examples = ", ".join(TYPICAL_SETTINGS[toolkit].split()[:3])
        raise ConfigError(
            f"{path} is not a configuration for {TITLES[toolkit]}: it has no typical setting such as {examples}",
            WRONG_FILE_HINT,
        )


def check_known(toolkit: str, settings: Mapping[str, Any], imported: Imported, path: Path) -> None:
    """Raise ConfigError if more than half of the file's settings are unknown to the toolkit."""
    unknown_keys = [note.what.partition("=")[0] for note in imported.notes if note.kind == "not known"]
    unknown = {key.partition(".")[0] for key in unknown_keys}  # A whole section counts as one setting.
    if 2 * len(unknown) > len(settings):
        raise ConfigError(
            f"{path} is not a configuration for {TITLES[toolkit]}: unknown settings {', '.join(sorted(unknown)[:5])}",
            WRONG_FILE_HINT,
        )
