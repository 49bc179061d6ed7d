"""Helpers that write small Stack Exchange dumps, prepare them and read the results."""

from pathlib import Path
from typing import Any
from xml.sax.saxutils import quoteattr

from pyarrow import parquet

from fairlead.data.prepare.stack_exchange import StackExchangeOptions, posts_files, write

Attributes = dict[str, object]
SPLITS = ("finetune", "reward", "rl", "evaluation")


def write_table(path: Path, root: str, *rows: Attributes) -> Path:
    """Write a table as Stack Exchange does: with a BOM, CRLF line endings and one row per line."""
    lines = (" ".join(f"{k}={quoteattr(str(v))}" for k, v in row.items()) for row in rows)
    text = "".join(f"  <row {line} />\n" for line in lines)
    text = f'\ufeff<?xml version="1.0" encoding="utf-8"?>\n<{root}>\n{text}</{root}>'
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_bytes(text.replace("\n", "\r\n").encode())
    return path


def write_dump(folder: Path, *posts: Attributes) -> Path:
    write_table(folder / "Posts.xml", "posts", *posts)
    return folder


def write_duplicate_links(folder: Path, *pairs: tuple[int, int], kind: int = 3) -> Path:
    links: list[Attributes] = [
        {"Id": n, "PostId": a, "RelatedPostId": b, "LinkTypeId": kind} for n, (a, b) in enumerate(pairs)
    ]
    return write_table(folder / "PostLinks.xml", "postlinks", *links)


def make_question(id: int, **attributes: object) -> Attributes:
    return {"Id": id, "PostTypeId": 1, "Score": 1, "Title": f"T{id}", "Body": f"<p>Q{id}</p>"} | attributes


def make_answer(id: int, parent: int, score: int = 0, **attributes: object) -> Attributes:
    return {"Id": id, "PostTypeId": 2, "ParentId": parent, "Score": score, "Body": f"<p>A{id}</p>"} | attributes


def make_thread(id: int, *scores: int) -> list[Attributes]:
    return [make_question(id), *(make_answer(id + number, id, score) for number, score in enumerate(scores, start=1))]


def prepare_dump(dump: Path, out: Path, *, seed: int = 0, **options: Any) -> dict[str, Any]:
    """Prepare a dump, check that every post is kept or dropped, and return the counts."""
    out.mkdir(parents=True, exist_ok=True)
    counts = write(posts_files(dump), out, StackExchangeOptions(**options), seed, lambda _: None)
    assert counts["read"] == counts["kept"] + sum(counts["dropped"].values())
    return counts


def make_single_split_options(split: str) -> dict[str, Any]:
    return {name: float(name == split) for name in SPLITS}


def read_output(out: Path, name: str) -> list[dict[str, Any]]:
    path = out / f"{name}.parquet"
    return parquet.read_table(path).to_pylist() if path.exists() else []


def read_folder_bytes(folder: Path) -> dict[str, bytes]:
    return {file.name: file.read_bytes() for file in folder.iterdir()}


def write_many_threads(folder: Path, number: int = 60) -> Path:
    return write_dump(folder, *(post for id in range(1, number * 3, 3) for post in make_thread(id, 0, 5)))
