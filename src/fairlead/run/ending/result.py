"""What the results of `fairlead.train` and `fairlead.align` have in common."""

from __future__ import annotations

from pathlib import Path
from typing import Any

from fairlead.results.diagnostics import damage, user_metric
from fairlead.results.diagnostics.runs import as_mapping
from fairlead.results.diagnostics.wording import format_verdict
from fairlead.results.tracking import RunDirectory


class JudgedResult:
    """A finished run. It prints as its verdict, and can be passed to any function that takes the path of a run."""

    path: Path
    summary: dict[str, Any]

    @property
    def verdict(self) -> dict[str, Any]:
        """The `verdict` of summary.json. Its key `result` has the word, such as `improved`."""
        return dict(as_mapping(self.summary.get("verdict")))

    @property
    def responses(self) -> list[dict[str, Any]]:
        """The responses before and after training, as rows for `pandas.DataFrame`.

        They have the keys `prompt`, `decoding`, `before` and `after`. With `train.metric`, they are those that it has
        scored, with `score_before` and `score_after`. Otherwise they are those of the response check.
        """
        if (record := user_metric.read_record(self.path)) is not None:
            return [{key: value for key, value in pair.items() if key != "prompt_hash"} for pair in record["pairs"]]
        if not (self.path / damage.FILE_NAME).is_file():
            return []

        check = RunDirectory(self.path).read_json(damage.FILE_NAME)
        return [
            {"prompt": after["prompt"], "decoding": name, "before": before["text"], "after": after["text"]}
            for name in (damage.GREEDY, damage.SAMPLED)
            for before, after in zip(check["start"].get(name, []), check["model"].get(name, []), strict=True)
        ]

    def __fspath__(self) -> str:
        return str(self.path)

    def __repr__(self) -> str:
        return f"{self.path}\n{format_verdict(self.verdict)}" if self.verdict else str(self.path)
