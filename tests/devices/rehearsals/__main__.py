"""Rehearses one job and checks the result. It needs a process of its own, for the simulated device and the peak RAM."""

import argparse
import contextlib
from tempfile import TemporaryDirectory

from fairlead.run.settings.resolve import resolve
from tests.devices.rehearsals.jobs import GB, JOBS, SHARDED_JOBS
from tests.devices.rehearsals.machine import widen_matmuls
from tests.devices.rehearsals.rehearse import NUM_STEPS, rehearse

MIN_TRAINED_SHARE = 0.98
MISSING_PATHS = {"Qwen2.5-VL-7B": {"image_embeddings"}, "GPT-Neo-2.7B": {"packing"}}
"""The fast paths that these families have on no machine."""


def choose_device(job):
    """bitsandbytes and FSDP do not know the simulated device, so those jobs compute on the CPU, in the GPU's dtypes."""
    if job.is_4bit or job.machine.num_gpus > 1 or resolve(job.recipe).recipe.model.quantize:
        return "cpu"
    from tests.devices import simulated

    return str(simulated.DEVICE)


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("job", choices=JOBS | SHARDED_JOBS)
    parser.add_argument("--rows", type=int, help="fewer rows than the job has, for a quick look")
    arguments = parser.parse_args()
    job = (JOBS | SHARDED_JOBS)[arguments.job]
    device = choose_device(job)
    _library = widen_matmuls()
    with TemporaryDirectory() as folder, contextlib.chdir(folder):
        report = rehearse(job, device, arguments.rows)
    plan = report.plan
    print(
        f"{arguments.job} on {device}: GPU {plan.peak_bytes / GB:.1f} GB, RAM {report.ram / GB:.1f} GB, "
        f"disk {report.disk / GB:.0f} GB, {report.trained_share:.1%} of the rows, {report.summary['verdict']['result']}"
    )
    assert plan.untraced is None and plan.peak_bytes <= plan.free
    assert (report.recipe.train.shard == "full") == (job.machine.num_gpus > 1)
    assert report.fallbacks.keys() - {"gathered_sampling"} <= MISSING_PATHS.get(job.model, set()), report.fallbacks
    assert report.trained_share >= MIN_TRAINED_SHARE
    assert report.ram <= job.machine.ram and report.disk <= job.machine.disk
    assert (report.summary["status"], report.summary["steps"]) == ("finished", NUM_STEPS)
    assert not any("not checked" in warning for warning in report.summary["verdict"].get("warnings", ()))


if __name__ == "__main__":
    main()
