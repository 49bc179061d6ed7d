"""Worker processes only import the user's script again if the function that they call is defined in it."""

import subprocess
import sys
import threading
from pathlib import Path

from fairlead.rollout.rewards.calls import Workers

SCRIPT = """
from fairlead.rollout.rewards.calls import Workers
print("the script runs")
def length(samples, prompts, outputs): return [len(output) for output in outputs]
{guard}
    print(Workers("{function}", 2)({calls}))
"""


def _run_script(path: Path, **parts: str) -> list[str]:
    path.write_text(SCRIPT.format(**parts))
    process = subprocess.run([sys.executable, path], capture_output=True, text=True, timeout=120, check=False)
    assert process.returncode == 0, process.stderr
    return process.stdout.splitlines()


def test_a_script_without_a_guard_runs_once(tmp_path: Path) -> None:
    (tmp_path / "mine.py").write_text("def twice(number):\n    return 2 * number\n")
    calls = "[{'number': 1}, {'number': 4}]"
    printed = _run_script(tmp_path / "script.py", guard="if True:", function="mine:twice", calls=calls)
    assert printed == ["the script runs", "[2, 8]"]


def test_workers_can_call_a_function_defined_in_the_main_script(tmp_path: Path) -> None:
    calls = "[{'samples': [], 'prompts': [], 'outputs': ['ab', 'c']}]"
    guard = "if __name__ == '__main__':"
    printed = _run_script(tmp_path / "script.py", guard=guard, function="__main__:length", calls=calls)
    assert printed[-1] == "[[2, 1]]"


def test_collected_workers_end_without_waiting_for_their_pool() -> None:
    """The collector can run in the pool's own thread while that holds the lock, after a worker was killed."""
    held = [Workers("statistics:fmean", 1)]
    held[0]._pool.submit(abs, 1).result()
    (process,) = held[0]._pool._processes.values()
    manager = held[0]._pool._executor_manager_thread

    with held[0]._pool._shutdown_lock:
        collector = threading.Thread(target=held.clear, daemon=True)
        collector.start()
        collector.join(10)
        assert not collector.is_alive()

    manager.join(30)
    assert process.exitcode == 0
