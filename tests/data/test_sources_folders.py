"""Tests for reading rows from folders, archives, saved datasets and the Hub, and for selecting their splits."""

import gzip
import io
import json
import os
import shutil
import subprocess
import tarfile
import zipfile
from collections import Counter
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import datasets
import pandas
import pyarrow
import pytest

from fairlead.data.reading.records import load_records
from fairlead.data.sources import Row, read_source
from fairlead.data.sources.hub import hub_rows
from fairlead.errors import DataError
from fairlead.types import Labelled


def read(source: Path | str, **options: Any) -> list[Row]:
    return list(read_source(str(source), **options))


def read_data(source: Path | str, **options: Any) -> list[dict[str, Any]]:
    return [row.data for row in read(source, **options)]


def get_read_error(source: Path | str, **options: Any) -> str:
    with pytest.raises(DataError) as caught:
        read(source, **options)
    return str(caught.value)


def write_folder(path: Path, files: Mapping[str, bytes]) -> Path:
    for name, data in files.items():
        (path / name).parent.mkdir(parents=True, exist_ok=True)
        (path / name).write_bytes(data)
    return path


def write_tar(path: Path, files: Mapping[str, bytes], mode: str = "w") -> Path:
    with tarfile.open(path, mode) as archive:  # pyright: ignore[reportCallIssue, reportArgumentType]
        for name, data in files.items():
            member = tarfile.TarInfo(name)
            member.size = len(data)
            archive.addfile(member, io.BytesIO(data))
    return path


def require_shared_data(name: str) -> Path:
    path = Path(os.environ.get("FAIRLEAD_DATA", "")) / name
    if not os.environ.get("FAIRLEAD_DATA") or not path.exists():
        pytest.skip(f"FAIRLEAD_DATA names no folder with {name}")
    return path


# --- folders and archives of data files ----------------------------------------------------------------------------


def test_the_data_files_of_a_folder_are_read_in_sorted_order_and_other_files_are_skipped(tmp_path: Path) -> None:
    files = {
        "b.jsonl": b'{"n": 2}\n',
        "a/deep.json.gz": gzip.compress(b'[{"n": 1}]'),
        "LICENSE.txt": b"x",
        "README.md": b"x",
        "plot.png": b"x",
        ".cache/c.jsonl": b"x",
    }
    notes = Counter[str]()
    rows = read(write_folder(tmp_path, files), notes=notes)
    assert [(row.data["n"], row.place) for row in rows] == [
        (1, f"{tmp_path / 'a/deep.json.gz'}:1"),
        (2, f"{tmp_path / 'b.jsonl'}:1"),
    ]
    assert notes == {"files skipped: no data": 3}


def test_a_folder_with_mixed_formats_raises_and_lists_them(tmp_path: Path) -> None:
    write_folder(tmp_path, {"a.jsonl": b'{"n": 1}', "b.csv": b"n\n1\n", "c.csv": b"n\n1\n"})
    assert "mixes formats (CSV: b.csv; JSON: a.jsonl)" in get_read_error(tmp_path)


def test_a_folder_without_data_raises_and_lists_its_files(tmp_path: Path) -> None:
    write_folder(tmp_path, {"Posts.xml": b"<posts/>", "README": b"x"})
    assert (
        get_read_error(tmp_path) == f"{tmp_path} contains no data files\nhint: pass one of its files: Posts.xml, README"
    )
    write_folder(tmp_path, {"data.tar.gz": b""})
    assert get_read_error(tmp_path).endswith("hint: pass one of its files: data.tar.gz")


def test_a_folder_of_empty_files_is_an_error_and_one_empty_file_among_others_is_not(tmp_path: Path) -> None:
    write_folder(tmp_path, {"a.jsonl": b"", "b.jsonl": b"\n"})
    assert "contains no rows" in get_read_error(tmp_path)
    write_folder(tmp_path, {"c.jsonl": b'{"n": 1}'})
    assert read_data(tmp_path) == [{"n": 1}]


def test_a_damaged_file_in_a_folder_is_reported_by_name(tmp_path: Path) -> None:
    write_folder(tmp_path, {"a.jsonl": b'{"n": 1}\n', "b.jsonl.gz": gzip.compress(b'{"n": 2}\n' * 99)[:-9]})
    assert get_read_error(tmp_path).startswith(f"{tmp_path / 'b.jsonl.gz'} is truncated or damaged")


