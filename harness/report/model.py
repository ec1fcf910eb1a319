"""What a command reports, before a writer has chosen a layout.

Each command builds one `Report`: a verdict, and sections of text, tables and charts. There are four
writers: `text.render_summary` for a terminal, `text.render_full` for a pipe or `-v`,
`markdown.render_markdown` and `html.page.render_html`. All text here is plain, and each writer
escapes it.
"""

from collections.abc import Collection, Container, Iterable, Sequence
from typing import Any, Literal, NamedTuple, Self, TypeAlias

from msgspec import Struct
from msgspec.structs import replace

from emucoll.harness.formatting import format_or_dash
from emucoll.harness.results.schema import Document
from emucoll.harness.spec.profiles.inputs import Input

Json: TypeAlias = dict[str, Any]
Row: TypeAlias = Sequence[str | int | None]
"""The cells of a table's row. None is shown as `-`."""


class Table(Struct, frozen=True):
    """A table whose columns hold words, which are flush left, or numbers, which are flush right."""

    head: Sequence[str]
    """The headings. In text output, a line break puts the rest of a heading, such as its unit, on
    a second line.
    """
    rows: Sequence[Row]
    text_columns: int = 1
    """The number of leading columns that hold words."""
    caption: str = ""
    extra_text_columns: Collection[str] = ()
    """The headings of further columns that hold words."""
    is_data: bool = False
    """In text output, whether the rows are meant for programs too, and so have no leading `#`."""
    is_folded: bool = False
    """On a page, whether the table is hidden until the reader clicks on its caption."""
    piped_columns: Collection[str] = ()
    """The headings of columns that only piped output has, because programs rely on them."""

    def for_people(self) -> Self:
        """Return this table without `piped_columns`."""
        if not self.piped_columns:
            return self
        kept = [index for index, head in enumerate(self.head) if head not in self.piped_columns]
        rows = [[row[index] for index in kept] for row in self.rows]
        return replace(self, head=[self.head[index] for index in kept], rows=rows, piped_columns=())

    @property
    def cells(self) -> list[list[str]]:
        """The rows, with every cell as text."""
        return [[format_or_dash(cell) for cell in row] for row in self.rows]

    def holds_words(self, column: int) -> bool:
        """Return whether the column with this index holds words, and so is flush left."""
        title = self.head[column].partition("\n")[0]
        return column < self.text_columns or title in self.extra_text_columns

    def unless_empty(self) -> Self | None:
        """Return this table, or None if it has no rows, so that its headings are left out too."""
        return self if self.rows else None


class Line(Struct, frozen=True):
    """A line that is not wrapped in a pipe, for example because it holds a path."""

    text: str
    prefix: str = "# "
    command: str = ""
    """A command that follows the text. A terminal shows it so that it can be copied."""


class Indented(Struct, frozen=True):
    """A paragraph whose lines begin in a way of their own, such as with a label."""

    text: str
    first_indent: str
    next_indent: str
    pipe_width: int | None = None
    """The columns to which it is wrapped in a pipe, with its indents. None: it is not wrapped."""


class Notes(Struct, frozen=True):
    """A list of named remarks, each shown as `name: text`."""

    entries: Sequence[tuple[str, str]]
    prefix: str = ""
    """What precedes each name on a terminal."""


class Text(Struct, frozen=True):
    """A styled paragraph. Its `look` is `lead` for a verdict, `bad` for a failure, `quiet` for
    an explanation, `heading` for the title of a section's part, `code` for a command or a line of
    source, and `lines` for a command's output, which is not wrapped.
    """

    text: str
    look: Literal["plain", "lead", "bad", "quiet", "heading", "code", "lines"] = "plain"


class Chart(Struct, frozen=True):
    """A plotly.js figure, as `charts.figure` builds it. `name` is unique within the page."""

    name: str
    figure: Json
    height_px: int
    caption: str = ""
    is_half: bool = False
    """Whether the chart takes half the width, so that two fit side by side."""


class Legend(Struct, frozen=True):
    """A list of names with their colours."""

    entries: Sequence[tuple[str, str]]


class Folded(Struct, frozen=True):
    """A long text that only a page has, hidden until the reader clicks on its title."""

    title: str
    text: str


class Flame(Struct, frozen=True):
    """A flame graph as `flame_svg` draws it, above the source code at some locations. The first is
    shown until the reader chooses a bar.
    """

    svg: str
    sources: Sequence[tuple[str, str]] = ()


