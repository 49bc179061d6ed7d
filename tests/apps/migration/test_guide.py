"""Tests that the settings in docs/reference/other-toolkits.md exist and agree with `fairlead import`."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

import pytest
from pydantic import BaseModel

from fairlead.algorithms import REGISTRY, find
from fairlead.apps.migration import adapters, arguments_keys, axolotl_keys, llama_factory_keys, trl_keys, trlx_keys
from fairlead.apps.migration.draft import Conversion
from fairlead.apps.migration.trlx_keys import COMMON, PEFT, PPO, RFT, SAMPLING
from fairlead.config import Recipe
from fairlead.run.settings.resolve import resolve

GUIDE = Path(__file__).parents[3] / "docs" / "reference" / "other-toolkits.md"
SECTIONS = re.split(r"^## ", GUIDE.read_text("utf-8"), flags=re.MULTILINE)[1:]
ROWS = [
    (section.splitlines()[0], *(cell.strip() for cell in line.strip("|").split("|")))
    for section in SECTIONS
    for line in section.splitlines()
    if line.startswith("| ") and line.split(" | ")[1:2] != ["Fairlead"]
]
"""Each row contains the section heading, the other toolkit's setting, Fairlead's setting and a remark."""
SETTING = re.compile(r"((?:[a-z_]+\.)+[a-z_0-9]+|seed|algorithm)(?:=(\S+))?")


def find_settings(cell: str) -> Iterator[tuple[str, str | None]]:
    """Yield each setting in backquotes together with its value, or with None if it has no value."""
    for code in re.findall(r"`([^`]+)`", cell):
        for word in code.split():
            match = SETTING.fullmatch(word)
            if match and (match[1].split(".")[0] in {*REGISTRY, *Recipe.model_fields}):
                yield match[1], match[2]


def find_models(annotation: Any) -> Iterator[type[BaseModel]]:
    if isinstance(annotation, type) and issubclass(annotation, BaseModel):
        yield annotation
    for part in get_args(annotation):
        yield from find_models(part)


def setting_exists(setting: str) -> bool:
    first, *rest = setting.split(".")
    models: list[type[BaseModel]] = [find(first).settings] if first in REGISTRY else [Recipe]
    for name in rest if first in REGISTRY else [first, *rest]:
        fields = [model.model_fields[name] for model in models if name in model.model_fields]
        if not fields:
            return False
        models = [inner for field in fields for inner in find_models(field.annotation)]
    return True


def test_the_schema_lookup_finds_only_existing_settings() -> None:
    assert setting_exists("ppo.adaptive_kl.target") and setting_exists("model.adapter.rank") and setting_exists("seed")
    assert (
        not setting_exists("ppo.adaptive_kl.goal")
        and not setting_exists("ppo.target")
        and not setting_exists("model.rank")
    )


def test_all_tables_were_read() -> None:
    counts = [sum(row[0] == section.splitlines()[0] for row in ROWS) for section in SECTIONS]
    assert counts == [56, 9, 8, 21]
    assert {len(row) for row in ROWS} == {4}


@pytest.mark.parametrize("row", ROWS, ids=[f"{row[0][:12]}: {row[1][:40]}" for row in ROWS])
def test_the_fairlead_settings_in_each_row_exist(row: tuple[str, str, str, str]) -> None:
    _, _, fairlead_cell, remark = row
    named = list(find_settings(fairlead_cell))
    assert len(named) == len(re.findall(r"`[^`]+`", fairlead_cell)), "the middle column holds settings alone"
    assert [setting for setting, _ in [*named, *find_settings(remark)] if not setting_exists(setting)] == []
    for code in re.findall(r"`([^`]+)`", remark):
        overrides = {setting: value for setting, value in find_settings(f"`{code}`") if value is not None}
        if overrides:
            algorithm = next((name for name in ("dpo", "rloo", "grpo") if f"{name}." in code), "ppo")
            resolve(algorithm, [f"{key}={value}" for key, value in overrides.items()])


TABLES: dict[str, dict[str, Conversion]] = {
    "transformers": arguments_keys.ARGUMENTS,
    "adapters": adapters.VARIANT_RULES,
    "trl": trl_keys.COMMON,
    **trl_keys.TRAINERS,
    "axolotl": axolotl_keys.RULES,
    "llama-factory": {**llama_factory_keys.RULES, **llama_factory_keys.PPO, **llama_factory_keys.SFT},
    "trlx": {**COMMON, **PPO, **RFT, **SAMPLING, **PEFT, **trlx_keys.RFT_SAMPLING, **trlx_keys.SFT},
}


@pytest.mark.parametrize("name", TABLES)
def test_every_setting_that_an_import_writes_exists(name: str) -> None:
    written = {rule.key.replace("*", name) for rule in TABLES[name].values() if rule.key}
    assert [setting for setting in written if not setting_exists(setting)] == []


def test_the_trl_table_matches_the_importer() -> None:
    tables = {**arguments_keys.ARGUMENTS, **trl_keys.COMMON, **trl_keys.SFT, **trl_keys.DPO, **trl_keys.KTO}
    rules = {**tables, **trl_keys.REWARD, **trl_keys.ONLINE, **trl_keys.GRPO, **trl_keys.RLOO}
    missing = [
        (source_key, rule.key)
        for source_key, rule in rules.items()
        if rule.key and source_key != "vllm_importance_sampling_cap"
        if not any(
            row[0] == "TRL" and f"`{source_key}`" in row[1] and f"`{rule.key.replace('*', 'grpo')}`" in row[2]
            for row in ROWS
        )
    ]
    assert missing == []


def test_the_trlx_table_matches_the_importer() -> None:
    rules = {key.rpartition(".")[2]: rule.key for key, rule in {**COMMON, **PPO, **RFT, **SAMPLING, **PEFT}.items()}
    missing = [
        (source_key, fairlead_key)
        for source_key, fairlead_key in rules.items()
        if fairlead_key
        and fairlead_key != "model.adapter.method"
        and not source_key.startswith(("lr", "betas", "eps", "weight_decay"))
        if not any(
            row[0] == "trlX" and re.search(rf"\b{source_key}\b", row[1]) and f"`{fairlead_key}`" in row[2]
            for row in ROWS
        )
    ]
    assert missing == []
