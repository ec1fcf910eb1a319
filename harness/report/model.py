"""The blocks that reports are built from. Their text is plain, and each writer escapes it.

Text output is a sequence of `Part`s, which `terminal.render_text` or `markdown.render_blocks`
writes. An HTML report is a `Page` of `Section`s, which `html.page.render_html` writes. All three
writers take a `Table`, and all skip a block that is None.
"""

from collections.abc import Collection, Sequence
from typing import Any, Literal, Self, TypeAlias

from msgspec import Struct

from emucoll.harness.formatting import format_or_dash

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
    """A line of text output that is not wrapped in a pipe, for example because it holds a path."""

    text: str
    prefix: str = "# "
    command: str = ""
    """A command that follows the text. A terminal shows it so that it can be copied."""


class Indented(Struct, frozen=True):
    """A paragraph of text output whose lines begin in a way of their own, such as with a label."""

    text: str
    first_indent: str
    next_indent: str
    pipe_width: int | None = None
    """The columns to which it is wrapped in a pipe, with its indents. None: it is not wrapped."""


class Reworded(Struct, frozen=True):
    """Text output that scripts rely on, with the plainer words that a terminal shows for it."""

    in_pipe: "Part"
    on_terminal: "Part"


class Notes(Struct, frozen=True):
    """A list of named remarks, each shown as `name: text`."""

    entries: Sequence[tuple[str, str]]
    prefix: str = ""
    """What precedes each name on a terminal."""


Part: TypeAlias = str | Line | Indented | Reworded | Notes | Table | Sequence["Part"] | None
"""A piece of text output. A string is a paragraph, and a sequence keeps its elements together."""


class Text(Struct, frozen=True):
    """A paragraph of a page. Its `look` is `lead` for a verdict, `bad` for a failure, `quiet` for
    an explanation, `heading` for the title of a section's part, `code` for a command, and `lines`
    for a command's output, which is not wrapped.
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
    """A long text that is hidden until the reader clicks on its title."""

    title: str
    text: str


Block: TypeAlias = Text | Table | Chart | Legend | Folded | None
"""A piece of a page's section."""


class Section(Struct, frozen=True):
    """A titled part of a page. Programs find it by `name`, which must therefore not change."""

    name: str
    title: str
    blocks: Sequence[Block]


class Missing(Struct, frozen=True):
    """A section that a report could not show."""

    what: str
    """The name of the section."""
    why: str
    """The reason why it is missing."""
    next: str
    """How to get the data for it."""

    @classmethod
    def after_failure(cls, section: str, why: str, command: str) -> Self:
        """Return the note for a section that is missing because `command` failed too early."""
        return cls(section, why, f"{command}, once what failed is mended")


class Page(Struct, frozen=True):
    """An HTML report: its sections in order, with a note in place of each that has no data."""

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
