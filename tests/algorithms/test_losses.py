"""Tests of the table of DPO losses and of the settings that they use."""

from __future__ import annotations

import importlib.util
from pathlib import Path
from typing import Any

import pytest
from pydantic import ValidationError

from fairlead.algorithms import REGISTRY, find
from fairlead.algorithms.dpo import Settings
from fairlead.algorithms.settings.dpo import LOSSES_WITHOUT_REQUIREMENTS
from fairlead.algorithms.shared.offline.dpo_losses import AUXILIARY_LOSSES, LOSSES, get_loss_settings

ROOT = Path(__file__).parents[2]


def test_the_generated_reference_pages_are_up_to_date() -> None:
    spec = importlib.util.spec_from_file_location("reference", ROOT / "scripts" / "reference.py")
    assert spec is not None and spec.loader is not None
    script = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(script)
    pages = script.pages()
    stale = [page.name for page, text in pages.items() if page.read_text("utf-8") != text]
    assert stale == [], "run: python scripts/reference.py"
    assert all(f"| `{name}` |" in pages[script.FOLDER / "preference-losses.md"] for name in LOSSES)


def test_every_setting_that_a_loss_reads_exists() -> None:
    for loss in LOSSES.values():
        assert set(get_loss_settings(loss)) <= Settings.model_fields.keys()


def test_exo_is_the_only_loss_with_requirements() -> None:
    assert {*LOSSES, *AUXILIARY_LOSSES} - LOSSES_WITHOUT_REQUIREMENTS == {"exo"} and {
        *LOSSES,
        *AUXILIARY_LOSSES,
    } > LOSSES_WITHOUT_REQUIREMENTS


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"loss": "sigmiod"}, "unknown loss 'sigmiod'.*sigmoid"),
        ({"loss": {}}, "loss is empty"),
        ({"loss": "hinge", "label_smoothing": 0.1}, "label_smoothing has no effect on hinge"),
        ({"loss": "exo"}, "exo needs label_smoothing > 0"),
        ({"loss": {"sigmoid": 1, "nca": 1}, "divergence": "js"}, "divergence cannot be used with nca: "),
        (
            {"loss": "apo_zero", "length_penalty": 0.1, "margin_coef": 1},
            "margin_coef, length_penalty cannot be used with apo_zero: ",
        ),
    ],
)
def test_incompatible_settings_are_rejected(kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValidationError, match=message):
        Settings(**kwargs)


@pytest.mark.parametrize("name", REGISTRY)
def test_no_validator_hides_an_inherited_one(name: str) -> None:
    """pydantic silently drops a validator if a subclass or a sibling base defines one with the same name."""
    settings = find(name).settings
    for validator in settings.__pydantic_decorators__.model_validators:
        assert [base for base in settings.__mro__ if validator in vars(base)][1:] == [], validator
