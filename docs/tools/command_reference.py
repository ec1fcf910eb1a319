"""Generates the reference of the commands from their help."""

import re
from collections.abc import Iterator

import click

from emucoll.harness.cli.commands import commands
from emucoll.harness.cli.help import DocumentedCommand, Entry, split_paragraphs

INTRODUCTION = """\
# Commands

<!-- Generated from the help of the commands by `make reference`. -->

This page describes every command and its options. `emucoll COMMAND --help` prints the same text \
in a terminal, and `run` does so with `--help-all`. \
[Concepts](../concepts.md) defines the terms, and [Runs](../topics/runs.md) \
explains how to write numbers, times and sizes.

A command exits with code 0 on success, 2 if the command line is wrong, and 130 if it is \
interrupted. Each section below adds the [exit codes](output.md#exit-codes) that are particular to \
its command.

`emucoll --version` prints the version. To complete commands and options with the Tab key in bash, \
run `eval "$(_EMUCOLL_COMPLETE=bash_source emucoll)"`. In zsh, write `zsh_source` instead. In \
fish, run `_EMUCOLL_COMPLETE=fish_source emucoll | source`."""
_SPECIAL_TEXT = re.compile(
    r"(?P<code>`[^`]*`)"
    r"|docs/(?P<page>[\w/-]+\.md)"
    r"|(?P<schema>emucoll\.[a-z-]+/\d+)"
    r"|(?P<literal>(?<![\w-])--?[a-z][a-z0-9-]*|\b[a-z]+(?:=[A-Z])?:[\w=|-]+)"  # a flag or a fault
    r"|[|*<\[\]_\\]"
)


def render() -> str:
    """Return the page."""
    root = click.Context(commands, info_name="emucoll", **commands.context_settings)
    blocks = [INTRODUCTION, *_index_blocks(root)]
    contexts = list(walk_commands(root))
    run = next(context for context in contexts if context.command_path == "emucoll run")
    options_of_run = {entry for entries in _options(run).values() for entry in entries}
    for context in contexts:
        blocks += _command_blocks(context, set() if context is run else options_of_run)
    return "\n\n".join(blocks) + "\n"


def walk_commands(parent: click.Context) -> Iterator[click.Context]:
    """Yield a context for each command below `parent`, in the order of the help."""
    group = _documented(parent)
    if not isinstance(group, click.Group):
        return
    for entries in group.command_entries(parent).values():
        for name, _ in entries:
            command = group.get_command(parent, name)
            assert command is not None, name
            context = click.Context(command, parent, info_name=name)
            yield context
            yield from walk_commands(context)


def _documented(context: click.Context) -> DocumentedCommand:
    assert isinstance(context.command, DocumentedCommand), context.command_path
    return context.command


def _options(context: click.Context) -> dict[str, list[Entry]]:
    return _documented(context).option_entries(context)


def _index_blocks(context: click.Context) -> Iterator[str]:
    """Yield the subcommands by heading, with links to their sections."""
    for heading, entries in _documented(context).command_entries(context).items():
        yield f"**{heading}**"
        yield "\n".join(
            f"- [`{name}`](#{context.command_path.replace(' ', '-')}-{name}): {_markdown(summary)}"
            for name, summary in entries
        )


def _command_blocks(context: click.Context, options_of_run: set[Entry]) -> Iterator[str]:
    """Yield the section of a command. Options that are among `options_of_run` are only named."""
    summary, *description = split_paragraphs(context.command.help)
    usage = " ".join([context.command_path, *context.command.collect_usage_pieces(context)])
    yield f"## {context.command_path}"
    yield _markdown(summary.text)
    yield f"```text\n{usage}\n```"
    for text, is_example in description:
        yield f"```sh\n{text}\n```" if is_example else _markdown(text)
    yield from _index_blocks(context)

    shared_flags: list[str] = []
    for heading, entries in _options(context).items():
        own = []
        for entry in entries:
            # The description of `sweep` says which of its options take lists.
            single = entry._replace(term=entry.term.removesuffix(",…"))
            if entry in options_of_run or single in options_of_run:
                shared_flags.append(_first_flag(entry))
            else:
                own.append(entry)
        if own:
            yield f"**{heading}**"
            yield "\n".join(f"- `{term}`<br>{_markdown(text)}" for term, text in own)
    if shared_flags:
        subject = "These options are" if len(shared_flags) > 1 else "This option is"
        yield f"{subject} the same as for [`emucoll run`](#emucoll-run): {', '.join(shared_flags)}."


def _first_flag(entry: Entry) -> str:
    return f"`{entry.term.split()[0].removesuffix(',')}`"


def _markdown(text: str) -> str:
    """Return a text of the help with its flags as code, and with links to pages and schemas."""

    def convert(found: re.Match[str]) -> str:
        if found["code"]:
            return found[0]
        if found["page"]:
            return f"[{found['page']}](../{found['page']})"
        if found["schema"]:
            return f"[`{found[0]}`](json.md#{re.sub('[./]', '', found[0])})"
        if found["literal"]:
            return f"`{found[0]}`"
        return "&lt;" if found[0] == "<" else f"\\{found[0]}"

    return _SPECIAL_TEXT.sub(convert, text)
