"""Which prompts the previews of a run use."""

import json

from tests.apps.align.files import COLD, KIND, QUICK, save_model

import fairlead


def test_a_file_with_several_pairs_per_prompt_is_previewed_on_different_prompts(tmp_path):
    pairs = [{"prompt": f"Question {n // 8}?", "chosen": KIND, "rejected": f"{COLD} {n}"} for n in range(48)]
    settings = QUICK | {"train.num_samples": 4, "train.steps": 1, "data.eval_fraction": 0}
    run = fairlead.train(
        "dpo", settings | {"run.directory": str(tmp_path)}, model=save_model(tmp_path / "m"), data=pairs
    )

    samples = [json.loads(line) for line in (run.path / "samples.jsonl").read_text().splitlines()]
    assert len({sample["prompt"] for sample in samples}) == 4
