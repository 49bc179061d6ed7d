"""The studio's routes for blind votes between a run's model and its starting model."""

from __future__ import annotations

import secrets
from dataclasses import asdict
from typing import Any

from starlette.routing import Route

from fairlead.apps.studio.data_files import DataChoice, load_prompts
from fairlead.apps.studio.label_routes import present_item
from fairlead.apps.studio.routing import Fields, get, post
from fairlead.apps.studio.run_files import find_project
from fairlead.apps.studio.workspace import Workspace
from fairlead.apps.voting.ballot import BallotFile
from fairlead.data.sources import write_jsonl

BALLOT_JOB = "ballot"


class VoteRoutes:
    """Every route returns the next pair or, if none is left, the result."""

    def __init__(self, workspace: Workspace) -> None:
        self._workspace = workspace
        self._jobs = workspace.jobs

    def list_routes(self) -> list[Route]:
        return [
            get("/api/ballot", self.read),
            post("/api/ballot/open", self.open),
            post("/api/ballot/vote", self.vote),
            post("/api/ballot/undo", self.undo),
        ]

    def _find(self, fields: Fields) -> BallotFile:
        return BallotFile(self._workspace.find_run(fields["name"]))

    def open(self, body: Fields) -> dict[str, Any]:
        """Sample the pairs if there are none, or if the request has a file with other prompts."""
        file = self._find(body)
        # The command has no input, so it saves the pairs and quits at its first question.
        arguments = ["compare", str(file.run), "--vote"]
        if (data := DataChoice.parse(body)).path:
            prompts = self._workspace.private_folder / "ballots" / f"{secrets.token_hex(8)}.jsonl"
            write_jsonl(prompts, [{"prompt": prompt} for prompt in load_prompts(data)[0]])
            arguments += ["--prompts", str(prompts)]
        with self._jobs.lock:
            if (data.path or not file.read().pairs) and not self._jobs.is_running(BALLOT_JOB, body["name"]):
                self._jobs.start(BALLOT_JOB, body["name"], [arguments], directory=find_project(file.run))
        return self.read(body)

    def vote(self, body: Fields) -> dict[str, Any]:
        with self._find(body).edit() as ballot:
            ballot.vote(body["item"], body["choice"])
        return self.read(body)

    def undo(self, body: Fields) -> dict[str, Any]:
        with self._find(body).edit() as ballot:
            ballot.undo()
        return self.read(body)

    def read(self, fields: Fields) -> dict[str, Any]:
        job = self._jobs.read(BALLOT_JOB, fields["name"])
        ballot = self._find(fields).read()
        if ballot.remaining:
            pair = ballot.remaining[0]
            item = present_item({"id": pair.id, "prompt": pair.prompt, "answers": [*map(asdict, pair.shown)]})
            return {"item": item, "done": len(ballot.voted), "total": len(ballot.voted) + len(ballot.remaining)}
        if job is not None and job.is_running:
            return {"problem": None}
        if ballot.pairs:
            return {"votes": asdict(ballot.count_votes()), "is_final": ballot.is_final, "problem": job and job.error}
        return {"problem": (job and job.error) or "Sampling was stopped. Reload the page."}
