"""Runs a chain of CLI commands under one device profile: python -m tests.devices.chain PROFILE."""

import builtins
import contextlib
import io
import json
import os
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

PROFILES = {
    "native": "the device that `auto` picks",
    "mac": "a simulated device without float64 and bfloat16",
    "float64": "a simulated device with float64",
    "bf16-weights": "a simulated device without float64, and weights in bfloat16",
    "bf16": "the dtypes of a recent GPU, on the CPU",
    "t4": "the dtypes of a T4 with a 4-bit base, on the CPU",
    "windows": "the branches for Windows, with POSIX modules blocked and a cp1252 console",
}
POSIX_ONLY = {"fcntl", "resource", "termios", "pwd", "grp", "pty", "tty", "readline"}


def imitate_windows():
    real_import, real_open = builtins.__import__, os.open

    def guarded_import(name, globals=None, *args, **kwargs):
        if name in POSIX_ONLY and (globals or {}).get("__name__", "").startswith("fairlead"):
            raise ModuleNotFoundError(name)
        return real_import(name, globals, *args, **kwargs)

    def guarded_open(path, *args, **kwargs):
        if sys._getframe(1).f_globals["__name__"].startswith("fairlead") and os.path.isdir(path):
            raise PermissionError(path)
        return real_open(path, *args, **kwargs)

    builtins.__import__, os.open = guarded_import, guarded_open
    sys.stdout.reconfigure(encoding="cp1252")
    import pkgutil

    import fairlead.utils.system

    fairlead.utils.system.IS_WINDOWS = True
    for module in pkgutil.walk_packages(fairlead.__path__, "fairlead."):
        __import__(module.name)


def set_up(profile):
    """Return the device, further settings, and the dtype that the base model must have."""
    if profile == "windows":
        imitate_windows()
    import peft  # noqa: F401  (It must be imported before the simulated device exists.)
    import torch

    from fairlead.models import precision
    from fairlead.utils import devices

    if profile == "bf16":
        precision.has_fast_bf16 = lambda _: True
        return "cpu", "", torch.bfloat16
    if profile == "t4":
        devices.has_only_fast_fp16 = lambda _: True
        return "cpu", "model.quantize=4bit", torch.float16
    if profile in ("native", "windows"):
        return "auto", "", precision.get_half_dtype(devices.pick_device("auto")) or torch.float32
    from tests.devices import simulated

    if profile == "float64":
        devices.get_float64_device = lambda device: device
    else:
        simulated.unsupported_dtypes |= {torch.float64, *[torch.bfloat16] * (profile == "mac")}
    assert devices.passes_check(simulated.DEVICE)
    if profile == "bf16-weights":
        return "simulated:0", "model.dtype=bfloat16 model.adapter=null", torch.bfloat16
    return "simulated:0", "", torch.float32


def run(command):
    from fairlead.apps.cli import main

    sys.argv = ["fairlead", *command.split()]
    try:
        main()
    except SystemExit as stop:
        assert not stop.code, command


def run_chain(device, settings, dtype):
    from fairlead.rollout.policy import load_policy
    from fairlead.utils.devices import pick_device
    from tests.census.models import save_checkpoint

    save_checkpoint("qwen3", "base")
    rows = [{"prompt": f"{number}?", "chosen": "Yes.", "rejected": "No."} for number in range(8)]
    Path("rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    common = f"data.path=rows.jsonl data.eval_fraction=0.3 model.device={device} train.steps=2 train.save_every=1"
    common += f" train.batch_size=2 train.num_samples=0 {settings}"
    run(f"train sft model.path=base {common}")
    for name in ("reward", "dpo", "ppo", "grpo"):
        online = f"{name}.reward=runs/reward {name}.max_new_tokens=3 {name}.rollout_size=2 {name}.eval_samples=1"
        if name == "grpo" and "quantize" in settings:
            online += " model.adapter=lora"
        run(f"train {name} model.path=runs/sft {common} {online * (name in ('ppo', 'grpo'))}")
    weights = next(Path("runs/ppo/model").glob("*model.safetensors"))
    uninterrupted = weights.read_bytes()
    run("resume runs/ppo at=1")
    assert weights.read_bytes() == uninterrupted or pick_device(device).type in ("cuda", "mps")
    run(f"evaluate runs/dpo --prompts rows.jsonl --reward runs/reward --max-new-tokens 3 --device {device}")
    sys.stdin = io.StringIO("Why?\n")
    run(f"chat runs/dpo max_new_tokens=8 --device {device}")
    run(f"merge runs/dpo --out merged --dtype float32 --device {device}")
    assert load_policy("runs/dpo", device=pick_device(device)).models.causal.dtype == dtype


if __name__ == "__main__":
    arguments = set_up(sys.argv[1])
    with TemporaryDirectory(ignore_cleanup_errors=True) as folder, contextlib.chdir(folder):
        run_chain(*arguments)
