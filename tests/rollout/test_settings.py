"""Tests of the validation of sampling settings."""

from __future__ import annotations

from typing import Any

import pytest

from fairlead.rollout.settings import GenerationSettings, SelectSettings


@pytest.mark.parametrize(
    ("kwargs", "message"),
    [
        ({"max_new_tokens": 8, "min_response_limit": 9}, "min_response_limit=9 must not exceed max_new_tokens=8"),
        ({"max_new_tokens": 8, "min_new_tokens": 9}, "min_new_tokens=9 must not exceed the shortest length limit, 8"),
        (
            {"max_new_tokens": 8, "min_response_limit": 4, "min_new_tokens": 5},
            "min_new_tokens=5 must not exceed the shortest length limit, 4",
        ),
        (
            {"engine": "vllm", "top_p": 0.9},
            r"top_p=0\.9 with top_k=0: vLLM reports the candidate tokens only",
        ),
    ],
)
def test_incompatible_settings_are_rejected(kwargs: dict[str, Any], message: str) -> None:
    with pytest.raises(ValueError, match=message):
        GenerationSettings(**kwargs)


@pytest.mark.parametrize(
    "kwargs",
    [
        {"max_new_tokens": 8, "min_response_limit": 8, "min_new_tokens": 8},
        {"engine": "vllm", "top_p": 0.9, "top_k": 1000},
        {"engine": "vllm", "top_k": 1000},
        {"top_p": 0.9},
    ],
)
def test_compatible_settings_are_accepted(kwargs: dict[str, Any]) -> None:
    assert GenerationSettings(**kwargs).sampling.top_p == kwargs.get("top_p", 1.0)


def test_share_is_accepted_only_with_collect_top():
    assert SelectSettings(collect="top", share=0.5).share == 0.5
    assert SelectSettings(collect="local").share is None
    with pytest.raises(ValueError, match="share requires collect=top"):
        SelectSettings(collect="local", share=0.5)
