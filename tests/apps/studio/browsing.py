"""Helpers for browser tests: a studio subprocess, a Chromium fixture and simulated labelling."""

from __future__ import annotations

import contextlib
import re
import shutil
import socket
import subprocess
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import psutil
import pytest
import uvicorn
from tests.inference.serving.servers import free_port

from fairlead.apps.studio import labels as labels_module
from fairlead.apps.studio.app import create_app
from fairlead.apps.studio.labels import Labels
from fairlead.apps.studio.task_routes import build_export
from fairlead.data.sources.labels import FILE

CHROMIUM = shutil.which("chromium") or shutil.which("google-chrome")
needs_browser = pytest.mark.skipif(CHROMIUM is None, reason="there is no Chromium on the path")
FLAGS = ["--disable-gpu", "--no-first-run", "--disable-background-networking", "--disable-component-update"]


class Studio:
    """This class runs the studio in a subprocess that can be killed."""

    def __init__(self, folder: Path, *options: str) -> None:
        self.folder, self.port, self.options = folder, free_port(), options
        self.start()

    def start(self) -> None:
        arguments = ["studio", str(self.folder), "--port", str(self.port), "--no-browser", *self.options]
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


@pytest.fixture
def url(tmp_path: Path) -> Iterator[str]:
    """Serve `tmp_path` in a thread. The token is "secret"."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        config = uvicorn.Config(create_app(tmp_path, "secret", ("127.0.0.1",)), log_config=None, ws="none")
        server = uvicorn.Server(config)
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        server.should_exit = True
        thread.join()


@pytest.fixture
def page(browser: Any, url: str) -> Iterator[Any]:
    """A page of the owner. The test fails on a script error, an injected image or a request to another server."""
    context, problems = browser.new_context(), []
    context.on("weberror", lambda error: problems.append(str(error.error)))
    context.on("request", lambda request: request.url.startswith(url) or problems.append(request.url))
    context.on("console", lambda message: "Content Security Policy" in message.text and problems.append(message.text))
    page = context.new_page()
    page.goto(f"{url}/?token=secret")
    yield page
    num_images = page.locator("img").count()
    context.close()
    assert problems == [] and num_images == 0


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
    """Press a shortcut once the comparison takes votes, and wait until the label is saved."""
    shown = page.wait_for_selector("[data-choice]:enabled")
    page.keyboard.press(key)
    shown.wait_for_element_state("hidden")


@pytest.fixture
def labels(tmp_path, monkeypatch):
    monkeypatch.setattr(labels_module, "REPEAT_PROBABILITY", 0.0)
    store = Labels(tmp_path / FILE)
    store.create("tea", "Be kind.")
    store.add(
        "tea", [(f"q{n}", [{"text": "Yes.", "model": "new"}, {"text": "No.", "model": "base"}]) for n in range(50)]
    )
    return store


def choose(scope, text):
    scope.locator(".answer", has_text=text).get_by_role("button").click()


def write(page, response, reason):
    page.get_by_text("Write a better response").click()
    page.get_by_label("Your response").fill(response)
    page.get_by_label("Reason").fill(reason)
    page.keyboard.press("Enter")


def read_export(labels, task="tea"):
    pairs, written = build_export(labels, task).values()
    return [(row["chosen"], row.get("reason")) for row in pairs], [row["response"] for row in written]
