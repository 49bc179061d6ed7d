"""A read-only Hugging Face Hub on loopback, for the real client.

Like the Hub, it stores binary files in Xet, whose hashes are not SHA-256. Only the Xet transfer, which is a native
library with a protocol of its own, is replaced by a plain download.
"""

import hashlib
import json
import os
import re
import subprocess
import sys
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from threading import Thread
from urllib.parse import unquote, urlsplit

COMMIT = "dce01c9b08f87459cf36a430d809084718273017"
BINARY = (".parquet", ".gz", ".safetensors")
REPLACE_XET = """
import os, urllib.request
from huggingface_hub import file_download
def download(*, incomplete_path, xet_file_data, **_):
    urllib.request.urlretrieve(f"{os.environ['HF_ENDPOINT']}/xet/{xet_file_data.file_hash}", incomplete_path)
file_download.xet_get = download
"""


def describe_file(name, content):
    entry = {"type": "file", "path": name, "size": len(content), "oid": hashlib.sha1(content).hexdigest()}
    if not name.endswith(BINARY):
        return entry
    pointer = {"oid": hashlib.sha256(content).hexdigest(), "size": len(content), "pointerSize": 130}
    return entry | {"lfs": pointer, "xetHash": hashlib.blake2s(content).hexdigest()}


class Handler(BaseHTTPRequestHandler):
    def do_GET(self):
        path, repositories = unquote(urlsplit(self.path).path), self.server.repositories
        if path.startswith("/xet/"):
            contents = (content for files in repositories.values() for content in files.values())
            return self.send(next(each for each in contents if hashlib.blake2s(each).hexdigest() == path[5:]))
        name, rest = re.fullmatch(r"(?:/api)?(?:/datasets|/models)?/([^/]+/?[^/]*)/?(.*)", path).groups()
        if name not in repositories:
            return self.send(b"", 404, {"X-Error-Code": "RepoNotFound"})
        files, (action, _, inside) = repositories[name], [*rest.split("/", 2), "", ""][:3]
        if action == "resolve":
            return self.send_file(inside, files.get(inside))
        entries = [describe_file(*file) for file in files.items()]
        folders = {name.rpartition("/")[0] for name in files} - {""}
        entries += [{"type": "directory", "path": folder, "oid": "0" * 40} for folder in sorted(folders)]
        if action == "paths-info":
            request = unquote(self.rfile.read(int(self.headers["Content-Length"])).decode())
            reply = [entry for entry in entries if re.search(rf"[=\"]{re.escape(entry['path'])}([&\"]|$)", request)]
        elif action == "tree":
            reply = [entry for entry in entries if entry["path"].startswith(f"{inside}/" if inside else "")]
            if "recursive=true" not in self.path.lower():
                reply = [entry for entry in reply if entry["path"].rpartition("/")[0] == inside]
        else:
            reply = {"id": name, "sha": COMMIT, "siblings": [{"rfilename": name} for name in files]}
        return self.send(json.dumps(reply).encode())

    do_HEAD = do_POST = do_GET

    def send_file(self, name, content):
        if content is None:
            return self.send(b"", 404, {"X-Error-Code": "EntryNotFound"})
        entry = describe_file(name, content)
        headers = {"ETag": entry["oid"]}
        if "lfs" in entry:
            headers |= {"X-Linked-Etag": entry["lfs"]["oid"], "X-Linked-Size": len(content)}
            headers |= {"X-Xet-Hash": entry["xetHash"], "X-Xet-Refresh-Route": f"{self.server.url}/token"}
        if wanted := re.fullmatch(r"bytes=(\d+)-(\d+)", self.headers.get("Range", "")):
            return self.send(content[int(wanted[1]) : int(wanted[2]) + 1], 206, headers)
        return self.send(content, 200, headers)

    def send(self, body, status=200, headers=None):
        self.send_response(status)
        for name, value in {"Content-Length": len(body), "X-Repo-Commit": COMMIT, **(headers or {})}.items():
            self.send_header(name, str(value))
        self.end_headers()
        self.wfile.write(b"" if self.command == "HEAD" else body)

    def log_message(self, *_):
        pass


class Hub(ThreadingHTTPServer):
    """Serves `repositories`, which maps each ID to the contents of its files by path."""

    def __init__(self, home):
        super().__init__(("127.0.0.1", 0), Handler)
        self.home, self.url, self.repositories = home, f"http://127.0.0.1:{self.server_port}", {}

    def run(self, *arguments, code="from fairlead.apps.cli import main; main()", **variables):
        """Run a Fairlead command with caches of its own. The client reads its settings when it is imported."""
        environment = {name: value for name, value in os.environ.items() if not name.startswith("HF_")}
        environment |= {"HF_ENDPOINT": self.url, "HF_HOME": str(self.home / "hub"), "no_proxy": "127.0.0.1"}
        environment |= {"HF_HUB_DISABLE_PROGRESS_BARS": "1", "HF_HUB_DISABLE_TELEMETRY": "1"}
        environment |= {"XDG_CACHE_HOME": str(self.home / "cache"), "COLUMNS": "500", **variables}
        command = [
            sys.executable,
            "-c",
            f"{REPLACE_XET}\n{code}",
            *map(str, arguments),
        ]
        return subprocess.run(command, env=environment, cwd=self.home, capture_output=True, text=True)


@contextmanager
def serve_hub(home):
    with Hub(home) as hub:
        thread = Thread(target=hub.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield hub
        finally:
            hub.shutdown()
            thread.join()
