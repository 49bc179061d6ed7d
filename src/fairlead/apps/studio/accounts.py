"""Accounts for labellers on other machines, and the sessions of labellers and of the owner.

A session is a cookie that is signed with the studio's token and the password hash, so changing either one ends it.
Only the sessions that were signed out are stored, which lets the owner open a studio on a read-only disk.
"""

from __future__ import annotations

import hashlib
import hmac
import json
import os
import secrets
import threading
import time
from pathlib import Path

from fairlead.errors import ConfigError
from fairlead.utils.files import atomic_write

MIN_PASSWORD_LENGTH = 8
"""The minimum length of a password."""
MAX_NAME_LENGTH = 80
"""The maximum length of a name."""
SESSION_SECONDS = 30 * 24 * 3600
OWNER = ""
"""The name in the owner's sessions. No account can have it."""


class Accounts:
    """Labeller accounts, stored in one JSON file with scrypt password hashes."""

    def __init__(self, file: Path, token: str) -> None:
        self._file = file
        self._token = token
        self._lock = threading.Lock()
        self._signed_out = file.with_name("signed-out")
        # A browser sends a host's cookies to all its ports, so each folder's studio needs a name of its own.
        self.cookie_name = f"fairlead-{hashlib.sha256(os.fsencode(file.resolve())).hexdigest()[:12]}"

    def names(self) -> list[str]:
        return sorted(self._read())

    def find(self, name: str) -> str | None:
        """Return the name of the account that differs from ``name`` at most in case."""
        return next((other for other in self._read() if other.casefold() == name.strip().casefold()), None)

    def add(self, name: str, password: str) -> None:
        """Create an account. Raises ConfigError if the name is invalid or taken, or if the password is too short."""
        name = validate_name(name)
        with self._lock:
            if taken := self.find(name):
                raise ConfigError(f"there is already a labeller named {taken}", hint="use another name")
            self._set_password(name, password)

    def change_password(self, name: str, password: str) -> None:
        with self._lock:
            if name not in self._read():
                raise ConfigError(f"there is no labeller named {name!r}", hint="reload the page")
            self._set_password(name, password)

    def _set_password(self, name: str, password: str) -> None:
        if len(password) < MIN_PASSWORD_LENGTH:
            raise ConfigError(
                f"the password has only {len(password)} characters", hint=f"use {MIN_PASSWORD_LENGTH} or more"
            )
        salt = secrets.token_hex(16)
        self._write(self._read() | {name: {"salt": salt, "hash": _hash_password(password, salt)}})

    def remove(self, name: str) -> None:
        """Remove an account. Its labels are kept."""
        with self._lock:
            self._write({other: account for other, account in self._read().items() if other != name})

    def sign_in(self, name: str, password: str) -> str | None:
        """Return the cookie of a new session if the password is correct, and None otherwise."""
        name = name if name in self._read() else self.find(name) or OWNER
        account = self._read().get(name, {"salt": "", "hash": ""})  # Hash anyway: timing must not leak names.
        if not hmac.compare_digest(_hash_password(password, account["salt"]), account["hash"]):
            return None
        return self.start_session(name)

    def start_session(self, name: str) -> str:
        session = f"{name.encode().hex()}.{int(time.time()) + SESSION_SECONDS}.{secrets.token_hex(16)}"
        return f"{session}.{self._sign(session, name)}"

    def sign_out(self, cookie: str) -> None:
        """End a session, so that no copy of its cookie works either."""
        if self.name_of(cookie) is not None:
            write_private(self._signed_out / cookie.rpartition(".")[2], "")

    def name_of(self, cookie: str) -> str | None:
        """Return the account that a cookie belongs to, `OWNER`, or None if its session is invalid or has ended."""
        session, _, signature = cookie.rpartition(".")
        try:
            encoded, end, _ = session.split(".")
            name, has_expired = bytes.fromhex(encoded).decode(), int(end) < time.time()
        except ValueError:
            return None
        if has_expired or not hmac.compare_digest(signature.encode(), self._sign(session, name).encode()):
            return None
        return None if (self._signed_out / signature).exists() else name

    def _sign(self, session: str, name: str) -> str:
        payload = json.dumps([session, self._read().get(name, {}).get("hash")])
        return hmac.new(self._token.encode(), payload.encode(), "sha256").hexdigest()

    def _read(self) -> dict[str, dict[str, str]]:
        return json.loads(self._file.read_bytes()) if self._file.is_file() else {}

    def _write(self, people: dict[str, dict[str, str]]) -> None:
        write_private(self._file, json.dumps(people, ensure_ascii=False, indent=2))


def validate_name(name: object) -> str:
    """Return a labeller's name without surrounding whitespace. Raises ConfigError if it is empty or too long."""
    name = str(name or "").strip()
    if not name or len(name) > MAX_NAME_LENGTH:
        raise ConfigError(f"invalid labeller name {name!r}", hint=f"enter a name of 1 to {MAX_NAME_LENGTH} characters")
    return name


def write_private(file: Path, text: str) -> None:
    """Write a file that only its owner can read. The parent folder is restricted before the file is created."""
    file.parent.mkdir(parents=True, exist_ok=True)
    file.parent.chmod(0o700)
    with atomic_write(file) as stream:
        stream.write(text.encode())
    file.chmod(0o600)


def _hash_password(password: str, salt: str) -> str:
    return hashlib.scrypt(password.encode(), salt=salt.encode(), n=2**14, r=8, p=1).hex()
