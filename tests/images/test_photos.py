"""Large photos are decoded once and only when they are needed, and their copies are small and anonymous."""

import shutil
import threading
import weakref
from pathlib import Path

import datasets
import numpy as np
import pytest
from PIL import ExifTags, Image, ImageOps, JpegImagePlugin
from transformers import AutoTokenizer

import fairlead
from fairlead.data.reading.records import load_records
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import DataError, Terminated
from fairlead.images import codec, store
from fairlead.images.markers import list_digests, to_marker
from fairlead.images.processor import open_processor
from fairlead.models import image_inputs
from fairlead.trl import SFTConfig, SFTTrainer
from fairlead.types import Preference, Prompt
from tests.images.encoding import encode
from tests.images.tiny import FAMILIES, draw
from tests.released.resume import stop_after_step, store_as_version

PLACE = b"Harbour Road"
SETTINGS = {"train.steps": 4, "train.batch_size": 4, "train.num_samples": 0, "train.retention": False}


@pytest.fixture(autouse=True)
def _lower_limits(monkeypatch):
    """A photo of 400 x 300 pixels then takes the path of one with 12 million."""
    monkeypatch.setattr(codec, "REDUCED_SIZE", 150)
    monkeypatch.setattr(store, "MIN_PENDING_PIXELS", 100**2)
    monkeypatch.setattr(store, "MIN_FREE_BYTES", 0)


def take_photo(seed, size=(400, 300), format="JPEG", **options):
    exif = Image.Exif()
    exif[ExifTags.Base.Orientation] = 6
    exif[ExifTags.IFD.GPSInfo] = {ExifTags.GPS.GPSAreaInformation: PLACE}
    return encode(draw(seed, 4, 3).resize(size), format, exif=exif, xmp=PLACE, **options)


@pytest.fixture
def decoders(monkeypatch):
    """The thread of each decoding of a JPEG that is not a reduced copy."""
    threads = []

    def record(image):
        if "comment" not in image.info:
            threads.append(threading.current_thread())

    monkeypatch.setattr(JpegImagePlugin.JpegImageFile, "load_end", record)
    return threads


def write_rows(count):
    for number in range(count):
        Path(f"{number}.jpg").write_bytes(take_photo(number))
    write_jsonl(
        "rows.jsonl", [{"prompt": "What?", "image": f"{number}.jpg", "response": "Sky."} for number in range(count)]
    )


def test_no_way_of_passing_a_photo_decodes_it_while_the_rows_are_read(decoders):
    write_rows(1)
    features = datasets.Features({"prompt": datasets.Value("string"), "images": [datasets.Image()]})
    table = datasets.Dataset.from_list([{"prompt": "What?", "images": [take_photo(0)]}], features)
    table.save_to_disk("saved")
    table.to_parquet("rows.parquet")
    with Image.open("0.jpg") as opened:
        sources = ["rows.jsonl", table, "saved", "rows.parquet", [{"prompt": "What?", "image": opened}]]
        (prompt,) = {load_records(source, Prompt)[0][0].prompt for source in sources}
    assert store.read_size(*list_digests(prompt)) == (129, 173)
    assert decoders == []
    assert table[0]["images"][0].size == (300, 400)


@pytest.mark.parametrize("size", [(80, 60), (160, 120), (400, 300)], ids=str)
@pytest.mark.parametrize(
    "options",
    [
        {},
        {"progressive": True},
        {"format": "PNG"},
        {"format": "WEBP"},
        {"format": "MPO", "save_all": True, "append_images": [draw(1)]},
    ],
    ids=["jpeg", "progressive", "png", "webp", "mpo"],
)
def test_a_copy_shows_the_upright_photo_without_its_position_and_survives_an_export(size, options):
    content = take_photo(0, size, **options)
    digest = store.store_image(content)
    assert PLACE in content
    assert not any(PLACE in path.read_bytes() for path in Path("cache").rglob("*") if path.is_file())
    announced = store.read_size(digest)
    image = store.open_image(digest)
    assert image.size == announced == ((129, 173) if size[0] == 400 else size[::-1])
    expected = ImageOps.exif_transpose(codec.read_header(content)).resize(image.size)
    assert np.abs(np.array(image, int) - np.array(expected)).mean() <= (2 if size[0] == 400 else 0)
    assert [path.name for path in Path("cache/fairlead/images").rglob("*") if path.is_file()] == [digest]

    write_jsonl("out/rows.jsonl", [{"prompt": to_marker(digest)}])
    assert PLACE not in Path("out", store.EXPORT_FOLDER, digest).read_bytes()
    shutil.rmtree("cache")
    load_records("out/rows.jsonl", Prompt)
    assert store.open_image(digest).tobytes() == image.tobytes()


