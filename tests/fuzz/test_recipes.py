"""Fuzz tests for recipes and pipelines.

Any content either resolves or raises an error with a message, and no name escapes the output directory.
"""

from __future__ import annotations

from pathlib import Path

import pytest
import yaml
from hypothesis import strategies as st

from fairlead.apps.pipeline.spec import read_pipeline, require_inputs
from fairlead.config.files import list_builtin_files, parse_override, parse_yaml
from fairlead.config.resolve import flatten
from fairlead.errors import ConfigError
from fairlead.run.settings.resolve import resolve
from tests.fuzz.hostile import (
    allow_fairlead_errors,
    check_property,
    forbid_writes_outside,
    markup,
    mutate_bytes,
    paths,
    values,
)

RECIPES = [path.read_bytes() for path in list_builtin_files().values()]
PIPELINES = [path.read_bytes() for path in list_builtin_files("pipeline").values()]
KEYS = sorted({key for text in RECIPES for key in flatten(yaml.safe_load(text))})
"""These are the keys that the built-in recipes set."""


def test_any_bytes_give_a_recipe_or_an_error_with_a_message(example_multiplier: int, tmp_path: Path) -> None:
    file = tmp_path / "recipe.yaml"

    @check_property(100 * example_multiplier, mutate_bytes(*RECIPES))
    def check(content: bytes) -> None:
        file.write_bytes(content)
        with allow_fairlead_errors():
            resolve(file)


@pytest.mark.slow
def test_any_value_of_a_known_key_is_accepted_or_rejected(example_multiplier: int) -> None:
    @check_property(
        150 * example_multiplier, st.sampled_from(sorted(list_builtin_files())), st.sampled_from(KEYS), values | paths
    )
    def check(recipe: str, key: str, value: object) -> None:
        with allow_fairlead_errors():
            resolve(recipe, {key: value})


def test_any_mapping_gives_a_recipe_or_an_error(example_multiplier: int) -> None:
    names = st.sampled_from(["algorithm", "run", "model", "data", "train", "optim", "dpo", "settings", "", "a.b"])

    @check_property(100 * example_multiplier, st.dictionaries(names | markup, values | st.just("dpo"), max_size=5))
    def check(config: dict) -> None:
        with allow_fairlead_errors():
            resolve(config)


def test_any_text_gives_an_override_or_an_error(example_multiplier: int) -> None:
    @check_property(
        150 * example_multiplier,
        st.text(max_size=30) | st.tuples(st.sampled_from(KEYS), st.text(max_size=20)).map("=".join),
    )
    def check(text: str) -> None:
        with allow_fairlead_errors():
            parse_override(text)
            resolve("dpo", [text])


@pytest.mark.slow
def test_any_bytes_give_a_pipeline_or_an_error_with_a_message(example_multiplier: int, tmp_path: Path) -> None:
    file = tmp_path / "pipeline.yaml"

    @check_property(100 * example_multiplier, mutate_bytes(*PIPELINES))
    def check(content: bytes) -> None:
        file.write_bytes(content)
        with allow_fairlead_errors():
            for stage in read_pipeline(file).stages:
                require_inputs(stage.settings, tmp_path)


def test_any_values_of_a_pipeline_are_accepted_or_rejected(example_multiplier: int) -> None:
    verbs = st.sampled_from(
        ["train", "prepare", "evaluate", "report", "merge", "generate", "repeat", "start", "stages"]
    )
    references = st.sampled_from(["${a}", "${b.c}", "${name}", "x ${seed} ${", "${stages}", "${previous}"])
    stage = st.dictionaries(verbs | st.just("a.b"), values | references, max_size=4)
    stages = st.dictionaries(st.sampled_from(["a", "b", "..", "a/b", "seed"]) | paths, stage | values, max_size=3)
    top = {"stages": stages | values, "name": values | references | paths, "seed": values, "b": values | references}

    @check_property(150 * example_multiplier, st.fixed_dictionaries({}, optional=top))
    def check(config: dict) -> None:
        with allow_fairlead_errors():
            read_pipeline(config)


