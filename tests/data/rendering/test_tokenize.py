"""Tests for `tokenize_records`: the token cache and tokenizing in several processes."""

import os
import time
from collections.abc import Callable, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest
from tests.data import chat_templates as forms
from tokenizers import pre_tokenizers

from fairlead.data.rendering import tokenize
from fairlead.data.rendering.render import Renderer
from fairlead.errors import DataError
from fairlead.types import Demonstration, Labelled, Message, Preference, Ranking, Record, Text

TURNS = (
    Message(role="user", content="Q"),
    Message(role="assistant", content="A"),
    Message(role="user", content="é漢🙂"),
)
RECORDS: list[Record] = [
    Demonstration("why?", "so"),
    Demonstration(TURNS, "because"),
    Demonstration("a prompt that is far too long " * 20, "dropped"),
    Demonstration("cut", "a response that is far too long " * 20),
]


def build_renderer(**options: Any) -> Renderer:
    tokenizer = options.pop("tokenizer", None) or forms.build_byte_level_tokenizer(forms.CHATML)
    return Renderer(tokenizer, **({"template": "hh", "max_length": 60, "loss_on": "assistant"} | options))


def list_cache_files(folder: Path) -> list[Path]:
    return sorted(folder.rglob("*.trees"))


# --- cache ---------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "records",
    [
        RECORDS,
        [Text("ab"), Text("c")],
        [Preference("Q", "a", "b")],
        [Ranking("Q", ("a", "b", "c")), Ranking("R", ("a",))],
    ],
)
def test_cached_trees_equal_freshly_rendered_trees(records: list[Record], tmp_path: Path) -> None:
    expected = build_renderer().trees(records)
    computed = tokenize.tokenize_records(build_renderer(), records, cache=str(tmp_path))
    (cache_file,) = list_cache_files(tmp_path)
    before = cache_file.stat().st_mtime_ns
    os.utime(cache_file, (0, 0))
    cached = tokenize.tokenize_records(build_renderer(), records, cache=str(tmp_path))
    assert computed == cached == expected
    assert list_cache_files(tmp_path) == [cache_file]
    assert cache_file.stat().st_mtime_ns >= before  # reading refreshes the mtime, so the file is not evicted


def _build_prefix_space_tokenizer() -> Any:
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    tokenizer.backend_tokenizer.pre_tokenizer = pre_tokenizers.ByteLevel(add_prefix_space=True)
    return tokenizer


def _build_tokenizer_with_other_eos() -> Any:
    tokenizer = forms.build_byte_level_tokenizer(forms.CHATML)
    tokenizer.eos_token = "<|end|>"
    return tokenizer


def test_chat_template_kwargs_are_part_of_the_cache_key(tmp_path: Path) -> None:
    options: dict[str, Any] = {"template": "chat", "max_length": 600}
    for kwargs in ({}, {"tools": [{"name": "add"}]}):
        tokenize.tokenize_records(build_renderer(**options, chat_template_kwargs=kwargs), RECORDS, cache=str(tmp_path))
    assert len(list_cache_files(tmp_path)) == 2


@pytest.mark.parametrize(
    ("options", "change"),
    [
        ({"template": "question-answer"}, None),
        ({"max_length": 61}, None),
        ({"max_prompt_length": 30}, None),
        ({"loss_on": "all"}, None),
        ({"tokenizer": _build_prefix_space_tokenizer()}, None),
        ({"tokenizer": _build_tokenizer_with_other_eos()}, None),
        ({"tokenizer": forms.build_byte_level_tokenizer(forms.CHATML, add_bos=True)}, None),
        ({"template": "chat", "tokenizer": forms.build_byte_level_tokenizer(forms.ZEPHYR)}, None),
        ({}, lambda records: records[1:]),
        ({}, lambda records: records[::-1]),
        ({}, lambda records: [replace(records[0], prompt="why!"), *records[1:]]),
        ({}, lambda records: [Labelled(r.prompt, r.response, True) for r in records]),
    ],
)
def test_changing_any_input_creates_a_new_cache_entry(
    options: dict[str, Any], change: Callable[[Sequence[Any]], list[Any]] | None, tmp_path: Path
) -> None:
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    other = change(RECORDS) if change else RECORDS
    result = tokenize.tokenize_records(build_renderer(**options), other, cache=str(tmp_path))
    assert len(list_cache_files(tmp_path)) == 2
    assert result == build_renderer(**options).trees(other)


