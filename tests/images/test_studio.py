"""Labels responses to images in the browser."""

import shutil

import pytest

from fairlead.data.reading.records import load_records
from fairlead.images.markers import list_digests
from fairlead.images.store import open_image
from fairlead.types import Preference
from tests.apps.studio.browsing import Studio, needs_browser, open_page, prefer_the_shorter
from tests.apps.studio.browsing import browser as browser
from tests.images.tiny import draw


@needs_browser
@pytest.mark.slow
def test_a_labeller_sees_the_image_and_the_labels_keep_it(browser, tmp_path):
    (tmp_path / "runs").mkdir()
    lines = ["prompt,image,response_a,response_b"]
    for seed in range(3):
        draw(seed, 320, 200).save(f"{seed}.png")
        lines.append(f"What is this?,{seed}.png,Noise.,It is a fine painting.")
    (tmp_path / "pairs.csv").write_text("\n".join(lines), "utf-8")
    studio = Studio(tmp_path / "runs")
    try:
        page = open_page(browser, studio, "ann")
        page.goto(f"{studio.address.partition('?')[0]}#/label")
        page.fill("[name=name]", "photos")
        page.get_by_label("Or enter a path").fill("pairs.csv")
        page.click("text=Create task")
        page.wait_for_function("() => document.querySelector('.question img')?.naturalWidth === 320")
        prefer_the_shorter(page, 2)
    finally:
        studio.kill()
    shutil.rmtree("cache")
    pairs, _ = load_records("studio:photos", Preference)
    assert [pair.chosen for pair in pairs] == ["Noise."] * 2
    assert len({open_image(*list_digests(pair.prompt)).tobytes() for pair in pairs}) == 2