FILES = {
    "d/a.jsonl": b'{"n": 1}\n\n{"n": 2}\n',
    "d/b.jsonl.gz": gzip.compress(b'{"n": 3}\n'),
    "d/README": b"x",
    "../evil.jsonl": b'{"n": 4}\n',
    "d/._a.jsonl": b"x",
}


@pytest.mark.parametrize(
    "name", ["a.tar", "a.tar.gz", "a.tar.bz2", "a.tar.xz", "a.tar.zst", "a.zip", "named-otherwise"]
)
def test_an_archive_is_read_like_a_folder_without_being_extracted(tmp_path: Path, name: str) -> None:
    home = tmp_path / "home"
    home.mkdir()
    path = home / name
    if name == "a.zip":
        with zipfile.ZipFile(path, "w") as archive:
            for member, data in FILES.items():
                archive.writestr(member, data)
    elif name == "a.tar.zst":
        path.write_bytes(pyarrow.compress(write_tar(path, FILES).read_bytes(), codec="zstd", asbytes=True))
    else:
        write_tar(path, FILES, "w:" + name.partition(".tar.")[2] if ".tar." in name else "w")
    assert [(row.data["n"], row.place.removeprefix(f"{path}:")) for row in read(path)] == [
        (1, "d/a.jsonl:1"),
        (2, "d/a.jsonl:3"),
        (3, "d/b.jsonl.gz:1"),
        (4, "../evil.jsonl:1"),
    ]
    assert [entry.relative_to(tmp_path).as_posix() for entry in tmp_path.rglob("*")] == ["home", f"home/{name}"]


def test_a_table_in_an_archive_is_read(tmp_path: Path) -> None:
    buffer = io.BytesIO()
    pandas.DataFrame({"text": ["a"]}).to_parquet(buffer)
    assert read_data(write_tar(tmp_path / "a.tar", {"a.parquet": buffer.getvalue()})) == [{"text": "a"}]


@pytest.mark.parametrize("mode", ["w", "w:gz"])
def test_a_truncated_archive_raises_before_the_first_row(tmp_path: Path, mode: str) -> None:
    path = write_tar(tmp_path / "a.tar", {f"{n}.jsonl": b'{"n": %d}\n' % n * 100 for n in range(4)}, mode)
    content = path.read_bytes()
    step, end = (256, 4 * (512 + 1024) + 512) if mode == "w" else (7, len(content))
    for length in range(512 if mode == "w" else 20, end, step):
        path.write_bytes(content[:length])
        with pytest.raises(DataError, match=r"a\.tar is truncated or damaged"):
            next(read_source(str(path)))
    path.write_bytes(content)
    assert len(read(path)) == 400


def test_an_encrypted_zip_is_an_error(tmp_path: Path) -> None:
    path = tmp_path / "a.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("a.jsonl", b'{"n": 1}')
    content = bytearray(path.read_bytes())
    content[6] |= 1  # the flags of the member, and of its entry in the directory
    content[content.index(b"PK\x01\x02") + 8] |= 1
    path.write_bytes(bytes(content))
    assert "a.zip is encrypted" in get_read_error(path)


@pytest.mark.parametrize("damage", ["cut", "changed"])
def test_a_damaged_zip_is_an_error(tmp_path: Path, damage: str) -> None:
    path = tmp_path / "a.zip"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        archive.writestr("a.jsonl", b'{"n": 1}\n' * 99)
    content = bytearray(path.read_bytes())
    content[14] ^= damage == "changed"  # a byte of the checksum
    content[content.index(b"PK\x01\x02") + 16] ^= damage == "changed"
    path.write_bytes(bytes(content[:-9] if damage == "cut" else content))
    assert "is truncated or damaged" in get_read_error(path)


@pytest.mark.parametrize("kind", ["version", "compression"])
def test_a_zip_with_an_unsupported_version_or_compression_raises(tmp_path: Path, kind: str) -> None:
    path = tmp_path / "a.zip"
    with zipfile.ZipFile(path, "w") as archive:
        archive.writestr("a.jsonl", b'{"n": 1}\n')
    content = bytearray(path.read_bytes())
    entry = content.index(b"PK\x01\x02")
    if kind == "version":
        content[entry + 6] = 99
    else:
        content[8] = content[entry + 10] = 97
    path.write_bytes(bytes(content))
    assert "a.zip cannot be read: " in get_read_error(path) and "extract it and pass the folder" in get_read_error(path)


