"""Reads images as people save them."""

import base64
import json
import shutil
import struct
import zlib
from pathlib import Path

import numpy as np
import pytest
from PIL import Image

from fairlead.data.batching.prefixes import common_prefix
from fairlead.data.filtering.filters import find_duplicates
from fairlead.data.reading.records import load_records
from fairlead.data.rendering.render import Tree
from fairlead.data.sources.write import write_jsonl, write_parquet
from fairlead.data.splitting.heldout import prompt_key
from fairlead.errors import DataError
from fairlead.images.markers import ImageKey, keep_last, list_digests, to_marker
from fairlead.images.store import open_image, store_image
from fairlead.types import Demonstration, Preference, Prompt
from tests.images.encoding import encode
from tests.images.tiny import draw


def test_every_way_of_saving_a_picture_gives_the_same_image():
    pixels = np.array([[0, 85, 255], [170, 255, 0]], np.uint8)
    grey = Image.fromarray(pixels)
    clean = grey.convert("RGB")
    exif = Image.Exif()
    exif[0x0112] = 6
    transparent = np.array(clean.convert("RGBA"))
    transparent[pixels == 255] = (9, 200, 9, 0)
    variants = {
        "greyscale": encode(grey),
        "16 bits": encode(Image.fromarray(pixels.astype(np.uint16) * 257)),
        "palette": encode(clean.quantize(4)),
        "transparent": encode(Image.fromarray(transparent)),
        "transparent palette": encode(Image.fromarray(transparent), "GIF"),
        "CMYK": encode(clean.convert("CMYK"), "TIFF"),
        "WebP": encode(clean, "WEBP", lossless=True),
        "rotated": encode(clean.rotate(90, expand=True), exif=exif),
    }
    assert {name: store_image(each) for name, each in variants.items()} == dict.fromkeys(variants, store_image(clean))
    assert open_image(store_image(clean)).tobytes() == clean.tobytes()


def ask(*parts):
    return [{"role": "user", "content": [*parts, {"type": "text", "text": "What?"}]}]


def test_every_layout_gives_the_same_prompt():
    Path("data/photos").mkdir(parents=True)
    draw(0).save("data/photos/a.png")
    content = encode(draw(0))
    url = f"data:image/png;base64,{base64.b64encode(content).decode()}"
    rows = [
        {"prompt": "What?", "image": "photos/a.png"},
        {"prompt": "What?", "Image": " photos\\a.png "},
        {"prompt": "<image>What?", "images": ["photos/a.png"]},
        {"prompt": ask({"type": "image", "text": None}), "images": ["photos/a.png"]},
        {"prompt": ask({"type": "image", "image": "photos/a.png"})},
        {"prompt": ask({"type": "image_url", "image_url": {"url": url}})},
        {"conversations": [{"from": "human", "value": "<image>What?"}], "image": "photos/a.png"},
    ]
    write_jsonl("data/rows.jsonl", rows)
    write_parquet("data/rows.parquet", [{"prompt": "What?", "image": {"bytes": content, "path": "gone.png"}}])
    Path("data/rows.csv").write_text("prompt,images\nWhat?,['photos/a.png']\nWhat?,photos/a.png\n", "utf-8")
    records, _ = load_records(["data/rows.jsonl", "data/rows.parquet", "data/rows.csv"], Prompt)
    records = [*records, *load_records([{"prompt": "What?", "image": draw(0)}], Prompt)[0]]
    assert list(map(prompt_key, records)) == [to_marker(store_image(content)) + "What?"] * 11


@pytest.mark.parametrize("columns", [{}, {"image": None}, {"image": ""}, {"images": []}])
def test_a_row_without_an_image_keeps_its_text(columns):
    (record,), _ = load_records([{"prompt": "Explain SVG's <image> tag.", **columns}], Prompt)
    assert record.prompt == "Explain SVG's <image> tag."


