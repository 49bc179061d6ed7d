"""Tests of the middleware that controls access to a model server."""

from __future__ import annotations

import json
from typing import Any

import pytest
from starlette.responses import PlainTextResponse
from starlette.testclient import TestClient

from fairlead.utils.server_guard import RULES_VARIABLE, Guard, Rules

RULES = Rules(hosts=("localhost", "127.0.0.1", "::1"), model="mine")


def make_client(rules: Rules | None = RULES) -> TestClient:
    return TestClient(Guard(PlainTextResponse("passed"), rules), base_url="http://localhost:8000")


@pytest.mark.parametrize(
    ("headers", "status"),
    [
        ({}, 200),
        ({"Host": "127.0.0.1:8000"}, 200),
        ({"Host": "[::1]:8000"}, 200),
        ({"Origin": "http://localhost:8000"}, 200),
        ({"Host": "elsewhere.example"}, 403),
        ({"Host": "elsewhere.example:8000", "Origin": "http://elsewhere.example:8000"}, 403),
        ({"Origin": "http://elsewhere.example"}, 403),
        ({"Origin": "http://localhost:3000"}, 403),
        ({"Origin": "null"}, 403),
    ],
)
def test_foreign_origins_and_host_names_are_rejected(headers: dict[str, str], status: int) -> None:
    assert make_client().post("/v1/chat/completions", headers=headers).status_code == status


def test_the_api_key_is_required_if_one_is_set() -> None:
    guarded = make_client(Rules(key="secret"))
    statuses = [
        guarded.get("/v1/completions", headers={"Authorization": authorization}).status_code
        for authorization in ("", "Bearer wrong", "Bearer secret", "secret")
    ]
    assert statuses == [401, 401, 200, 200]
    assert guarded.get("/health").status_code == 200


def test_other_endpoints_are_blocked_and_the_served_model_is_listed() -> None:
    assert make_client().post("/load_model").status_code == 404
    assert [model["id"] for model in make_client().get("/v1/models").json()["data"]] == ["mine"]
    assert make_client().get("/v1/models/mine").json()["id"] == "mine"


def test_rules_reach_another_process_through_the_environment(monkeypatch: pytest.MonkeyPatch) -> None:
    environment: Any = Rules(key="secret").as_variable()
    assert json.loads(environment[RULES_VARIABLE])["key"] == "secret"
    monkeypatch.setenv(RULES_VARIABLE, environment[RULES_VARIABLE])
    assert make_client(None).get("/v1/models").status_code == 401
