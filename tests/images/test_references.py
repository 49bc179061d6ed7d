"""A reference to an image gives the prompt that image, or is reported."""

import base64
import json
import shutil
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fairlead.data.reading.records import load_records
from fairlead.errors import DataError
from fairlead.images.locations import use_image_settings
from fairlead.images.markers import list_digests
from fairlead.images.store import open_image, store_image
from fairlead.types import Demonstration
from tests.images.encoding import encode
from tests.images.tiny import draw

CONTENT = encode(draw(0))
ROW = {"prompt": "What?", "response": "Noise."}
PARTS = [{"type": "image_url", "value": "photos/a.png"}, {"type": "text", "value": "What?"}]
LAYOUTS = {
    "path from the project": ROW | {"image": "data/photos/a.png"},
    "column of paths": ROW | {"image_paths": ["photos/a.png"]},
    "tag": ROW | {"prompt": "<img>photos/a.png</img>What?"},
    "plain base64": ROW | {"image": base64.b64encode(CONTENT).decode()},
    "caption": {"image": "photos/a.png", "response": "Noise."},
    "Cauldron": {"images": ["photos/a.png"], "texts": [{"user": "What?", "assistant": "Noise."}]},
    "parts with values": ROW | {"prompt": [{"role": "user", "content": PARTS}]},
    "attachment": ROW | {"prompt": [{"role": "user", "content": "What?", "images": ["photos/a.png"]}]},
}


@pytest.fixture
def write(tmp_path):
    (tmp_path / "data/photos").mkdir(parents=True)
    (tmp_path / "data/photos/a.png").write_bytes(CONTENT)

    def write_rows(*rows):
        path = tmp_path / "data/rows.jsonl"
        path.write_text("\n".join(map(json.dumps, rows)))
        return str(path)

    return write_rows


def assert_has_image(path):
    [record], _ = load_records(path, Demonstration)
    assert list_digests(str(record.prompt)) == [store_image(CONTENT)]
    assert "a.png" not in str(record.prompt) and record.response == "Noise."


@pytest.mark.parametrize("name", LAYOUTS)
def test_each_layout_gives_the_prompt_its_image(write, name):
    assert_has_image(write(LAYOUTS[name]))


def test_images_are_found_in_the_named_folder_and_in_an_archive(write, tmp_path):
    with use_image_settings(str(tmp_path / "data/photos")):
        assert_has_image(write(ROW | {"image": "a.png"}))
    folder = Path(write(ROW | {"image": "photos/a.png"})).parent
    assert_has_image(shutil.make_archive(str(tmp_path / "all"), "zip", folder))


def test_all_broken_images_are_reported_at_once_or_skipped(write, tmp_path):
    (tmp_path / "data/cut.png").write_bytes(CONTENT[:200])
    rows = [ROW | {"image": name} for name in ("gone.png", "photos/a.png", "cut.png")]
    path = write(*rows, ROW | {"prompt": "<image>\nWhat?"})
    with pytest.raises(DataError, match=r"(?s)3 images.*:1: .*gone.png.*:3: .*cut.png.*:4: .*<image>"):
        load_records(path, Demonstration)
    with use_image_settings(None, skips_broken=True):
        records, counts = load_records(path, Demonstration)
    assert (len(records), counts.dropped) == (1, {"an image is missing or broken": 3})


def test_a_question_about_a_tag_stays_text(write):
    row = ROW | {"prompt": "What does <image> mean in SVG?"}
    assert load_records(write(row), Demonstration)[0] == [Demonstration(**row)]


def test_a_scan_with_12_bits_keeps_its_contrast():
    scan = Image.fromarray(np.array([[0, 1365, 4095]], np.uint16))
    assert np.array(open_image(store_image(encode(scan))))[0, :, 0].tolist() == [0, 85, 255]
