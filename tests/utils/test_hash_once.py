"""The hash of a large file is remembered."""

import hashlib

from fairlead.utils import files


def test_a_large_file_is_hashed_once_until_it_changes_even_by_another_process(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.setattr(files, "MIN_REMEMBERED_BYTES", 1)
    monkeypatch.setattr(files, "SETTLING_SECONDS", -1)
    reads = []
    file_sha256 = files.file_sha256
    monkeypatch.setattr(files, "file_sha256", lambda path: reads.append(path) or file_sha256(path))
    path = tmp_path / "model.safetensors"

    for content in (b"first", b"second"):
        path.write_bytes(content)
        for _ in range(2):
            assert files.hash_once(path) == hashlib.sha256(content).hexdigest()
            files._hash_version.cache_clear()
    assert len(reads) == 2