# --- paths ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_name_cannot_escape_its_directory(example_multiplier: int, tmp_path: Path) -> None:
    @check_property(150 * example_multiplier, paths)
    def check(name: str) -> None:
        with allow_fairlead_errors():
            run = resolve("sft", {"run.name": name, "run.directory": str(tmp_path)}).recipe.run
            run_dir = tmp_path / (run.name or "sft")
            assert run_dir != tmp_path and ".." not in run_dir.parts and run_dir.is_relative_to(tmp_path)
            assert "\0" not in str(run_dir)


def test_a_stage_or_pipeline_name_cannot_escape_its_directory(example_multiplier: int, tmp_path: Path) -> None:
    @check_property(150 * example_multiplier, paths, paths)
    def check(name: str, stage: str) -> None:
        with allow_fairlead_errors():
            config = {"name": name, "directory": str(tmp_path), "stages": {stage: {"train": "sft"}}}
            for parsed_stage in read_pipeline(config).stages:
                assert (
                    parsed_stage.folder.parent.parent == tmp_path
                    and parsed_stage.result.parent == parsed_stage.folder.parent
                )


@pytest.mark.parametrize("name", ["../../x", "/x", "a/../../x", "..", ".", "a\0b", ""])
def test_a_run_name_outside_the_directory_is_rejected_before_anything_is_written(name: str, tmp_path: Path) -> None:
    from fairlead import train

    folder = tmp_path / "runs" / "here"
    with forbid_writes_outside(folder), pytest.raises(ConfigError, match=r"run\.name"):
        train("sft", {"run.name": name, "run.directory": str(folder), "data.path": "x.jsonl", "model.path": "m"})


# --- hangs ---------------------------------------------------------------------------------------------------------


@pytest.mark.sample("<<: {algorithm: dpo}-resolve")
@pytest.mark.timeout(60)
@pytest.mark.parametrize("read", [resolve, read_pipeline, lambda file: parse_yaml(file.read_text(), "file")])
@pytest.mark.parametrize(
    "text",
    [
        "a0: &a0 {x: 1}\n" + "".join(f"a{n}: &a{n} {{x: *a{n - 1}, y: *a{n - 1}}}\n" for n in range(1, 60)),
        "a0: &a0 [1]\n" + "".join(f"a{n}: &a{n} [*a{n - 1}, *a{n - 1}]\n" for n in range(1, 60)),
        "a: &a\n  b: *a\n",
        "a: &a [*a]\n",
        "[" * 100_000,
        "a: " * 5_000 + "1",
        "a: " + "9" * 10_000,
        "a: 1e" + "9" * 400,
        "a: !!python/object/apply:os.system [true]",
        "? [a]\n: 1",
        "<<: {algorithm: dpo}",
        "1: 2\nnull: 3\ntrue: 4\n2020-01-01: 5",
        "a: 2020-13-45",
        "a: !!binary '*'",
        "a: !!set {b, c}",
        "a: !!timestamp x",
        "--- 1\n--- 2",
        "%YAML 9.9\n---\na: 1",
        "a: \x07",
    ],
    ids=lambda text: text[:24] if isinstance(text, str) else "",
)
def test_hostile_yaml_does_not_crash_or_hang(read, text: str, tmp_path: Path) -> None:
    file = tmp_path / "recipe.yaml"
    file.write_text(text)
    with allow_fairlead_errors():
        read(file)


def test_a_model_path_that_no_file_system_allows_is_rejected() -> None:
    with pytest.raises(ConfigError, match=r"model\.path contains a name of more than 255 characters"):
        resolve("dpo", {"model.path": "runs/" + "x" * 256})
    assert resolve("dpo", {"model.path": "\N{CJK UNIFIED IDEOGRAPH-6F22}" * 100}).recipe.model.path
