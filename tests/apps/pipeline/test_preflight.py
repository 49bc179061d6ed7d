"""The example of the guide, the identity of built-in rewards, and checks that precede the first stage."""

import re
import sys
from pathlib import Path

import pytest

from fairlead.apps.pipeline import plan, run_pipeline
from fairlead.apps.pipeline.processes import find_dependencies
from fairlead.apps.pipeline.spec import COMMANDS, read_pipeline
from fairlead.config.files import parse_yaml
from fairlead.errors import ConfigError
from fairlead.run.settings.input_hashes import hash_input

GUIDE = (Path(__file__).parents[3] / "docs" / "guides" / "pipelines.md").read_text("utf-8")
EXAMPLE = parse_yaml("".join(re.findall(r"```yaml\n(.*?)```", GUIDE, re.DOTALL)), "pipelines.md")


def test_the_example_of_the_guide_resolves_as_described():
    stages = {name: settings for name, _, settings in plan(EXAMPLE, ["steps=80", "stages.dpo.dpo.beta=0.3"])}
    assert (stages["dpo"]["train"]["steps"], stages["dpo"]["dpo"]["beta"]) == (80, 0.3)
    policies = [stages[f"rounds/00{number}/policy"] for number in range(3)]
    assert [policy["optim"]["learning_rate"] for policy in policies] == [1e-3, 5e-4, 5e-4]
    assert [Path(policy["model"]["path"]).as_posix() for policy in policies[:2]] == [
        "runs/walks/base",
        "runs/walks/rounds/000/policy",
    ]
    dependencies = find_dependencies(read_pipeline(EXAMPLE).stages)
    assert dependencies["dpo"] == dependencies["grpo"] == {"prepared", "base"}


def test_the_guide_lists_every_command():
    table = GUIDE.partition("| command |")[2].partition("\n\n")[0]
    assert sorted(re.findall(r"^\| `(\w+)` \|", table, re.MULTILINE)) == sorted(COMMANDS)


@pytest.mark.parametrize(
    ("reward", "released_hash"),
    [
        ("fairlead.demo.gold:gold", "2e6ddbee96ed039d"),
        ("fairlead.demo.chat:right", "26ec20d1b87e5eb0"),
        ("fairlead.demo.walks:optimality", "e899848a3d86e951"),
    ],
)
def test_a_built_in_reward_keeps_the_hash_of_its_released_file(reward, released_hash):
    """The expected values are from `git show 64bf5cb:FILE | sha256sum`."""
    assert hash_input(reward).startswith(released_hash)


def test_a_missing_extra_is_reported_before_the_first_stage(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "bitsandbytes", None)
    with pytest.raises(ConfigError, match=r"stage grpo: optim\.name=adamw-8bit needs bitsandbytes"):
        run_pipeline(EXAMPLE, ["stages.grpo.optim.name=adamw-8bit"], folder=tmp_path / "walks")
    assert not (tmp_path / "walks").exists()
