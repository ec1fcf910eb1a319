"""The layout of `--help`: options and commands under headings, and text that is wrapped at spaces.

click's own layout breaks lines at hyphens, which tears flags apart, and cuts summaries short.

A command's docstring is its help. The first paragraph is the summary, and indented paragraphs are
example commands, which are not wrapped. The manual's reference is generated from the same parts.
"""

import inspect
import textwrap
from collections.abc import Mapping, Sequence
from typing import NamedTuple

import click

from emucoll.harness.reflow import wrap

HELP_SETTINGS = {"help_option_names": ["-h", "--help"], "max_content_width": 110}
"""Every command has these, since click keeps the help option of a command's first context."""
_MAX_TERM_WIDTH = 22
"""A longer term has its text on the next line, so that all texts keep a readable width."""


class Paragraph(NamedTuple):
    """A paragraph of a command's description."""

    text: str
    """Prose on one line, or the lines of an example."""
    is_example: bool


class Entry(NamedTuple):
    """An option or a subcommand, as the help lists it."""

    term: str
    """The flags with the placeholder of their value, or the name of the subcommand."""
    text: str

    @property
    def flag(self) -> str:
        """The first flag of an option."""
        return self.term.split()[0].removesuffix(",")


def split_paragraphs(text: str | None) -> list[Paragraph]:
    """Return the paragraphs of a docstring."""
    return [
        Paragraph(textwrap.dedent(block), is_example=True)
        if block.startswith(" ")
        else Paragraph(" ".join(block.split()), is_example=False)
        for block in inspect.cleandoc(text or "").split("\n\n")
        if block
    ]


class DocumentedCommand(click.Command):
    """A command whose help has emucoll's layout."""

    groups: Mapping[str, Sequence[click.Option]] | None = None
    """The options by heading, in the order of the help. None lists them all under one heading."""
    common_flags: Sequence[str] = ()
    """The only options that `--help` describes. If there are none, it describes all."""

    def shorten_help(self, common_flags: Sequence[str]) -> None:
        """Let `--help` only name all other options, and add `--help-all`, which describes them."""
        assert self.groups is not None
        help_all = click.Option(
            ["--help-all"],
            help="Describe all options and exit.",
            is_flag=True,
            is_eager=True,
            expose_value=False,
            callback=self._print_full_help,
        )
        last_heading = list(self.groups)[-1]
        self.groups = {**self.groups, last_heading: [*self.groups[last_heading], help_all]}
        self.params.append(help_all)
        self.common_flags = common_flags

    def _print_full_help(self, ctx: click.Context, _: click.Parameter, is_given: bool) -> None:
        if is_given and not ctx.resilient_parsing:  # the shell's completion parses, too
            click.echo(self.full_help(ctx), nl=False)
            ctx.exit()

    def full_help(self, ctx: click.Context) -> str:
        """Return the help with the descriptions of all options."""
        formatter = ctx.make_formatter()
        self._write_help(ctx, formatter, common_flags=())
        return formatter.getvalue()

    def get_short_help_str(self, limit: int = 45) -> str:
        """Return the whole summary, however long it is."""
        return split_paragraphs(self.help)[0].text

    def option_entries(self, ctx: click.Context) -> dict[str, list[Entry]]:
        """Return the options that are not hidden, by heading. `--help` is not among them."""
        options = [param for param in self.params if isinstance(param, click.Option)]
        return {
            heading: [entry for option in group if (entry := _option_entry(option, ctx))]
            for heading, group in (self.groups or {"Options": options}).items()
        }

    def command_entries(self, ctx: click.Context) -> dict[str, list[Entry]]:
        """Return the subcommands with their summaries, by heading."""
        return {}

    def format_help(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the usage, the description, the subcommands, the options and the epilog."""
        self._write_help(ctx, formatter, self.common_flags)

    def _write_help(
        self, ctx: click.Context, formatter: click.HelpFormatter, common_flags: Sequence[str]
    ) -> None:
        self.format_usage(ctx, formatter)
        options = self.option_entries(ctx)
        if (help_option := self.get_help_option(ctx)) and (
            entry := _option_entry(help_option, ctx)
        ):
            options[next(reversed(options))].append(entry)
        if common_flags:
            options = _abridge(options, common_flags)
        blocks = [
            *_description_blocks(self.help, formatter.width),
            *_entry_blocks(self.command_entries(ctx), formatter.width),
            *_entry_blocks(options, formatter.width),
            *_description_blocks(self.epilog, formatter.width),
        ]
        formatter.write("".join(f"\n{block}\n" for block in blocks))


class DocumentedGroup(DocumentedCommand, click.Group):
    """A command with subcommands, whose help has emucoll's layout."""

    def command_entries(self, ctx: click.Context) -> dict[str, list[Entry]]:
        """Return the subcommands with their summaries, in the order in which they were added."""
        summaries = {name: command.get_short_help_str() for name, command in self.commands.items()}
        return {"Commands": [Entry(name, summary) for name, summary in summaries.items()]}


def _option_entry(option: click.Option, ctx: click.Context) -> Entry | None:
    """Return an option as the help lists it, or None if it is hidden."""
    if (record := option.get_help_record(ctx)) is None:
        return None
    repeatable = " You can repeat this option." if option.multiple else ""
    required = " Required." if option.required else ""
    return Entry(term=record[0], text=f"{option.help}{repeatable}{required}")


def _abridge(
    options: Mapping[str, list[Entry]], common_flags: Sequence[str]
) -> dict[str, list[Entry]]:
    """Return the common options, and for each heading an entry that names its other flags."""
    by_flag = {entry.flag: entry for entries in options.values() for entry in entries}
    others = []
    for heading, entries in options.items():
        flags = [entry.flag for entry in entries if entry.flag not in common_flags]
        if flags:
            others.append(Entry(heading, " ".join(flags)))
    return {
        "Common options": [by_flag[flag] for flag in common_flags],
        "Other options, which --help-all describes": others,
    }


def _description_blocks(text: str | None, width: int) -> list[str]:
    return [
        textwrap.indent(paragraph.text, "    ")
        if paragraph.is_example
        else "\n".join(wrap(paragraph.text, width, "  ", "  "))
        for paragraph in split_paragraphs(text)
    ]


def _entry_blocks(sections: Mapping[str, list[Entry]], width: int) -> list[str]:
    """Return each heading with its entries in two columns, which are the same for all headings."""
    lengths = [len(entry.term) for entries in sections.values() for entry in entries]
    term_width = min(max(lengths, default=0), _MAX_TERM_WIDTH)
    indent = " " * (term_width + 4)
    blocks = []
    for heading, entries in sections.items():
        lines = [f"{heading}:"]
        for term, text in entries:
            if len(term) > term_width:
                lines += [f"  {term}", *wrap(text, width, indent, indent)]
            else:
                lines += wrap(text, width, f"  {term}".ljust(len(indent)), indent)
        blocks.append("\n".join(lines))
    return blocks
