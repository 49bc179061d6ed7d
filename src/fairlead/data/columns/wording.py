"""Says what each column is used for, and how to use or ignore one that may matter."""

from __future__ import annotations

import json
from collections.abc import Collection, Mapping, Sequence

from fairlead.data.columns.usage import FOR_REWARD, IGNORED, UNUSED, ColumnUse
from fairlead.data.formats import RecordType
from fairlead.types import Demonstration
from fairlead.utils import system

_CONCERNS = {
    "image": "has images",
    "options": "could have the options or the facts of a question",
    "text": "could have facts that the prompt needs, or another response",
    "rating": "could be a rating",
}


def describe_columns(uses: Sequence[ColumnUse]) -> str:
    """Return a line such as `columns: question (prompt), answer (response); not used: id`."""
    groups = {role: [use.name for use in uses if use.role == role] for role in (FOR_REWARD, UNUSED, IGNORED)}
    used = [use.name if use.name == use.role else f"{use.name} ({use.role})" for use in uses if use.role not in groups]
    others = [f"{role}: {', '.join(names)}" for role, names in groups.items() if names]
    return "; ".join([f"columns: {', '.join(used)}", *others])


def describe_doubts(uses: Sequence[ColumnUse]) -> str:
    concerns = [f"{use.name} {_CONCERNS[use.doubt]}, as in {use.example}" for use in uses if use.doubt]
    names = ", ".join(use.name for use in uses)
    return f"the model does not see the column{'s' if len(uses) > 1 else ''} {names}. {'; '.join(concerns)}"


def suggest_mappings(
    uses: Sequence[ColumnUse], record: RecordType, columns: Mapping[str, str], ignored: Collection[str]
) -> str:
    """Return the settings that would use the first of the doubtful columns, and the one that ignores them all.

    ``columns`` and ``ignored`` are the present values of those settings, which the new ones include.
    """
    use = uses[0]
    choices: dict[str, str] = {}
    if use.doubt == "image":
        choices = {"to show them to the model": "image"}
    elif use.doubt == "rating":
        choices = {"if a higher number is better": "score", "for good and bad": "label", "if 1 is the best": "rank"}
    elif use.doubt == "options":
        choices = {"to append it to the prompt": "context"}
    elif record is Demonstration:
        choices = {"if it is a better response": "chosen", "if it is a worse one": "rejected"}

    hints = [f"{case}, set {_format_mapping({**columns, field: use.name})}" for case, field in choices.items()]
    names = ", ".join(map(_quote, [*ignored, *(each.name for each in uses)]))
    hints.append(f"to train without, set {system.quote(f'data.ignore_columns=[{names}]')}")
    if use.doubt == "text":
        # Neither its name nor its values show whether a text was written before the responses, so none is named.
        hints.append(
            f"to append facts to the prompt, set {_format_mapping({**columns, 'context': 'COLUMN'})}, but never for a "
            "reason, a critique or a solution, which would give the answer away"
        )
    return "; ".join(hints)


def _format_mapping(columns: Mapping[str, str]) -> str:
    entries = ", ".join(f"{key}: {_quote(name)}" for key, name in columns.items())
    return system.quote(f"data.columns={{{entries}}}")


def _quote(name: str) -> str:
    return name if name.replace(".", "_").isidentifier() else json.dumps(name, ensure_ascii=False)


def warn_of_doubts(
    uses: Sequence[ColumnUse], record: RecordType, columns: Mapping[str, str], ignored: Collection[str]
) -> list[str]:
    """A reward may well read a long text that the model must not see, such as a solution."""
    doubtful = [use for use in uses if use.doubt and not (use.role == FOR_REWARD and use.doubt == "text")]
    if not doubtful:
        return []
    hint = suggest_mappings(doubtful, record, columns, ignored)
    return [f"warning: {describe_doubts(doubtful)}\nhint: {hint}"]