def write_header(path, side):
    """Write a PNG that claims a size for which it has no data, so that decoding it would fail in another way."""
    content = encode(draw(0))
    header = b"IHDR" + struct.pack(">II", side, side) + content[24:29]
    Path(path).write_bytes(content[:12] + header + struct.pack(">I", zlib.crc32(header)) + content[33:])


@pytest.mark.parametrize(
    ("fields", "message"),
    [
        ({"image": "gone.png"}, "no file gone.png"),
        ({"image": "cut.png"}, "cut.png.*broken"),
        ({"image": "rows.jsonl"}, "not an image"),
        ({"image": "large.png"}, "89 million pixels"),
        ({"image": "huge.png"}, "89 million pixels"),
        ({"image": 7}, "it is 7"),
        ({"image": "https://example.invalid/a.png"}, "not fetched"),
        ({"image": "a.png", "prompt": "<image><image>"}, "placeholders is 2, but the number of images is 1"),
        ({"prompt": ask({"type": "image"})}, "placeholders is 1, but the number of images is 0"),
        ({"response": [{"role": "assistant", "content": [{"type": "image", "path": "a.png"}]}]}, "a response contains"),
        ({"prompt": to_marker("0" * 21)}, "is missing"),
    ],
)
def test_a_bad_image_is_reported_with_its_line(fields, message):
    draw(0).save("a.png")
    Path("cut.png").write_bytes(encode(draw(0))[:900])
    write_header("large.png", 10_000)
    write_header("huge.png", 50_000)
    row = {"prompt": "What?", "response": "That."}
    Path("rows.jsonl").write_text(f"{json.dumps(row)}\n{json.dumps(row | fields)}\n", "utf-8")
    with pytest.raises(DataError, match=f"rows.jsonl:2: .*{message}"):
        load_records("rows.jsonl", Demonstration)


def test_a_url_is_fetched_on_request(monkeypatch):
    monkeypatch.setenv("FAIRLEAD_FETCH_IMAGES", "1")
    monkeypatch.setattr("fairlead.images.rows.send_request", lambda *_, **__: encode(draw(4)))
    (record,), _ = load_records([{"prompt": "What?", "image": "https://example.invalid/a.png"}], Prompt)
    assert list_digests(record.prompt) == [store_image(draw(4))]


def test_responses_are_paired_and_deduplicated_only_within_an_image():
    question = " ".join(f"word{number}" for number in range(90))
    rows = [
        {"prompt": question, "image": draw(seed), "completion": text, "label": text == good}
        for seed, good in enumerate("aba")
        for text in "ab"
    ]
    pairs, _ = load_records(rows, Preference)
    assert [pair.chosen for pair in pairs] == list("aba")
    assert find_duplicates(pairs, 0.5) == {}


def test_a_written_file_does_not_depend_on_the_cache():
    write_jsonl("out/rows.jsonl", [{"prompt": to_marker(store_image(draw(0)))}])
    shutil.rmtree("cache")
    (record,), _ = load_records("out/rows.jsonl", Prompt)
    assert open_image(*list_digests(record.prompt)).tobytes() == draw(0).tobytes()


def test_an_image_is_never_cut_or_shared_in_part():
    first = (5, 6, *ImageKey("0" * 21, 64).to_ids(6), 7, 8)
    second = (5, 6, *ImageKey("0" * 20 + "f", 64).to_ids(6), 7, 8)
    assert keep_last(first, 9) == first[1:]
    assert keep_last(first, 4) == first[2:]
    assert common_prefix(Tree(first, [[1]]), Tree(second, [[1]])) == 2


def test_an_image_may_be_the_whole_prompt():
    (record,), _ = load_records([{"prompt": "", "response": "Noise.", "image": draw(0)}], Demonstration)
    assert record.prompt == to_marker(store_image(draw(0)))


def test_images_in_another_column_get_a_warning():
    _, counts = load_records([{"prompt": "What?", "response": "Noise.", "photo": "a.JPG"}], Demonstration)
    assert "'data.columns={image: photo}'" in counts.warnings[0]
