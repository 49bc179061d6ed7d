"""Converts what versions up to 0.4 stored for their safeguards, steering and stopping rules.

Their checkpoints have that state in several places, and their calibration is in safeguards.json.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

CALIBRATION_FILE = "safeguards.json"


def add_intervention_state(state: dict[str, Any]) -> dict[str, Any]:
    """Return the content of a checkpoint's state.json with the part `interventions`, if it lacks that."""
    if "interventions" in state:
        return state

    converted = convert_steering(state.get("source", {}).get("steering"))
    if patience := state.get("patience"):
        converted["units"]["early_stopping"] = patience
    if retention := state.get("retention"):
        converted["units"]["retention"] = {"harm_step": retention["harm_step"]}
        harm = {"harmful_looks": retention["harmful_looks"], "lasting_harm": retention["harm"]}
        converted["units"]["stop_on_harm"] = harm | {"stop_reason": ""}
    return state | {"interventions": converted}


def convert_steering(steering: Mapping[str, Any] | None) -> dict[str, Any]:
    """Return the state of `Interventions` that corresponds to the entry `steering` of a source's state."""
    if not steering:
        return {"evidence": {"probe": None, "distinct_scores": [], "round_means": []}, "units": {}}

    evidence = {
        "probe": steering["probe"],
        "distinct_scores": steering["scores"],
        "round_means": steering.get("round_means", []),
    }
    units = {
        "kl_steering": {
            "controller": steering["controller"],
            "losses": steering["losses"],
            "is_capped": steering.get("is_capped"),
        }
    }
    if ending := steering.get("ending"):  # Every run with such an entry has this rule, whichever one ended it.
        units["stop_at_plateau"] = {"stop_reason": ending[1]}
    return {"evidence": evidence, "units": units}


def convert_calibration(stored: Mapping[str, Any]) -> dict[str, Any]:
    """Return the calibration of each intervention, given the content of safeguards.json."""
    if "start_loss" in stored:
        return {"preferred_likelihood": {"start_loss": stored["start_loss"]}}

    spread = stored["spread"]
    repetition = {"ngram_size": stored["ngram_size"], "share": stored["repetition"]}
    off_topic = {name: stored.get(name) for name in ("dependence", "stock_trigrams", "ngram_size", "copied_share")}
    skipped = {"skipped": "the run began without it"}
    return {
        "reward_bound": {"center": stored["center"], "spread": spread},
        "repetition_penalty": {"spread": spread, "allows_echoes": stored.get("allows_echoes", True), **repetition},
        "off_topic_penalty": {"spread": spread, **off_topic} if stored["dependence"] else skipped,
        "unfinished_penalty": {"spread": spread, "min_length": 0} if stored["must_finish"] else skipped,
        "length_penalty": {"spread": spread, "lengths": stored["lengths"]} if stored["lengths"] else skipped,
        "preferred_imitation": {"weight": stored["likelihood"]} if stored.get("likelihood") else skipped,
    }
