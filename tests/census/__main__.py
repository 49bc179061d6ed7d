"""Checks every model type of the installed transformers: python -m tests.census [--write] [TYPE ...]."""

import argparse
import contextlib
import io
import re
import sys
import warnings
from collections import defaultdict
from pathlib import Path
from tempfile import TemporaryDirectory

import transformers

from fairlead.errors import FairleadError, describe_error
from tests.census.check import check_model_type, is_trainable
from tests.census.models import list_model_types
from tests.devices import gpu_packages

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "families.md"
COLUMNS = ("packing", "continuous_batching", "chunked_head", "joined_decoding", "streaming_merge", "memory_trace")
REQUIRED_SHARE = 0.95


def run_census(model_types):
    """Return the fast paths of the types that pass, and the reasons of those that are refused and that fail."""
    passed, refused, failed = {}, {}, {}
    for model_type in model_types:
        with TemporaryDirectory() as name, contextlib.redirect_stderr(io.StringIO()):
            base = Path(name) / model_type
            with gpu_packages.allow_any_device():
                if not is_trainable(model_type, base):
                    continue
            try:
                passed[model_type] = check_model_type(model_type, base, Path(name))
                gpu_packages.require_only_accelerators()
            except Exception as error:
                reason = describe_error(error).replace(str(base), "it")
                (refused if isinstance(error, FairleadError) else failed)[model_type] = reason
        print(model_type, (refused | failed).get(model_type, "passes"), flush=True)
    return passed, refused, failed


def format_table(passed, refused):
    groups = defaultdict(list)
    for model_type, paths in passed.items():
        groups[tuple(name in paths for name in COLUMNS)].append(f"`{model_type}`")
    num_packed = sum("packing" in paths for paths in passed.values())
    lines = [
        f"With transformers {transformers.__version__}, {len(passed)} of {len(passed) + len(refused)} types pass, "
        f"and {num_packed} are packed.\n",
        f"| {' | '.join(f'`{name}`' for name in COLUMNS)} | model types |",
        "|---" * (len(COLUMNS) + 1) + "|",
    ]
    for flags, names in sorted(groups.items(), reverse=True):
        lines.append(f"| {' | '.join('yes' if flag else 'no' for flag in flags)} | {', '.join(names)} |")
    return "\n".join([*lines, "", *(f"- `{name}` is refused: {reason}." for name, reason in refused.items())])


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("types", nargs="*", help="model types; the default is all")
    parser.add_argument("--write", action="store_true", help="replace the table in the manual")
    parser.add_argument("--gpu-packages", action="store_true", help="install stand-ins for packages of GPU kernels")
    arguments = parser.parse_args()
    if arguments.gpu_packages:
        gpu_packages.install()
    warnings.simplefilter("ignore")
    transformers.logging.set_verbosity_error()
    passed, refused, failed = run_census(arguments.types or list_model_types())
    print(f"{len(passed)} pass, {len(refused)} are refused, {len(failed)} fail")
    if failed or not passed or len(passed) < REQUIRED_SHARE * (len(passed) + len(refused)):
        sys.exit(1)
    if arguments.write and not arguments.types:
        before, _, after = re.split(r"<!-- /?census -->", PAGE.read_text("utf-8"))
        PAGE.write_text(f"{before}<!-- census -->\n{format_table(passed, refused)}\n<!-- /census -->{after}", "utf-8")


if __name__ == "__main__":
    main()
