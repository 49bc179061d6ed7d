"""A model that counts pixels must not learn boxes for an image that it sees at another size."""

import pytest

import fairlead
from fairlead.data.sources.write import write_jsonl
from fairlead.errors import DataError
from fairlead.run.inputs import images
from tests.images.tiny import draw

BOX = '[{"bbox_2d": [10, 20, 90, 60], "label": "jar"}]'
SETTINGS = {"data.path": "rows.jsonl", "train.steps": 1, "data.eval_fraction": 0, "train.num_samples": 0}


@pytest.fixture(autouse=True)
def _lower_default_size(monkeypatch):
    monkeypatch.setattr(images, "CPU_SIZE", 64)


def write_rows(response=BOX):
    sizes = [(48, 32), (100, 81), (90, 60)]
    for number, size in enumerate(sizes):
        draw(number, *size).save(f"{number}.png")
    write_jsonl("rows.jsonl", [{"prompt": "Where?", "image": f"{n}.png", "response": response} for n in range(3)])


def test_the_error_names_the_size_that_keeps_every_image_whole(get_model):
    write_rows()
    settings = SETTINGS | {"model.path": str(get_model("qwen2_5_vl"))}
    with pytest.raises(DataError, match=r"1\.png") as raised:
        fairlead.train("sft", settings)
    assert "data.image_size=90" in raised.value.hint

    fairlead.train("sft", settings | {"data.image_size": 90})


@pytest.mark.parametrize(
    ("family", "response", "size", "is_warned"),
    [("qwen2_5_vl", BOX, 64, True), ("qwen3_vl", BOX, None, True), ("qwen2_5_vl", "On the left.", None, False)],
)
def test_a_chosen_size_another_family_or_a_row_without_boxes_trains(
    get_model, capsys, family, response, size, is_warned
):
    write_rows(response)
    fairlead.train("sft", SETTINGS | {"model.path": str(get_model(family)), "data.image_size": size})
    assert ("the coordinates in its row" in "".join(capsys.readouterr())) == is_warned
