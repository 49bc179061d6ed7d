"""Helpers for browser tests: a studio subprocess, a Chromium fixture and simulated labelling."""

from __future__ import annotations

import contextlib
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
from tests.inference.serving.servers import free_port

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on the path")
FLAGS = ["--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-component-update"]


class Studio:
    """This class runs the studio in a subprocess that can be killed."""

    def __init__(self, folder: Path) -> None:
        self.folder, self.port = folder, free_port()
        self.start()

    def start(self) -> None:
        arguments = ["studio", str(self.folder), "--port", str(self.port), "--no-browser"]
        command = [sys.executable, "-m", "fairlead", *arguments]
        self.process = subprocess.Popen(command, stderr=subprocess.PIPE, text=True, cwd=self.folder.parent)
        assert self.process.stderr is not None
        match = re.search(r"http\S+", self.process.stderr.readline())
        assert match is not None
        self.address = match[0]

    def kill(self) -> None:
        self.process.kill()
        self.process.communicate()

    def kill_with_jobs(self) -> None:
        """Kill the studio and its background jobs, which would otherwise keep training after a failed test."""
        jobs = psutil.Process(self.process.pid).children(recursive=True)
        self.kill()
        for job in jobs:
            with contextlib.suppress(psutil.NoSuchProcess):
                job.kill()


@pytest.fixture(scope="module")
def browser() -> Iterator[Any]:
    from playwright.sync_api import sync_playwright

    with sync_playwright() as playwright:
        chromium = playwright.chromium.launch(executable_path=CHROMIUM, args=FLAGS)
        yield chromium
        chromium.close()


def open_page(browser: Any, studio: Studio, person: str, **options: Any) -> Any:
    """Open a page for one labeller. A script error on the page fails the test."""
    page = browser.new_context(**options).new_page()
    page.on("pageerror", lambda error: pytest.fail(str(error)))
    for _ in range(100):  # The server may still be starting.
        try:
            page.goto(studio.address)
            break
        except Exception:
            time.sleep(0.1)
    page.evaluate("name => localStorage.setItem('person', name)", person)
    return page


def prefer_the_shorter(page: Any, number: int) -> None:
    """Label ``number`` comparisons with the keyboard, always choosing the shorter response."""
    for _ in range(number):
        texts = page.locator(".answer .prose").all_inner_texts()
        vote(page, "1" if len(texts[0]) < len(texts[1]) else "2")


def vote(page: Any, key: str) -> None:
    """Press a shortcut, and wait until the label is saved."""
    before = page.locator("[aria-live]").first.inner_text()
    page.keyboard.press(key)
    page.wait_for_function("text => document.querySelector('[aria-live]').innerText !== text", arg=before)
