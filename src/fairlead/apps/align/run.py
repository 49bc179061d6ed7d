"""Plans an alignment or finds its stored plan, and runs it."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any

from fairlead.apps.align.plan import build_plan
from fairlead.apps.align.request import read_request
from fairlead.apps.pipeline.guards import list_trained_stages
from fairlead.apps.pipeline.run import plan as resolve_stages
from fairlead.apps.pipeline.run import run_pipeline
from fairlead.config.files import read_mapping
from fairlead.errors import ConfigError, FairleadError, Interrupted, RunError
from fairlead.results.diagnostics.outcome import read_verdict
from fairlead.results.report.ending import format_brief_summary
from fairlead.results.tracking import ProgressLines, RunDirectory
from fairlead.results.tracking.upgrade import upgrade_pipeline
from fairlead.run.inputs.data import SplitCache
from fairlead.run.settings.resolve import find_free_name
from fairlead.utils import messages


def plan_alignment(settings: Mapping[str, Any], cache: SplitCache | None = None) -> dict[str, Any]:
    """Return the validated pipeline for the settings of `fairlead align`. This writes nothing and loads no weights."""
    try:
        settings = json.loads(json.dumps(settings))  # They are compared with those in the stored plan.
    except TypeError as error:
        raise ConfigError(f"the settings cannot be saved in a pipeline file: {error}", "use plain values") from error
    request = read_request(settings)
    folder = request.folder

    file = folder / "pipeline.yaml"
    if RunDirectory(folder).recipe.is_file() and not file.is_file():
        raise RunError(f"{folder} contains another run", hint=f"set run.name={find_free_name(folder)}")
    if file.is_file() and list_trained_stages(folder):
        stored = upgrade_pipeline(read_mapping(file)[0])
        if stored.get("about", {}).get("settings") == settings:  # A later version might plan it differently.
            return stored

    plan = build_plan(request, ProgressLines(quiet=not request.build_recipe().tracking.console), cache)
    plan["about"]["settings"] = settings
    resolve_stages(plan)
    return plan


def run_plan(plan: Mapping[str, Any], *, ranks: int = 1) -> dict[str, Any]:
    """Run the stages that have not finished, and return the content of summary.json."""
    try:
        with messages.keep_brief():
            return run_pipeline(plan, ranks=ranks, overwrite=False)
    except (KeyboardInterrupt, Interrupted):
        folder = Path(plan["directory"], plan["name"])
        if read_verdict(folder).result is not None:
            messages.log(f"\nThis is the best model so far.\n{format_brief_summary(folder)}\n")
        raise
    except FairleadError as error:
        if error.message.startswith("stage "):
            advice = "The finished stages are kept. To change one stage, add STAGE.SETTING=VALUE to the same command."
            error.hint = f"{error.hint}\n{advice}" if error.hint else advice
        raise
