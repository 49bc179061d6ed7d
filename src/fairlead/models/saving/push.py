"""Uploads a saved or exported model to the Hugging Face Hub."""

from __future__ import annotations

import json
import os
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from fairlead.config.schema import SYSTEM_PROMPT_KEY
from fairlead.errors import ConfigError, ModelError, RunError, describe_error
from fairlead.models.loading.folders import resolve_folder
from fairlead.results.diagnostics.outcome import warn_if_unusable
from fairlead.utils import messages

EXPORT = "export.json"
"""The manifest that identifies a folder of GGUF files, which contains no transformers model."""


def push(
    folder: str | os.PathLike[str],
    repo_id: str,
    *,
    private: bool | None = None,
    token: str | None = None,
    revision: str | None = None,
    message: str = "Upload by fairlead",
) -> str:
    """Upload a model to the Hub and return the URL of its repository. Calling it again resumes an interrupted upload.

    Args:
        folder: a finished run, or a folder written by `merge` or `export`.
        repo_id: the repository, as owner/name. It is created if it does not exist.
        private: upload only to a private repository. With False, a new repository is public. By default, a new one is
            private, and an existing one keeps its visibility.
        token: the Hub token. The default is the one that you logged in with.
        revision: the branch to commit to. The default is the main branch.
        message: the commit message.

    Raises:
        ConfigError: if ``repo_id`` is invalid, or ``private`` is set and the repository is public.
        ModelError: if the folder could not be loaded from the Hub.
        RunError: if the upload fails.
    """
    folder = os.fspath(folder)
    path = Path(folder) if (Path(folder) / EXPORT).is_file() else resolve_folder(folder)
    if path is None:
        raise ModelError(
            f"{folder} does not exist", hint="use a finished run, or a folder written by `fairlead merge` or `export`"
        )
    warn_if_unusable(folder)
    require_public_base(path)
    _announce_system_prompt(path)
    with open_repository(path, repo_id, private=private, token=token) as (api, full_name):
        api.upload_folder(repo_id=full_name, folder_path=path, commit_message=message, revision=revision)
    return f"{api.endpoint}/{full_name}"


def _announce_system_prompt(path: Path) -> None:
    """A system prompt that all rows share is saved with the tokenizer, which the user may not expect."""
    if (path / EXPORT).is_file():  # A GGUF file has the template of the model that it was exported from.
        with suppress(ModelError):  # That model may have been deleted since.
            path = resolve_folder(json.loads((path / EXPORT).read_bytes()).get("model", str(path))) or path
    file = path / "tokenizer_config.json"
    if file.is_file() and (text := json.loads(file.read_bytes()).get(SYSTEM_PROMPT_KEY)):
        messages.warn(f"warning: the upload includes the system prompt of the training data: {text[:200]!r}")


@contextmanager
def open_repository(path: Path, repo_id: str, *, private: bool | None, token: str | None) -> Iterator[tuple[Any, str]]:
    """Create the repository for ``path``, and yield the Hub's client and the full name. Errors are explained."""
    from huggingface_hub import HfApi, get_token
    from huggingface_hub.errors import HfHubHTTPError, HFValidationError, OfflineModeIsEnabled

    if token is None and get_token() is None:
        raise RunError(f"cannot push {path}: no Hub token was found", hint="run `hf auth login`, or set HF_TOKEN")
    api = HfApi(token=token)
    try:
        # The Hub ignores the visibility for an existing repository.
        repo_id = api.create_repo(repo_id, private=private is not False, exist_ok=True).repo_id
        if private and not api.repo_info(repo_id).private:
            raise ConfigError(
                f"--private is set, but the repository {repo_id} is public. Nothing was uploaded",
                hint="make it private in its settings on the Hub, or choose a different name",
            )
        yield api, repo_id
    except ConfigError:
        raise
    except HFValidationError as error:
        raise ConfigError(f"{repo_id!r} is not a valid repository name: {error}", hint="use owner/name") from error
    except OfflineModeIsEnabled as error:
        raise RunError(f"cannot push {path}: HF_HUB_OFFLINE is set", hint="unset it and push again") from error
    except HfHubHTTPError as error:
        status = error.response.status_code
        hint = "use a token with write access: run `hf auth login`, or set HF_TOKEN"
        raise RunError(
            f"cannot push {path}: the Hub returned HTTP {status} for {repo_id}",
            hint=hint if status in (401, 403) else "run the same command again to resume the upload",
        ) from error
    except Exception as error:  # The client's HTTP library, and so its exceptions, depend on its version.
        raise RunError(
            f"cannot push {path}: the request to the Hub failed ({describe_error(error)})",
            hint="check the network connection, then run the same command again",
        ) from error


def require_public_base(path: Path) -> None:
    """Raise ModelError for an adapter whose base model other people could not download."""
    config_file = path / "adapter_config.json"
    if config_file.is_file():
        base = json.loads(config_file.read_text("utf-8")).get("base_model_name_or_path")
        if not base or Path(base).exists():
            raise ModelError(
                f"{path} is an adapter whose base model ({base or 'unnamed'}) exists only on this machine",
                hint="run `fairlead merge` and push its output",
            )
