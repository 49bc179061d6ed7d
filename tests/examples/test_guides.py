"""The first example of each method's guide runs as it is written, in an empty folder."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

GUIDES = Path(__file__).parents[2] / "docs" / "guides"


@pytest.mark.slow
@pytest.mark.parametrize("guide", ["align", "sft", "reward-models", "dpo", "ppo", "grpo", "raft"])
def test_the_first_example_ends_with_a_model_and_a_verdict(guide, chat_model, tmp_path):
    script = re.search(r"```sh\n(.*?)```", (GUIDES / f"{guide}.md").read_text("utf-8"), re.DOTALL)[1]
    script = script.replace("HuggingFaceTB/SmolLM2-135M-Instruct", str(chat_model))
    script = re.sub(r"(?m)^fairlead (train|align) .*", r"\g<0> train.steps=2", script)
    environment = os.environ | {"PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}

    subprocess.run(["bash", "-ec", script], cwd=tmp_path, env=environment, input=b"Hello\n", check=True)

    run = tmp_path / "runs" / guide.removesuffix("-models")
    assert (run / "model").is_dir()
    assert json.loads((run / "summary.json").read_bytes())["verdict"]["result"]