def test_a_photo_that_is_cut_off_is_reported_while_the_rows_are_read():
    write_rows(2)
    Path("1.jpg").write_bytes(take_photo(1)[:-900])
    with pytest.raises(DataError, match=r"rows.jsonl:2: .*1.jpg.*broken"):
        load_records("rows.jsonl", Prompt)


def test_a_pending_photo_may_move_but_not_change():
    write_rows(2)
    first, second = (store.store_image(Path(name)) for name in ("0.jpg", "1.jpg"))
    assert store.store_image(Path("0.jpg").rename("moved.jpg")) == first
    assert store.open_image(first).size == (129, 173)
    Path("1.jpg").write_bytes(take_photo(7))
    with pytest.raises(DataError, match=r"1\.jpg cannot be read: it has changed"):
        store.open_image(second)
    assert store.store_image(Path("1.jpg")) != second


def test_a_run_decodes_each_photo_once_even_if_it_is_resumed(get_model, decoders, monkeypatch):
    write_rows(24)
    inputs = {"model": get_model("idefics3"), "data": "rows.jsonl"}
    settings = SETTINGS | {"train.steps": 8, "data.eval_fraction": 0}
    with stop_after_step(1), pytest.raises(Terminated):
        fairlead.train("sft", settings, **inputs)
    assert len(decoders) <= 8 + 2 * 4  # These are the rows of the movement check, of this step and of the next.
    monkeypatch.setattr(image_inputs, "_FEATURES", image_inputs.FeatureCache())
    fairlead.train("sft", settings, **inputs)
    assert len(decoders) == 24
    assert set(decoders) != {threading.current_thread()}


@pytest.mark.slow
def test_a_run_of_version_0_3_resumes_with_reduced_photos_and_a_notice(get_model, monkeypatch):
    write_rows(8)
    inputs = {"model": get_model("idefics3"), "data": "rows.jsonl"}
    with monkeypatch.context() as former, stop_after_step(1), pytest.raises(Terminated):
        former.setattr("fairlead.run.inputs.data.REDUCED_SIZE", -1)
        fairlead.train("sft", SETTINGS, **inputs)
    store_as_version(Path("runs/sft"), 2)
    shutil.rmtree("cache")
    assert fairlead.train("sft", SETTINGS, **inputs).summary["steps"] == 4
    assert Path("runs/sft/train.log").read_text("utf-8").count("images at their full size") == 1


@pytest.mark.sample("qwen2_5_vl")
@pytest.mark.parametrize("family", FAMILIES)
def test_the_tokens_that_a_size_gives_are_those_of_the_processor(get_model, family):
    processor = open_processor(AutoTokenizer.from_pretrained(get_model(family)), 128)
    for seed, size in enumerate(np.random.default_rng(0).integers(20, 220, (60, 2))):
        digest = store.store_image(draw(seed, *size))
        ids = processor.encode(to_marker(digest), processor.processor.tokenizer.encode)
        restored = [processor.placeholder_id if token < 0 else token for token in ids]
        assert restored == processor.process([[digest]])["input_ids"][0].tolist()
    assert len(processor._expansions) < 60


class DecodingRows:
    """Creates an image whenever a row is read, and counts how many are in memory together."""

    def __init__(self):
        self.images, self.most = [], 0

    def __len__(self):
        return 120

    def __iter__(self):
        for number in range(len(self)):
            image = draw(number // 2)
            self.images.append(weakref.ref(image))
            self.most = max(self.most, sum(each() is not None for each in self.images))
            yield {
                "image": image,
                "prompt": [{"role": "user", "content": "What?"}],
                "completion": [{"role": "assistant", "content": f"{number}"}],
                "label": number % 2 == 0,
            }


@pytest.mark.sample("trainer", "pairing")
@pytest.mark.parametrize("reader", ["trainer", "automatic trainer", "train", "pairing"])
def test_only_a_few_images_are_in_memory_at_a_time(get_model, reader):
    rows = DecodingRows()
    if reader == "pairing":
        assert len(load_records(rows, Preference)[0]) == 60
    elif reader == "train":
        fairlead.train("sft", SETTINGS, model=get_model("idefics3"), data=rows)
    else:
        arguments = SFTConfig("out", max_steps=1, use_cpu=True, fairlead_auto=reader != "trainer")
        SFTTrainer(get_model("idefics3"), arguments, train_dataset=rows).train()
    assert rows.most <= 32