class Labelled(Struct, frozen=True):
    """A part of a page's verdict: a label, such as `cause`, and what stands beside it."""

    label: str
    blocks: list[Text | Table]


PageBlock: TypeAlias = Text | Table | Chart | Flame | Legend | Folded | Labelled
"""What the template of a page can show."""
Block: TypeAlias = str | Line | Indented | Notes | PageBlock | Sequence["Block"] | None
"""A piece of a section. A string is a paragraph, a sequence keeps its elements together, and None
is skipped. Of a `PageBlock`, text and Markdown show only a `Text` and a `Table`.
"""


class Section(Struct, frozen=True):
    """A titled part of a report. Programs find it by `name`, which must therefore not change."""

    name: str
    title: str
    blocks: Sequence[Block]
    is_closed: bool = False
    """Whether a page shows the blocks only after a click."""


class Missing(Struct, frozen=True):
    """A section for which a page has no data."""

    what: str
    """The name of the section."""
    why: str
    """The reason why it is missing."""
    next: str
    """How to get the data for it."""

    @classmethod
    def after_failure(cls, section: str, why: str, command: str) -> Self:
        """Return the note for a section that is missing because `command` failed too early."""
        return cls(section, why, f"Fix the failure, and then run `{command}`.")


class Statement(NamedTuple):
    """One paragraph of a verdict. Without a label it continues the one before."""

    label: str
    text: str
    is_failure: bool = False
    is_command: bool = False
    """A command is wrapped with backslashes, so that it can be copied."""
    has_path: bool = False
    """Such a statement is not wrapped in a pipe, since a path may have spaces."""
    table: Table | None = None
    """A small table that belongs to the statement. Text that has all sections leaves it out."""
    is_source: bool = False
    """Whether the text is a line of source code, which a page sets as code."""
    keeps_table: bool = False
    """Whether text that has all sections shows `table` too, because no section repeats it."""


def labelled(label: str, texts: Iterable[str]) -> list[Statement]:
    """Return a statement for each text, of which only the first has the label."""
    return [Statement("" if index else label, text) for index, text in enumerate(texts)]


class Report(Struct, frozen=True, kw_only=True):
    """Everything that a command tells people about its result."""

    result: Document
    """The writers add its warnings, its error and its environment to the report."""
    title: str
    verdict: Sequence[Statement]
    """The answer to the user's question, in a few sentences."""
    sections: Sequence[Section | Missing | None] = ()
    setup: Block = None
    """What was run or read, and with which options."""
    inputs: Sequence[Input] = ()
    """The values that a calculation rests on. A page lists them with their sources."""
    limits: str | None = None
    """What the result cannot show."""
    saved: str | None = None
    """Where the result is, and how to get a page about it."""
    explains_error: bool = False
    """Whether the verdict says all that the result's error does, so that this is not repeated."""
    routine_warnings: Container[str] = ()
    """The codes of warnings that nearly every result has. The verdict leaves them out."""
    mild_warnings: Container[str] = ()
    """The codes of warnings that follow from emucoll's defaults. The verdict has them as notes."""

    def with_charts(self, name: str, *blocks: Block) -> Self:
        """Return this report with `blocks` at the beginning of the section `name`, if it has one.

        Charts are added only for a page, since building them is slow and may need further files.
        """
        sections = [
            replace(section, blocks=[*blocks, *section.blocks])
            if isinstance(section, Section) and section.name == name
            else section
            for section in self.sections
        ]
        return replace(self, sections=sections)

    def with_sections(self, *sections: Section | Missing | None, before: str | None = None) -> Self:
        """Return this report with more sections, at its end or before the section `before`."""
        names = [
            None if own is None else own.name if isinstance(own, Section) else own.what
            for own in self.sections
        ]
        index = len(names) if before is None else names.index(before)
        return replace(self, sections=[*self.sections[:index], *sections, *self.sections[index:]])


class Page(Struct, frozen=True):
    """A report as an HTML page has it: its sections in order, with a note for each missing one."""

    title: str
    contents: Sequence[Section | Missing]

    @property
    def sections(self) -> list[Section]:
        """The sections that are shown."""
        return [section for section in self.contents if isinstance(section, Section)]

    @property
    def missing(self) -> list[Missing]:
        """The notes about sections that have no data."""
        return [note for note in self.contents if isinstance(note, Missing)]
