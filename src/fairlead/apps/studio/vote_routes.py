"""The studio's routes for blind votes between a run's model and its starting model."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import asdict
from pathlib import Path
from typing import Any

from starlette.concurrency import run_in_threadpool
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from fairlead.apps.studio.processes import Commands
from fairlead.apps.studio.task_routes import present_item
from fairlead.apps.voting.ballot import BallotFile
from fairlead.results.diagnostics.voting import format_vote_command


class VoteRoutes:
    """Every route returns the next pair or, if none is left, the result."""

    def __init__(self, commands: Commands, find_run: Callable[[str], Path]) -> None:
        self._commands = commands
        self._find_run = find_run

    def list_routes(self) -> list[Route]:
        return [
            Route("/api/ballot", self.read),
            Route("/api/ballot/open", self._handle(self._open), methods=["POST"]),
            Route("/api/ballot/vote", self._handle(_vote), methods=["POST"]),
            Route("/api/ballot/undo", self._handle(_undo), methods=["POST"]),
        ]

    def read(self, request: Request) -> JSONResponse:
        return self._describe(BallotFile(self._find_run(request.query_params["name"])))

    def _handle(self, change: Callable[[BallotFile, dict[str, Any]], None]) -> Callable[[Request], Any]:
        def apply(body: dict[str, Any]) -> JSONResponse:
            file = BallotFile(self._find_run(body["name"]))
            change(file, body)
            return self._describe(file)

        async def respond(request: Request) -> JSONResponse:
            return await run_in_threadpool(apply, await request.json())

        return respond

    def _open(self, file: BallotFile, _: dict[str, Any]) -> None:
        job = _get_job_name(file)
        if not file.read().pairs and job not in self._commands.states()[0]:
            # The command has no input, so it saves the pairs and quits at its first question.
            self._commands.begin(job, ["compare", str(file.run), "--vote"])

    def _describe(self, file: BallotFile) -> JSONResponse:
        running, failed = self._commands.states()
        ballot = file.read()
        state: dict[str, Any] = {"command": format_vote_command(file.run)}
        if not ballot.pairs:
            job = _get_job_name(file)
            state["problem"] = None if job in running else failed.get(job, "Sampling was stopped. Reload the page.")
        elif ballot.remaining:
            pair = ballot.remaining[0]
            state["item"] = present_item({"id": pair.id, "prompt": pair.prompt, "answers": [*map(asdict, pair.shown)]})
            state |= {"done": len(ballot.voted), "total": len(ballot.voted) + len(ballot.remaining)}
        else:
            state |= {"votes": asdict(ballot.count_votes()), "is_final": ballot.is_final}
        return JSONResponse(state)


def _vote(file: BallotFile, body: dict[str, Any]) -> None:
    with file.edit() as ballot:
        ballot.vote(body["item"], body["choice"])


def _undo(file: BallotFile, _: dict[str, Any]) -> None:
    with file.edit() as ballot:
        ballot.undo()


def _get_job_name(file: BallotFile) -> str:
    return f"blind pairs of {file.run.parent.name}/{file.run.name}"
