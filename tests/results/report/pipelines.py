"""Hand-written folders of `align`, with a stage of SFT and one of DPO."""

import json

import yaml
from tests.results.report.run_directories import write_run

SETTINGS = {"model.path": "org/chat", "data.path": "my rows.jsonl"}
BETTER = "kept. Its score went from 20% to 60%."
WORSE = "set aside. Its verdict is: damaged."


def write_stage(folder, start, before, after, verdict, **summary):
    """Write a finished run whose responses to one prompt went from ``before`` to ``after``."""
    algorithm = summary.get("model_stage", folder.name)
    location = {"name": folder.name, "directory": str(folder.parent)}
    sides = {"start": before, "model": after}
    write_run(
        folder,
        recipe={"algorithm": algorithm, "run": location, "model": {"path": str(start)}},
        manifest={"algorithm": algorithm},
        summary={"status": "finished", "steps": 4, "verdict": verdict, **summary},
        samples=[{"step": step, "prompt": "Tea?", "response": text} for step, text in ((0, before), (4, after))],
        response_check={
            side: {"greedy": [{"prompt": "Tea?", "text": text, "checksum": text, "reasoning_length": 0}]}
            for side, text in sides.items()
        },
    )
    (folder / "model").mkdir()
    (folder / "model/config.json").write_text("{}")
    (folder / "model/model.safetensors").write_text(after)
    return folder


def write_alignment(home, delivered="sft", settings=None, *, decision=WORSE, verdict=None, **summary):
    """Each model responds with the name of its stage. ``decision`` is the one on DPO."""
    write_stage(home / "sft", "org/chat", "by the start", "by sft", {"result": "improved"})
    write_stage(home / "dpo", home / "sft", "by sft", "by dpo", {"result": "damaged"})
    stages = {
        "sft": {"verb": "train", "status": "ran", "decision": BETTER},
        "dpo": {"verb": "train", "status": "ran", "decision": decision},
        "ppo": {"verb": "train", "status": "omitted"},
    }
    response = "by the repair" if summary.get("repaired") else f"by {delivered}"
    summary |= {"model_stage": delivered, "stages": stages, "seconds": 1}
    write_stage(home, "org/chat", "by the start", response, verdict or {"result": "improved"}, **summary)

    pipeline = {
        "name": home.name,
        "directory": str(home.parent),
        "about": {"settings": SETTINGS | (settings or {})},
        "stages": {name: {"train": name} for name in stages},
    }
    (home / "pipeline.yaml").write_text(yaml.safe_dump(pipeline, sort_keys=False))
    (home / ".omitted.json").write_text(json.dumps({"ppo": "The responses are good."}))
    return home
