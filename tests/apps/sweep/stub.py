"""A fast replacement for `fairlead train` in sweep tests. It logs a loss curve, can be stopped and resumed, and ends as
the STUB environment variable specifies. The loss converges to the distance of the learning rate from 1e-3, in orders of
magnitude.
"""

from __future__ import annotations

import fcntl
import json
import math
import os
import signal
import sys
import time
from pathlib import Path


def main(run: Path, parameters: dict[str, float]) -> int:
    behaviour = json.loads(os.environ.get("STUB", "{}"))
    number = int(run.name)
    run.mkdir(parents=True, exist_ok=True)
    with (run.parent / "starts.txt").open("a") as file:
        file.write(f"{number}\n")
    lock = (run / ".lock").open("a")
    fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
    received_signals: list[int] = []
    signal.signal(signal.SIGTERM, lambda number, _: received_signals.append(number))
    (run / "recipe.yaml").write_text(json.dumps(parameters))
    if number in behaviour.get("fail", []):
        print(f"step 3\nerror: <b>step 3</b>: no\nhint: {parameters}", file=sys.stderr)
        return 5
    metrics = run / "metrics.jsonl"
    first_step = metrics.read_text().count("\n") if metrics.exists() else 0
    final_loss = abs(math.log10(parameters["optim.learning_rate"]) + 3)
    for step in range(first_step, behaviour.get("steps", 3)):
        value = None if number in behaviour.get("nan", []) else final_loss + 1 / (1 + step)
        with metrics.open("a") as file:
            file.write(json.dumps({"step": step, "seconds": 0.1 * step, "eval/loss": value, "loss": 2.0}) + "\n")
        time.sleep(behaviour.get("slow", {}).get(run.name, 0.0))
        if received_signals:
            return 143
    if number in behaviour.get("alarm", []):
        (run / "alarms.jsonl").write_text(json.dumps({"step": 1, "alarm": "length", "message": "longer"}) + "\n")
    (run / "model").mkdir()
    (run / "summary.json").write_text(json.dumps({"status": "finished", "seconds": 1.5}))
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1]), json.loads(sys.argv[2])))
