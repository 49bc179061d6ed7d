"""Prepares the model of a finished run for use elsewhere: merged into full weights, or as a GGUF file."""

from __future__ import annotations

import io
import re
import zipfile
from collections.abc import Buffer, Iterator
from importlib.util import find_spec
from pathlib import Path
from typing import Any
from urllib.parse import quote

from starlette.responses import FileResponse, Response, StreamingResponse

from fairlead.apps.studio.run_files import find_project
from fairlead.apps.studio.workspace import Workspace
from fairlead.errors import ConfigError, FairleadError, RunError
from fairlead.models.loading.fingerprint import fingerprint_model
from fairlead.results.report.run_files import read_json
from fairlead.results.tracking import RunDirectory
from fairlead.utils import system

FORMATS = ("merged", "gguf")
EXPORT_JOB = "export"
CHUNK_BYTES = 1 << 20


class Export:
    """One format of one run's model. It is written next to the runs, so the run itself does not change."""

    def __init__(self, workspace: Workspace, name: str, format: str) -> None:
        self._workspace = workspace
        self._run = workspace.find_run(name)
        self._name = name.replace("/", "-")
        self._format = format
        model = RunDirectory(self._run).model
        if format not in FORMATS:
            raise ConfigError(f"unknown format {format!r}", hint=f"use {' or '.join(FORMATS)}")
        if not model.is_dir():
            raise RunError(f"{name} has no model yet", hint="resume the run, or wait for it to finish")

        # A run that is trained again under its name must not be given the earlier model's files.
        version = fingerprint_model(self._run)[:8]
        self._folder = workspace.exports_folder / f"{self._name}-{format}-{version}"

    def start(self) -> None:
        verb = ["merge", str(self._run)] if self._format == "merged" else ["export", str(self._run), "--to", "gguf"]
        command = [*verb, "--out", str(self._folder)]
        self._workspace.jobs.start(EXPORT_JOB, self._folder.name, [command], directory=find_project(self._run))

    def describe(self) -> dict[str, Any]:
        """Return the `status`. A finished export has its `path`, size in `bytes`, `usage` and `changes`."""
        job = self._workspace.jobs.read(EXPORT_JOB, self._folder.name)
        if job is not None and job.is_running:
            return {"status": "running"}
        if (path := self._find_result()) is not None:
            size = sum(file.stat().st_size for file in _list_files(path))
            manifest = read_json(self._folder / ("export.json" if self._format == "gguf" else "merge.json"))
            details = {"usage": self._write_usage(path), "changes": manifest.get("changes", [])}
            return {"status": "finished", "path": str(path), "bytes": size, **details}
        if self._format == "gguf" and (obstacle := self._find_gguf_obstacle()):
            return {"status": "impossible", "error": obstacle}
        return {"status": "missing", "error": job and job.error}

    def download(self) -> Response:
        if (path := self._find_result()) is None:
            raise RunError(f"the model of {self._name} has not been prepared", hint="do that on the run's page")
        if path.is_file():
            return FileResponse(path, filename=path.name)
        headers = {"Content-Disposition": f"attachment; filename*=UTF-8''{quote(self._name)}.zip"}
        return StreamingResponse(stream_zip(path, self._name), media_type="application/zip", headers=headers)

    def _find_result(self) -> Path | None:
        """Both commands give their result its name only when it is complete."""
        if self._format == "gguf":
            return next(self._folder.glob("[!.]*.gguf"), None)
        return self._folder if self._folder.is_dir() else None

    def _write_usage(self, path: Path) -> str:
        if self._format == "gguf":
            return "\n".join(
                system.join_command([program, "-m", path.name]) for program in ("llama-cli", "llama-server")
            )
        # The model's card has the example that suits its kind.
        example = re.search(r"```python\n(.*?)```", (path / "README.md").read_text("utf-8"), re.DOTALL)
        location = f"folder = {self._name!r}  # the unpacked download"
        return re.sub(r"(?m)^folder = .*$", lambda _: location, example[1].strip()) if example else ""

    def _find_gguf_obstacle(self) -> str | None:
        from fairlead.inference.export.families import build_metadata, get_exported_config
        from fairlead.models.architecture import is_multimodal
        from fairlead.models.merge.whole import find_policy

        if find_spec("gguf") is None:
            return "it needs a package that is not installed: pip install 'fairlead-align[gguf]'"
        try:
            config = get_exported_config(find_policy(str(self._run)).model.config)
            if not is_multimodal(config):  # Merging may reduce a multimodal base to its text model.
                build_metadata(config)
        except FairleadError as error:
            return error.message
        return None


def _list_files(path: Path) -> list[Path]:
    return [path] if path.is_file() else sorted(file for file in path.rglob("*") if file.is_file())


class _Pipe(io.RawIOBase):
    """Collects what is written to it until it is taken out."""

    def __init__(self) -> None:
        self._content = bytearray()

    def write(self, data: Buffer) -> int:
        self._content += data
        return memoryview(data).nbytes

    def take(self) -> bytes:
        content, self._content = bytes(self._content), bytearray()
        return content


def stream_zip(folder: Path, name: str) -> Iterator[bytes]:
    """Yield a ZIP archive of a folder in pieces, so that a model needs no second copy on disk or in memory."""
    pipe = _Pipe()
    with zipfile.ZipFile(pipe, "w") as archive:
        for file in _list_files(folder):
            entry = zipfile.ZipInfo.from_file(file, f"{name}/{file.relative_to(folder).as_posix()}")
            with file.open("rb") as source, archive.open(entry, "w") as target:
                while chunk := source.read(CHUNK_BYTES):
                    target.write(chunk)
                    yield pipe.take()
    yield pipe.take()
