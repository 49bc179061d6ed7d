"""Writes a job's data. Every word is one token of four characters, which is about the rate of English."""

import io
import json
import string
from pathlib import Path

import numpy as np
from PIL import Image

WORDS = np.array([f" {letter * 3}" for letter in string.ascii_lowercase], "S4")
SPREAD = 0.6
"""The standard deviation of the logarithm of a length. One text in a hundred is four times the median."""
PHOTO_SIZE = (4032, 3024)
DENSITY = slice(14, 18)
"""The bytes of a JPEG's header that give its dots per inch. They make each photo a different file."""


def write_rows(data, count):
    """Write rows.jsonl and the photos that it names."""
    random = np.random.default_rng(0)

    def write_text(median):
        length = max(2, round(median * random.lognormal(0, SPREAD)))
        return WORDS[random.integers(len(WORDS), size=length)].tobytes().decode()[1:]

    def write_turn(role):
        return {"role": role, "content": write_text(data.prompt if role == "user" else data.response)}

    if data.kind == "photos":
        Image.new("RGB", PHOTO_SIZE, "teal").save(buffer := io.BytesIO(), "JPEG", optimize=True)
        photo = bytearray(buffer.getvalue())
        Path("photos").mkdir()
    with open("rows.jsonl", "w", encoding="utf-8") as file:
        for number in range(count):
            row = {"prompt": [write_turn("user")]}
            if data.kind == "pairs":
                row |= {"chosen": [write_turn("assistant")], "rejected": [write_turn("assistant")]}
            elif data.kind == "problems":
                row["answer"] = str(number % 2)
            elif data.kind != "prompts":
                row = {"messages": [write_turn(role) for role in ("user", "assistant") * data.exchanges]}
            if data.kind == "photos":
                photo[DENSITY] = number.to_bytes(4)
                row["image"] = f"photos/{number}.jpg"
                Path(row["image"]).write_bytes(photo)
            file.write(json.dumps(row) + "\n")
