"""Takes the screenshots in docs/images from a folder of runs. Needs playwright and a Chromium on the PATH.

    python scripts/screenshots.py runs --run grpo-sentiment --task helpfulness --new MODEL pairs.csv
    python scripts/screenshots.py runs --run grpo-sentiment --all-variants --out /tmp/screenshots

The second command captures whole pages at desktop and phone widths, in light and dark mode, for a visual review.
"""

from __future__ import annotations

import argparse
import io
import secrets
import shutil
import socket
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Literal
from urllib.parse import quote, urlencode

import uvicorn
from PIL import Image
from playwright.sync_api import Page, sync_playwright

from fairlead.apps.studio.app import create_app

DESKTOP, PHONE = 1280, 390
OFFLINE_FLAGS = ["--disable-background-networking", "--disable-component-update", "--disable-sync", "--disable-quic"]
CHARTS_DRAWN = ".chart:last-child .trace"
OPEN_SECTIONS = "() => document.querySelectorAll('details.section').forEach(section => { section.open = true })"
HIDE_FOLDER = """folder => {
  const walker = document.createTreeWalker(document.body, NodeFilter.SHOW_TEXT);
  while (walker.nextNode()) walker.currentNode.data = walker.currentNode.data.replaceAll(folder, "runs");
}"""


@contextmanager
def serve(folder: Path, token: str) -> Iterator[str]:
    """Run the studio in a background thread and yield its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        server = uvicorn.Server(uvicorn.Config(create_app(folder, token, ("127.0.0.1",)), log_level="warning"))
        thread = threading.Thread(target=server.run, args=([listener],))
        thread.start()
        try:
            yield f"http://127.0.0.1:{listener.getsockname()[1]}"
        finally:
            server.should_exit = True
            thread.join()


def list_pages(args: argparse.Namespace) -> dict[str, tuple[str, str]]:
    """Map the name of each screenshot to its URL path and to a selector that appears once the page is ready."""
    pages = {
        "studio-run": (f"/#/runs/{quote(args.run)}", CHARTS_DRAWN),
        "studio-runs": ("/#/runs", ".runs tbody tr"),
    }
    if args.compare:
        names = urlencode({"name": [args.run, *args.compare]}, doseq=True)
        pages["studio-compare"] = (f"/#/compare?{names}", CHARTS_DRAWN)
    if args.task:
        pages["studio-label"] = (f"/#/label/{quote(args.task)}", ".answer")
    if args.new:
        pages["studio-new"] = ("/#/new", "form")
    if args.all_variants:
        pages |= {"studio-tasks": ("/#/label", "form"), "studio-chat": ("/#/chat", ".composer")}
        pages["report"] = (f"/report?{urlencode({'name': args.run})}", "footer")
        if args.task:
            pages["studio-review"] = (f"/#/label/{quote(args.task)}/review", ".tabs")
            pages["studio-results"] = (f"/#/label/{quote(args.task)}/results", ".tabs")
    return pages


def show_plan(page: Page, model: str, file: str) -> None:
    """Fill in New run, and wait for the plan with its time."""
    page.fill("[name=model]", model)
    page.set_input_files("[name=upload]", file)
    page.wait_for_selector(".preview")
    page.click("text=Show the plan")
    page.wait_for_selector(".estimate b", timeout=600_000)


def save_screenshot(page: Page, path: Path, *, full_page: bool) -> None:
    """Save a screenshot with a palette of 256 colours, which keeps the file small."""
    image = Image.open(io.BytesIO(page.screenshot(full_page=full_page))).convert("RGB")
    image = image.crop((0, 0, image.width, min(image.height, page.evaluate("document.body.scrollHeight"))))
    image.quantize(256, method=Image.Quantize.MAXCOVERAGE, dither=Image.Dither.NONE).save(path, optimize=True)
    print(path)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("folder", type=Path, help="the folder of runs")
    parser.add_argument("--run", required=True, help="the run whose page is captured")
    parser.add_argument("--compare", nargs="*", default=[], help="other runs to overlay on it")
    parser.add_argument("--task", help="a labelling task with unlabelled comparisons")
    parser.add_argument("--new", nargs=2, metavar=("MODEL", "FILE"), help="the inputs whose plan is captured")
    parser.add_argument("--all-variants", action="store_true", help="capture both widths and both colour schemes")
    parser.add_argument("--out", type=Path, default=Path(__file__).parents[1] / "docs" / "images", help="output folder")
    args = parser.parse_args()
    args.out.mkdir(parents=True, exist_ok=True)
    variants: list[tuple[int, Literal["light", "dark"]]]
    variants = [(DESKTOP, "light"), (DESKTOP, "dark"), (PHONE, "light"), (PHONE, "dark")]
    token = secrets.token_urlsafe()
    with serve(args.folder, token) as url, sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=shutil.which("chromium"), args=OFFLINE_FLAGS)
        for width, scheme in variants if args.all_variants else variants[:1]:
            page = browser.new_page(viewport={"width": width, "height": 916}, color_scheme=scheme)
            page.goto(f"{url}/?token={token}")
            for name, (path, ready) in list_pages(args).items():
                page.goto(url + path)
                page.wait_for_selector(ready, state="attached", timeout=120_000)
                if name == "studio-new":
                    show_plan(page, *args.new)
                if args.all_variants:
                    page.evaluate(OPEN_SECTIONS)
                page.wait_for_timeout(3000 if args.all_variants else 500)
                page.evaluate(HIDE_FOLDER, str(args.folder.absolute()))
                suffix = f"-{width}-{scheme}" if args.all_variants else ""
                save_screenshot(
                    page, args.out / f"{name}{suffix}.png", full_page=args.all_variants or name == "studio-new"
                )
            page.close()
        browser.close()


if __name__ == "__main__":
    main()
