"""Every setting that a user gives is in the resolved recipe, or is refused."""

import itertools
import random
from collections.abc import Iterator, Mapping
from typing import Any

import pytest
from pydantic import BaseModel

from fairlead.algorithms import REGISTRY
from fairlead.errors import FairleadError
from fairlead.run.arguments import KEYS, read_arguments

REWARDS = ["rule:length", {"rule": "length", "weight": 0.25}, [{"judge": "http://localhost/v1", "rubric": "Kind."}]]
PLAYERS = [None, "agent", "environment_factory"]


def resolve(algorithm: str, settings: Mapping[str, Any], player: str | None = None) -> Any:
    episodes = {player: object} if player else {}
    return read_arguments(algorithm, settings, dict.fromkeys(KEYS), None, None, (), episodes)[0]


def propose_values(schema: Mapping[str, Any], definitions: Mapping[str, Any]) -> Iterator[Any]:
    """Yield values of the types in a JSON Schema. They need not be valid."""
    for option in schema.get("anyOf", ()):
        yield from propose_values(option, definitions)
    if "$ref" in schema:
        yield from propose_values(definitions[schema["$ref"].rpartition("/")[2]], definitions)
    if choices := schema.get("enum", [schema["const"]] if "const" in schema else []):
        yield from (choice for choice in choices if choice != "auto")  # That one asks for a value to be chosen.
    elif schema.get("type") == "array":
        yield from ([item] for item in propose_values(schema.get("items", {}), definitions))
    elif schema.get("type") == "object":
        items = schema.get("additionalProperties")
        items = items if isinstance(items, Mapping) and items else {"type": "string"}
        yield from ({"own": item} for item in propose_values(items, definitions) if "properties" not in schema)
    else:
        values = {"boolean": [True, False], "integer": [6], "number": [0.375], "string": ["own:name"]}
        yield from values.get(schema.get("type", ""), ())


def list_settings(name: str, section: BaseModel) -> Iterator[tuple[str, Any]]:
    schema = type(section).model_json_schema()
    for field, description in schema["properties"].items():
        key = f"{name}.{field}"
        if isinstance(value := getattr(section, field), BaseModel):
            yield from list_settings(key, value)
        elif field == "reward" and name in REGISTRY:
            yield from ((key, reward) for reward in REWARDS)
        else:
            yield from ((key, each) for each in propose_values(description, schema.get("$defs", {})))


def is_contained(given: Any, resolved: Any) -> bool:
    """The resolved form may have more, such as the defaults of a reward."""
    if isinstance(given, Mapping):
        return isinstance(resolved, Mapping) and all(is_contained(given[key], resolved.get(key)) for key in given)
    if isinstance(given, list):
        return isinstance(resolved, list) and len(given) == len(resolved) and all(map(is_contained, given, resolved))
    return given == resolved


def find_lost(algorithm: str, settings: Mapping[str, Any], player: str | None) -> list[str] | None:
    """Return the settings that the recipe lacks, or None if they are refused."""
    try:
        values = resolve(algorithm, settings, player).as_dict()
    except FairleadError:
        return None

    def look_up(key: str) -> Any:
        value = values
        for part in key.split("."):
            value = (value or {}).get(part)
        return value

    return [f"{key}={given}" for key, given in settings.items() if not is_contained(given, look_up(key))]


@pytest.mark.sample("grpo")
@pytest.mark.parametrize("algorithm", REGISTRY)
def test_a_given_setting_is_in_the_resolved_recipe_or_is_refused(algorithm):
    recipe = resolve(algorithm, {}).recipe
    own = list(list_settings(algorithm, recipe.settings))
    shared = [
        each for name in ("model", "data", "optim", "train") for each in list_settings(name, getattr(recipe, name))
    ]
    players = [player for player in PLAYERS if player is None or player in type(recipe.settings).model_fields]

    # Each of the algorithm's own settings is tried together with another one. All algorithms share the others.
    rng = random.Random(algorithm)
    trials = [(dict([each, rng.choice(shared)]), rng.choice(players)) for each in own]
    trials += [
        (dict([each]), rng.choice(players)) for each in (shared if algorithm == "grpo" else rng.sample(shared, 10))
    ]
    trials += [({f"{algorithm}.reward": reward}, player) for reward, player in itertools.product(REWARDS, players[1:])]
    results = [find_lost(algorithm, settings, player) for settings, player in trials]

    assert [key for lost in results for key in lost or ()] == []
    assert 2 * results.count(None) < len(results), "most trials must be accepted, or they would show nothing"