def test_an_unreadable_file_in_a_folder_is_reported_by_name(tmp_path: Path) -> None:
    (tmp_path / "a.jsonl").write_bytes(b'{"n": 1}\n')
    (tmp_path / "b.jsonl").symlink_to(tmp_path / "on another disk")
    assert get_read_error(tmp_path).startswith(f"{tmp_path / 'b.jsonl'} cannot be read: No such file")


def test_damage_inside_a_tar_is_an_error(tmp_path: Path) -> None:
    path = write_tar(tmp_path / "a.tar", {f"{n}.jsonl": b'{"n": 1}\n' for n in range(4)})
    content = bytearray(path.read_bytes())
    content[2048:2148] = b"\xff" * 100  # the header of the third member
    path.write_bytes(bytes(content))
    assert "a.tar is truncated or damaged" in get_read_error(path)


# --- splits --------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("names", "train", "heldout"),
    [
        ("train test extra", "train", "test"),
        ("train-00000-of-00002 train-00001-of-00002 valid test", "train-00000-of-00002 train-00001-of-00002", "test"),
        ("data/train/a data/validation/a", "data/train/a", "data/validation/a"),
        ("TinyStories-train TinyStories-valid", "TinyStories-train", "TinyStories-valid"),
        ("a b", "a b", "a b"),
        ("a eval", "a", "eval"),
        ("harmless/test", "harmless/test", "harmless/test"),
        ("latest contrast", "contrast latest", "contrast latest"),
        ("train", "train", None),
        ("test dev", None, "test"),
    ],
)
def test_the_split_is_chosen_by_name(tmp_path: Path, names: str, train: str | None, heldout: str | None) -> None:
    write_folder(tmp_path, {f"{name}.jsonl": json.dumps({"name": name}).encode() for name in names.split()})
    for expected, is_heldout in ((train, False), (heldout, True)):
        if expected is None:
            assert "has no split for" in get_read_error(tmp_path, heldout=is_heldout)
        else:
            assert " ".join(row["name"] for row in read_data(tmp_path, heldout=is_heldout)) == expected


def test_the_preferred_split_is_read_if_there_are_several(tmp_path: Path) -> None:
    names = ["train_sft.jsonl", "train_prefs.jsonl", "test_sft.jsonl", "test_prefs.jsonl"]
    write_folder(tmp_path, {name: json.dumps({"name": name}).encode() for name in names})
    assert read_data(tmp_path, prefer=["preference", "prefs", "sft"]) == [{"name": "train_prefs.jsonl"}]
    assert read_data(tmp_path, prefer=["sft"], heldout=True) == [{"name": "test_sft.jsonl"}]
    assert read_data(tmp_path, prefer=["gen"]) == [{"name": "train_sft.jsonl"}]  # both splits contain the same rows


# --- labels by name ------------------------------------------------------------------------------------------------

BAD_TEXT = "The whole film is set in one café, and nothing at all happens there for two hours. I will not go again."
REVIEWS = {
    "aclImdb/README": b"x",
    "aclImdb/imdb.vocab": b"x",
    "aclImdb/imdbEr.txt": b"0.1",
    "aclImdb/test/neg/0_2.txt": b"Bad.",
    "aclImdb/train/pos/0_9.txt": "Good.<br />\u0085\nYes\r\n".encode(),
    "aclImdb/train/neg/7_1.txt": f"{BAD_TEXT}\0".encode("cp1252"),
    "aclImdb/train/unsup/0_0.txt": b"",
    "aclImdb/train/urls_pos.txt": b"http://x",
}
GOOD = {
    "text": "Good.<br />\u0085\nYes\r\n",
    "label": 1,
    "rating": 9,
    "split": "train",
    "path": "aclImdb/train/pos/0_9.txt",
}
BAD = {"text": BAD_TEXT, "label": 0, "rating": 1, "split": "train", "path": "aclImdb/train/neg/7_1.txt"}
UNSUP = {"text": "", "label": None, "split": "train", "path": "aclImdb/train/unsup/0_0.txt"}
TEST = {"text": "Bad.", "label": 0, "rating": 2, "split": "test", "path": "aclImdb/test/neg/0_2.txt"}


