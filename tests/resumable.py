"""A pytest plugin with which an interrupted test run resumes: `--resume=FILE` skips the tests that have passed.

The record is valid only for the same content of the checkout.
"""

import hashlib
import subprocess
from pathlib import Path

import pytest


def pytest_addoption(parser):
    parser.addoption("--resume", type=Path, metavar="FILE", help="record passed tests in FILE, and skip those in it")


def hash_checkout(root):
    """Return a hash of the files that git does not ignore, or of the sources and tests if there is no repository."""
    listed = subprocess.run(["git", "ls-files", "-coz", "--exclude-standard"], cwd=root, capture_output=True, text=True)
    paths = [root / name for name in listed.stdout.split("\0")] if listed.stdout else root.glob("[!.]*/**/*.py")
    digest = hashlib.sha256()
    for path in sorted(filter(Path.is_file, paths)):
        digest.update(path.relative_to(root).as_posix().encode() + path.read_bytes())
    return digest.hexdigest()


def pytest_configure(config):
    if path := config.getoption("resume"):
        config.pluginmanager.register(PassedTests(config.invocation_params.dir / path, config))


class PassedTests:
    """The record has the hash of the checkout in its first line, and then one line per passed test."""

    def __init__(self, path, config):
        self.path, self.is_worker = path, hasattr(config, "workerinput")
        lines = path.read_text("utf-8").splitlines() if path.is_file() else []
        if not self.is_worker and lines[:1] != [checkout := hash_checkout(config.rootpath)]:
            lines = [checkout]
            path.parent.mkdir(parents=True, exist_ok=True)
            path.write_text(f"{checkout}\n", "utf-8")
        self.passed, self.unfinished = set(lines[1:]), set()

    def pytest_report_header(self):
        return (
            f"resuming after {len(self.passed)} passed tests; delete {self.path} to start again" if self.passed else []
        )

    @pytest.hookimpl(trylast=True)
    def pytest_collection_modifyitems(self, config, items):
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in self.passed])
        items[:] = [item for item in items if item.nodeid not in self.passed]

    def pytest_runtest_logreport(self, report):
        if self.is_worker:
            return
        if report.when == "call" and report.passed:
            self.unfinished.add(report.nodeid)
        elif report.when == "teardown" and report.passed and report.nodeid in self.unfinished:
            with self.path.open("a", encoding="utf-8") as file:
                file.write(f"{report.nodeid}\n")

    def pytest_sessionfinish(self, session, exitstatus):
        if exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED and self.passed:
            session.exitstatus = pytest.ExitCode.OK
