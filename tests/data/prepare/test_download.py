"""Tests for preparing data from URLs, which a local server provides."""

import pytest
from tests.data.prepare.raw import format_hh_prompt, read_output, write_hh_file
from tests.data.prepare.server import QuietHandler, serve_folder
from typer.testing import CliRunner

from fairlead.apps.cli import app
from fairlead.data.prepare import prepare
from fairlead.errors import DataError


@pytest.fixture(autouse=True)
def cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    return tmp_path / "cache"


@pytest.fixture
def site(tmp_path):
    for name in ("harmless", "helpful"):
        write_hh_file(
            tmp_path / "site" / name / "test.jsonl.gz", (format_hh_prompt("Which?"), f"The {name} one.", "No.")
        )
    return tmp_path / "site"


def test_a_file_is_downloaded_once_and_then_read_from_the_cache(tmp_path, site):
    with serve_folder(site) as root:
        url = f"{root}/helpful/test.jsonl.gz?download=true"
        result = CliRunner().invoke(
            app, ["prepare", "hh-rlhf", "--from", url, "--out", str(tmp_path / "a"), "heldout=0"]
        )
    assert result.exit_code == 0, result.output
    prepare("hh-rlhf", url, tmp_path / "b", heldout=0)
    for out in "ab":
        assert [row["response"] for row in read_output(tmp_path / out, "sft")] == ["The helpful one."]


def test_files_with_the_same_name_do_not_overwrite_each_other(tmp_path, site):
    with serve_folder(site) as root:
        urls = [f"{root}/{name}/test.jsonl.gz" for name in ("harmless", "helpful")]
        prepare("hh-rlhf", urls, tmp_path / "out", heldout=0)
    assert {row["response"] for row in read_output(tmp_path / "out", "sft")} == {
        "The harmless one.",
        "The helpful one.",
    }


def test_an_incomplete_download_is_an_error_and_is_not_cached(tmp_path, site, cache):
    class TruncatingHandler(QuietHandler):
        def copyfile(self, source, outputfile):
            outputfile.write(source.read(10))

    with serve_folder(site, TruncatingHandler) as root, pytest.raises(DataError, match="closed after 10 of"):
        prepare("hh-rlhf", f"{root}/helpful/test.jsonl.gz", tmp_path / "out")
    assert [path for path in cache.rglob("*") if path.is_file()] == []


@pytest.mark.parametrize(
    ("path", "message"),
    [("missing.jsonl", "missing.jsonl cannot be downloaded: HTTP Error 404"), ("helpful/", "not end in a file name")],
)
def test_a_wrong_url_is_reported(tmp_path, site, path, message):
    with serve_folder(site) as root, pytest.raises(DataError, match=message):
        prepare("hh-rlhf", f"{root}/{path}", tmp_path / "out")


@pytest.mark.parametrize("paths", [[], ["a.jsonl", "b.jsonl"]])
def test_a_list_must_contain_urls(tmp_path, paths):
    with pytest.raises(DataError, match="a list of URLs, got"):
        prepare("hh-rlhf", paths, tmp_path / "out")
