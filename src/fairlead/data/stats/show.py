"""Formats data statistics and example records for a terminal, or as a self-contained HTML page.

Both outputs contain the same sections. Text from the data is always escaped and is never interpreted as markup.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import asdict, dataclass, replace
from importlib import resources
from itertools import groupby
from pathlib import Path
from typing import TYPE_CHECKING, Any

from fairlead.data.columns.wording import describe_columns
from fairlead.data.reading.convert import PLURALS
from fairlead.data.reading.records import summarise_counts
from fairlead.data.sources import Counts, atomic_write
from fairlead.data.stats.measure import KINDS, Bar, Measures, Rate
from fairlead.data.stats.rows import DisplayedText, ExampleRecord, Piece, escape_invisible

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

WIDTH = 100
"""The output width if stdout is not a terminal."""
BAR = 40
_ASCII_SYMBOLS = {"├": "|", "└": "`", "│": "|", "─": "-", "█": "#", "«": "[[", "»": "]]", "↵": "\\n", "…": "..."}
"""Replacements for the symbols that an output encoding other than UTF-8 may lack."""


@dataclass(frozen=True, slots=True)
class TextSection:
    title: str
    lines: Sequence[str] = ()
    head: Sequence[str] = ()
    table: Sequence[Sequence[str]] = ()
    bars: Sequence[tuple[str, int]] = ()


@dataclass(frozen=True, slots=True)
class Prepared:
    """A summary of the manifest of a prepared folder."""

    files: Mapping[str, int]
    """The number of rows in each file."""
    counts: Mapping[str, int]
    """The counts in the manifest, with nested keys joined by commas."""


@dataclass(frozen=True, slots=True)
class Inspection:
    """Everything that `fairlead inspect` shows about a data set."""

    target: str
    counts: Counts
    measures: Measures
    drawings: Sequence[ExampleRecord] = ()
    prepared: Prepared | None = None
    others: Sequence[str] = ()
    """The other record types that the same rows can be read as."""
    unused: Sequence[str] = ()
    """Columns that no record depends on."""

    @property
    def headline(self) -> str:
        """The first line of the output, which names the record type and the alternatives to it."""
        kind = self.measures.kind
        number = self.measures.records
        noun = PLURALS[KINDS[kind]]
        if number == 1:
            noun = noun.removesuffix("s")
        headline = f"{self.target}: {number:,} {noun} ({kind})"
        headline += f", dropped {dropped:,}" if (dropped := self.counts.dropped.total()) else ""
        return f"{headline}; can also be read with --as {'|'.join(self.others)}" if self.others else headline

    def as_dict(self) -> dict[str, Any]:
        """Return the statistics as a JSON-serialisable dictionary."""
        measures = asdict(replace(self.measures, trees=[], kept=[]))
        del measures["trees"], measures["kept"]
        prepared = None if self.prepared is None else asdict(self.prepared)
        return {
            "target": self.target,
            "prepared": prepared,
            "counts": self.counts.as_dict(),
            "label_mapping": [*self.counts.meanings],
            "unused_columns": [*self.unused],
            **measures,
        }


def build_sections(inspection: Inspection) -> Iterator[TextSection]:
    """Yield the sections of the output, except for the example records."""
    measures = inspection.measures
    counts = inspection.counts
    if prepared := inspection.prepared:
        for title, head, numbers in (("Files", "file", prepared.files), ("Preparation counts", "", prepared.counts)):
            yield TextSection(title, head=(head, "rows"), table=[(name, f"{n:,}") for name, n in numbers.items()])
    read_columns = [use for use in counts.columns if use.name not in inspection.unused]
    yield TextSection(
        f"Records: {measures.kind}",
        [
            summarise_counts(replace(counts, dropped=Counter(), meanings=[]), KINDS[measures.kind]),
            *(f"label mapping of column {mapping}" for mapping in counts.meanings),
            *([describe_columns(read_columns)] if read_columns else []),
            *([f"columns not used: {', '.join(inspection.unused)}"] if inspection.unused else []),
            *counts.warnings,
        ],
        ("dropped because", "rows"),
        [(reason, f"{number:,}") for reason, number in counts.dropped.most_common() if number],
    )
    for unit, columns in measures.lengths.items():
        table = [
            (name, f"{c.number:,}", f"{c.mean:,.1f}", *(f"{v:,}" for v in (c.p5, c.p50, c.p95, c.max)))
            for name, c in columns.items()
        ]
        lines = list(_describe_limits(measures)) if unit == "tokens" else []
        if unit == "words":
            lines = ["set model.path=... or tokenizer=... to see lengths in tokens and loss masks"]
        yield TextSection(f"Lengths in {unit}", lines, ("", "count", "mean", "p5", "p50", "p95", "max"), table)
    if lines := list(_describe_statistics(measures)):
        yield TextSection("Statistics", lines)
    for name, bars in measures.histograms.items():
        yield TextSection(f"Histogram of {name}", bars=[(_format_bin(bar), bar.number) for bar in bars])


def _describe_limits(measures: Measures) -> Iterator[str]:
    yield f"tokenizer {measures.tokenizer}, template {measures.template}"
    if limits := measures.limits:
        yield (
            f"data.max_length={limits.max_length}, data.max_prompt_length={limits.max_prompt_length}: "
            f"{limits.kept:,} kept ({limits.cut:,} truncated), {sum(limits.dropped.values()):,} dropped"
        )
        yield from (f"{number:,} dropped: {reason}" for reason, number in limits.dropped.items())


def _describe_statistics(measures: Measures) -> Iterator[str]:
    if bias := measures.length_bias:
        better, worse = ("best", "worst") if measures.kind == "ranking" else ("chosen", "rejected")
        yield f"{better} is longer than {worse} in {_format_rate(bias.longer)} of the pairs that differ in length"
        yield f"pairs with the same number of {bias.unit}: {bias.equal:,}"
    if measures.labels:
        yield f"labelled good: {_format_rate(measures.labels)}"
    if shared := measures.shared_prompts:
        yield f"distinct prompts: {shared.prompts:,}; records that share a prompt with another: {shared.records:,}"
        if shared.saved:
            yield f"tokens saved by computing the prompt once per record: {shared.saved:.1%}"
    if packing := measures.packing:
        yield (
            f"non-padding tokens: {packing['packed']:.1%} if packed into {packing['rows']:,.0f} rows of "
            f"{packing['length']:,}, {packing['padded']:.1%} if padded in batches of 32"
        )
    duplicates = measures.duplicates
    among = "" if duplicates.searched >= measures.records else f" among the first {duplicates.searched:,} records"
    yield f"duplicates: {duplicates.exact:,} exact, {duplicates.near:,} near{among}"
    if heldout := measures.heldout:
        yield (
            f"held-out records: {heldout['records']:,}; "
            f"{heldout['near']:,} of {heldout['prompts']:,} held-out prompts overlap the training data"
        )


def _format_rate(rate: Rate) -> str:
    return f"{rate.share:.1%} [{rate.low:.1%}, {rate.high:.1%}] ({rate.hits:,} of {rate.number:,})"


def _format_bin(bar: Bar) -> str:
    return f"{bar.low:g}" if bar.low == bar.high else f"{bar.low:.3g} to {bar.high:.3g}"


# --- Terminal ------------------------------------------------------------------------------------------------------


def print_inspection(inspection: Inspection, console: Console | None = None) -> None:
    """Print the statistics and example records to stdout.

    If stdout is not a terminal, « and » enclose the trained tokens of a text that is only partly trained on.
    """
    console = print_sections(inspection.headline, build_sections(inspection), console)
    for drawing in inspection.drawings:
        console.print()
        console.print(_make_text(console, f"Record {drawing.record:,} as the model sees it", "bold"))
        if drawing is inspection.drawings[0]:
            console.print(_make_legend(console, with_tokens=inspection.measures.tokenizer is not None))
        for run in drawing.runs:
            _print_run(console, run, is_last=run is drawing.runs[-1])


def print_sections(title: str, sections: Iterable[TextSection], console: Console | None = None) -> Console:
    """Print sections to stdout and return the console. The width is WIDTH if stdout is not a terminal."""
    from rich.console import Console

    console = console or Console(markup=False, highlight=False, emoji=False)
    if not console.is_terminal:
        console.width = WIDTH
    console.print(_make_text(console, escape_invisible(title), "bold"), soft_wrap=True)
    for section in sections:
        console.print()
        console.print(_make_text(console, section.title, "bold"))
        for line in section.lines:
            console.print(_make_text(console, escape_invisible(line)))
        if section.table:
            console.print(_make_table(console, section))
        largest = max((count for _, count in section.bars), default=0)
        for label, count in section.bars:
            bar = "█" * max(round(BAR * count / largest), count > 0)
            console.print(_make_text(console, f"{label:>16}  {bar} {count:,}"))
    return console


def _make_text(console: Console, text: str, style: str = "") -> Text:
    """Return styled text in which the characters that the console cannot encode are replaced.

    Symbols become their ASCII equivalents, and other characters become escapes such as <U+5DF4>. This is done before
    the text is laid out, so that tables and wrapped lines stay aligned.
    """
    from rich.text import Text

    unsupported = {character for character in set(text) if not character.encode(console.encoding, "ignore")}
    replacements = {ord(c): _ASCII_SYMBOLS.get(c, f"<U+{ord(c):04X}>") for c in unsupported}
    return Text(text.translate(replacements), style)


def _make_table(console: Console, section: TextSection) -> Table:
    from rich.table import Table

    table = Table(box=None, pad_edge=False)
    overflow = "fold" if console.options.ascii_only else "ellipsis"  # rich's ellipsis is not an ASCII character.
    for index, name in enumerate(section.head):
        justify = "right" if index else "left"
        table.add_column(_make_text(console, name), justify=justify, header_style="dim", overflow=overflow)
    for row in section.table:
        table.add_row(*(_make_text(console, escape_invisible(cell)) for cell in row))
    return table


def _make_legend(console: Console, *, with_tokens: bool) -> Text:
    if not with_tokens:
        return _make_text(console, "shown as raw text, because tokens and loss masks need a tokenizer", "italic")
    if not console.is_terminal:
        return _make_text(console, "« » mark the trained tokens of a partly masked text; ↵ is a line break")
    parts = [("dim: masked", "dim"), (", plain: trained on, ", ""), ("special", "reverse"), (", ↵: line break", "")]
    return _make_text(console, "").join(_make_text(console, text, style) for text, style in parts)


def _print_run(console: Console, run: DisplayedText, *, is_last: bool) -> None:
    from rich.text import Text

    corner, indent = ("└─ ", "   ") if is_last else ("├─ ", "│  ")
    branch = _make_text(console, corner if run.is_branch else "")
    console.print(Text.assemble(branch, _make_text(console, run.name, "bold"), f"  {run.size}"))
    is_mixed = len({piece.is_learned for piece in run.pieces if not piece.is_left_out}) > 1
    body = Text()
    for is_learned, pieces in groupby(run.pieces, key=lambda piece: piece.is_learned and not piece.is_left_out):
        is_marked = is_learned and is_mixed and not console.is_terminal
        body.append(_make_text(console, "«" if is_marked else ""))
        for piece in pieces:
            body.append(_make_text(console, piece.text.replace("\n", "↵\n"), _choose_style(piece)))
        body.append(_make_text(console, "»" if is_marked else ""))
    body.expand_tabs(4)
    for line in body.wrap(console, console.width - len(indent)):
        console.print(_make_text(console, indent) + line, soft_wrap=True)


def _choose_style(piece: Piece) -> str:
    if piece.is_left_out:
        return "italic"
    styles: list[str] = []
    if piece.is_special:
        styles.append("reverse")
    if not piece.is_learned:
        styles.append("dim")
    return " ".join(styles) or "none"


# --- HTML page -----------------------------------------------------------------------------------------------------


def render_page(inspection: Inspection) -> str:
    """Return the inspection as one HTML page with no scripts or external resources. All text is escaped."""
    from jinja2 import Environment, StrictUndefined

    environment = Environment(autoescape=True, undefined=StrictUndefined, trim_blocks=True, lstrip_blocks=True)
    environment.filters["visible"] = escape_invisible
    template = resources.files("fairlead.data.stats").joinpath("page.html").read_text(encoding="utf-8")
    return environment.from_string(template).render(
        target=inspection.target,
        headline=inspection.headline,
        sections=list(build_sections(inspection)),
        drawings=inspection.drawings,
        has_tokens=inspection.measures.tokenizer is not None,
    )


def write_page(inspection: Inspection, path: Path) -> None:
    """Write the HTML page to ``path``. Raises DataError if the disk is full."""
    with atomic_write(path) as file:
        file.write(render_page(inspection).encode())