def test_changing_the_code_creates_a_new_cache_entry(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    monkeypatch.setattr(tokenize, "_CODE", ("render.py", "trees.py"))
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    assert len(list_cache_files(tmp_path)) == 2


def test_earlier_use_of_the_tokenizer_does_not_change_the_cache_key(tmp_path: Path) -> None:
    used = forms.build_byte_level_tokenizer(forms.CHATML)
    used(["a", "abc"], padding=True, truncation=True, max_length=2)
    tokenize.tokenize_records(build_renderer(tokenizer=used), RECORDS, cache=str(tmp_path))
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    assert len(list_cache_files(tmp_path)) == 1


@pytest.mark.parametrize("damage", [lambda b: b[:-1], lambda b: b"", lambda b: b[:60] + bytes([b[60] ^ 1]) + b[61:]])
def test_a_damaged_cache_file_is_rebuilt(damage: Callable[[bytes], bytes], tmp_path: Path) -> None:
    expected = tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    (cache_file,) = list_cache_files(tmp_path)
    original_bytes = cache_file.read_bytes()
    cache_file.write_bytes(damage(original_bytes))
    assert tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path)) == expected
    assert cache_file.read_bytes() == original_bytes


@pytest.mark.slow
def test_only_large_datasets_use_the_default_cache(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path))
    assert tokenize.default_folder() == tmp_path / "fairlead" / "tokens"
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=None)
    assert list_cache_files(tmp_path) == []
    big = [Text("x" * (1 << 20))]
    tokenize.tokenize_records(build_renderer(), big, cache="none")
    assert list_cache_files(tmp_path) == []
    tokenize.tokenize_records(build_renderer(), big, cache=None)
    assert [path.parent for path in list_cache_files(tmp_path)] == [tmp_path / "fairlead" / "tokens"]
    monkeypatch.setenv("XDG_CACHE_HOME", "not/absolute")
    assert tokenize.default_folder() == Path.home() / ".cache" / "fairlead" / "tokens"


def test_cache_files_unused_for_a_month_are_removed(tmp_path: Path) -> None:
    for age, name in ((31, "old.trees"), (29, "new.trees"), (400, "notes.txt")):
        (tmp_path / name).write_bytes(b"x")
        then = time.time() - age * 86400
        os.utime(tmp_path / name, (then, then))
    tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path))
    assert {path.name for path in tmp_path.iterdir()} >= {"new.trees", "notes.txt"}
    assert not (tmp_path / "old.trees").exists()


@pytest.mark.slow
def test_an_unwritable_cache_raises_only_if_it_was_set_explicitly(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "file").write_bytes(b"")
    with pytest.raises(DataError, match="cannot be written"):
        tokenize.tokenize_records(build_renderer(), RECORDS, cache=str(tmp_path / "file"))
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "file"))
    big = [Text("x" * (1 << 20))]
    assert tokenize.tokenize_records(build_renderer(), big, cache=None) == build_renderer().trees(big)


# --- processes -----------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_several_workers_give_the_same_result_as_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("TOKENIZERS_PARALLELISM", "true")
    records = [Demonstration("Q" * (i % 80), f"{i} " * (i % 37)) for i in range(tokenize.MIN_PARALLEL_RECORDS + 123)]
    expected = build_renderer().trees(records)
    assert tokenize.tokenize_records(build_renderer(), records, workers=2) == expected
    assert expected[2].dropped
    assert expected[2].cut
    assert os.environ["TOKENIZERS_PARALLELISM"] == "true"


def test_an_error_in_a_worker_is_raised_with_its_hint() -> None:
    turns = [Message(role="narrator", content="x")]
    records = [Demonstration("Q", "B")] * tokenize.MIN_PARALLEL_RECORDS + [Demonstration(turns, "B")]
    with pytest.raises(DataError, match=r"role 'narrator'\nhint: use one of"):
        tokenize.tokenize_records(build_renderer(), records, workers=2)


@pytest.mark.slow
def test_the_check_for_no_remaining_records_covers_all_workers_together() -> None:
    records = [Demonstration("Q" * 100, "B")] * tokenize.MIN_PARALLEL_RECORDS
    with pytest.raises(DataError, match=r"no record is left .*\{'prompt longer than 59 tokens': 4000\}"):
        tokenize.tokenize_records(build_renderer(), records, workers=2)
    kept = tokenize.tokenize_records(build_renderer(), [*records, Demonstration("Q", "B")], workers=2)[1]
    assert kept == [4000]
