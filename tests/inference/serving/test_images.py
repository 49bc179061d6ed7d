"""A server reads the images inside a request, and never those that a request names."""

import base64

import pytest
from openai import BadRequestError, OpenAI
from PIL import Image
from tests.images.encoding import encode
from tests.images.tiny import draw, save_model
from tests.inference.serving.servers import start_server

import fairlead
from fairlead.utils.request_media import refuse_references


def ask(part):
    return [{"role": "user", "content": [part, {"type": "text", "text": "What?"}]}]


def attach(url):
    return {"type": "image_url", "image_url": {"url": url}}


@pytest.mark.parametrize(
    "location", ["photo.png", "file:///photo.png", "http://example.invalid/a", "data:/../photo.png"]
)
def test_a_named_file_is_refused_in_any_kind_of_part(location):
    parts = [attach(location), {"type": "input_image", "image_url": location}, {"type": "image", "path": location}]
    for part in (*parts, {"type": "video_url", "video_url": {"url": location}}, {"image_url": location}):
        with pytest.raises(ValueError, match="must be a data URL"):
            refuse_references({"messages": ask(part)})


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2_5_vl", "smolvlm", "gemma3"])
def test_a_trained_vision_model_answers_as_it_does_in_generate(family, tmp_path):
    save_model(family, tmp_path / "base")
    rows = [{"prompt": "What?", "image": draw(n), "response": f"Noise {n}."} for n in range(8)]
    settings = {"train.steps": 2, "run.directory": str(tmp_path), "data.image_size": 64}
    run = fairlead.train("sft", settings, model=str(tmp_path / "base"), data=rows)
    image = draw(9, 200, 120)
    [expected] = fairlead.generate(run, [{"prompt": "What?", "image": image}], temperature=0, max_new_tokens=6)
    image.save(tmp_path / "photo.png")

    with start_server(run.path, tmp_path, tmp_path) as url, OpenAI(base_url=url, api_key="secret") as client:

        def complete(part):
            return client.chat.completions.create(model="sft", messages=ask(part), temperature=0, max_tokens=6)

        seen = complete(attach(f"data:image/png;base64,{base64.b64encode(encode(image)).decode()}"))
        assert seen.choices[0].message.content == expected["response"]
        assert seen.usage.prompt_tokens > complete({"type": "text", "text": ""}).usage.prompt_tokens
        for location, message in (
            (str(tmp_path / "photo.png"), "data URL"),
            ("data:image/png;base64,AAAA", "cannot be read"),
        ):
            with pytest.raises(BadRequestError, match=message):
                complete(attach(location))
        blanks = [base64.b64encode(encode(Image.new("1", (9000, 9000 + n)))).decode() for n in range(7)]
        parts = [attach(f"data:image/png;base64,{blank}") for blank in blanks]
        with pytest.raises(BadRequestError, match="567,189,000 pixels, and the limit is 500,000,000"):
            client.chat.completions.create(model="sft", messages=[{"role": "user", "content": parts}])
        with pytest.raises(BadRequestError, match="marker of an image"):
            complete({"type": "text", "text": f"<|image_{'a' * 21}|>"})
    assert not list((tmp_path / "cache").rglob("images/*"))