def test_imdb_reviews_are_read_from_an_archive_or_a_folder(tmp_path: Path) -> None:
    notes = Counter[str]()
    archive = write_tar(tmp_path / "aclImdb_v1.tar.gz", REVIEWS, "w:gz")
    assert read_data(archive, notes=notes) == [GOOD, BAD, UNSUP]
    assert notes == {
        "files skipped: no data": 4,
        "files skipped: another split": 1,
        "files decoded as cp1252": 1,
        "NUL characters dropped": 1,
    }
    assert read_data(archive, heldout=True) == [TEST]
    unpacked = write_folder(tmp_path / "unpacked", REVIEWS)
    assert read_data(unpacked) == [BAD, GOOD, UNSUP]
    assert [row.place for row in read(unpacked, heldout=True)] == [f"{unpacked}/aclImdb/test/neg/0_2.txt"]


def test_pos_and_neg_folders_are_read_as_labelled_texts(tmp_path: Path) -> None:
    write_folder(tmp_path, {"neg/cv000_29416.txt": b"no", "pos/x.txt": b"yes"})
    assert read_data(tmp_path) == [
        {"text": "no", "label": 0, "path": "neg/cv000_29416.txt"},
        {"text": "yes", "label": 1, "path": "pos/x.txt"},
    ]


def test_lines_of_pos_and_neg_files_are_labelled_by_the_file_suffix(tmp_path: Path) -> None:
    write_folder(tmp_path, {"rt.pos": b"a nice caf\xe9 .\n", "rt.neg": b"no\n\nnone\n"})
    assert read_data(tmp_path) == [
        {"text": "no", "label": 0},
        {"text": "none", "label": 0},
        {"text": "a nice café .", "label": 1},
    ]
    assert read_data(tmp_path / "rt.pos") == [{"text": "a nice café .", "label": 1}]


@pytest.mark.slow
def test_every_review_of_the_published_archive_is_read() -> None:
    path = require_shared_data("imdb/aclImdb_v1.tar.gz")
    listed = subprocess.run(["tar", "tf", path], capture_output=True, text=True, check=True).stdout.split("\n")
    parts = Counter(tuple(name.split("/")[1:3]) for name in listed if name.count("/") == 3 and name.endswith(".txt"))
    assert sum(parts.values()) == 6100
    for heldout in (False, True):
        rows = read_data(path, heldout=heldout)
        counts = Counter((row["split"], {1: "pos", 0: "neg", None: "unsup"}[row.get("label")]) for row in rows)
        assert counts == {key: number for key, number in parts.items() if key[0] == ("test" if heldout else "train")}
        assert all((row["rating"] > 5) == row["label"] for row in rows if row["label"] is not None)


def test_every_snippet_of_rt_polarity_is_read() -> None:
    path = require_shared_data("rt-polarity")
    assert Counter(row["label"] for row in read_data(path)) == {0: 4000, 1: 4000}
    bytes_read = (path / "rt-polarity.pos").read_bytes()
    rows = read_data(path / "rt-polarity.pos")
    assert "\n".join(row["text"] for row in rows) == bytes_read.decode("cp1252").rstrip("\n")


# --- datasets ------------------------------------------------------------------------------------------------------

TRAIN = [{"messages": [{"role": "user", "content": "\u0085"}], "n": 1}, {"messages": [], "n": None}]


def test_a_saved_dataset_is_read(tmp_path: Path) -> None:
    datasets.Dataset.from_list(TRAIN).save_to_disk(str(tmp_path))
    assert [(row.data, row.place) for row in read(tmp_path)] == [
        (TRAIN[0], f"{tmp_path} row 1"),
        (TRAIN[1], f"{tmp_path} row 2"),
    ]
    assert read_data(tmp_path, heldout=True) == TRAIN


def save_splits(path: Path, *names: str) -> Path:
    splits = {name: datasets.Dataset.from_list([{"name": name}]) for name in names}
    datasets.DatasetDict(**splits).save_to_disk(str(path))
    return path


def test_the_split_of_a_saved_dataset_is_chosen_by_name(tmp_path: Path) -> None:
    both = save_splits(tmp_path / "both", "train", "validation", "test")
    assert [(row.data, row.place) for row in read(both)] == [({"name": "train"}, f"{both} train row 1")]
    assert read_data(both, heldout=True) == [{"name": "test"}]
    assert read_data(save_splits(tmp_path / "valid", "train", "validation"), heldout=True) == [{"name": "validation"}]
    assert "has no split for evaluation; its splits are train" in get_read_error(
        save_splits(tmp_path / "one", "train"), heldout=True
    )
    many = save_splits(tmp_path / "many", "train_sft", "train_prefs", "test_sft", "test_prefs")
    assert read_data(many, prefer=["prefs"]) == [{"name": "train_prefs"}]


def test_a_damaged_saved_dataset_is_an_error(tmp_path: Path) -> None:
    path = save_splits(tmp_path, "train")
    (arrow,) = path.rglob("*.arrow")
    arrow.write_bytes(arrow.read_bytes()[:100])
    assert f"{path} cannot be read" in get_read_error(path)


def test_a_data_set_is_streamed_by_datasets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """No network is needed, because `datasets` loads a local folder whose path matches the ID."""
    monkeypatch.setattr("datasets.config.HF_DATASETS_CACHE", tmp_path / "cache")
    monkeypatch.chdir(tmp_path)
    write_folder(
        tmp_path / "owner/name-v1.0",
        {
            "train.jsonl": b'{"n": 1, "text": "a\\u0085b"}\n{"n": 2, "text": ""}\n',
            "test.jsonl": b'{"n": 3, "text": "c"}\n',
        },
    )
    notes = Counter[str]()
    rows = list(hub_rows("owner/name-v1.0", notes, heldout=False, prefer=()))
    assert [(row.data, row.place) for row in rows] == [
        ({"n": 1, "text": "a\u0085b"}, "owner/name-v1.0 train row 1"),
        ({"n": 2, "text": ""}, "owner/name-v1.0 train row 2"),
    ]
    assert [row.data["n"] for row in hub_rows("owner/name-v1.0", notes, heldout=True, prefer=())] == [3]


@pytest.mark.parametrize("name", ["owner/name", "owner/name-v1.0", "owner/name.v2:main"])
def test_an_id_that_is_not_a_local_path_is_loaded_from_the_hub(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    message = get_read_error(name)
    assert message.startswith(f"{name} is not a local file and cannot be loaded from the Hub: Couldn't reach")
    assert message.endswith("hint: check the name and the network, or pass a local copy")


def test_a_local_folder_takes_precedence_over_the_hub(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    write_folder(tmp_path, {"owner/name-v1.0/a.csv": b"n\n1\n"})
    assert read_data("owner/name-v1.0") == [{"n": "1"}]
    assert get_read_error("owner/nam-v1.0").endswith("did you mean name-v1.0?")


@pytest.mark.parametrize(
    "name", ["data/train.jsonl", "data/a.tar.gz", "data/a.txt.zst", "a.b/c/d", "./x/y", "name", "/x/y"]
)
def test_a_name_that_cannot_be_a_hub_id_is_reported_as_a_missing_file(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.chdir(tmp_path)
    assert get_read_error(name).startswith(f"{name.removeprefix('./')} does not exist")


@pytest.mark.parametrize("layout", ["folders", "files", "archive"])
def test_a_limit_keeps_the_proportions_of_pos_and_neg(layout: str, tmp_path: Path) -> None:
    texts = {"neg": [f"bad {number}" for number in range(20)], "pos": [f"good {number}" for number in range(10)]}
    if layout == "files":
        files = {f"rt.{label}": "\n".join(lines).encode() for label, lines in texts.items()}
    else:
        files = {f"{label}/{text}.txt": text.encode() for label, lines in texts.items() for text in lines}
    write_folder(tmp_path / "reviews", files)
    source = str(tmp_path / "reviews")
    if layout == "archive":
        source = shutil.make_archive(source, "gztar", source)

    def count_labels(**options: Any) -> Counter[bool]:
        return Counter(record.label for record in load_records(source, Labelled, limit=6, **options)[0])

    assert count_labels() == {False: 4, True: 2}
    assert count_labels(interleaves_labels=False) == {False: 6}  # A stored run keeps the rows that it began with.
