"""The help of commands with many options shows each of them under a heading."""

from collections import Counter

import click
import pytest

from emucoll.harness.cli.commands import commands
from emucoll.harness.cli.ft import ft
from emucoll.harness.cli.help_groups import GroupedCommand, name_in_help


def command_of(words: str) -> click.Command:
    """Return the command that these words call."""
    group, _, name = words.rpartition(" ")
    parent = ft if group == "ft" else commands
    command = parent.get_command(click.Context(parent), name)
    assert command is not None
    return command


@pytest.mark.parametrize("words", ["run", "doctor", "sweep", "project", "profile", "ett", "ft run"])
def test_each_option_is_in_one_group(words: str) -> None:
    command = command_of(words)
    assert isinstance(command, GroupedCommand)
    grouped = Counter(name for names in command.groups.values() for name in names)
    context = click.Context(command, info_name=words, help_option_names=["-h", "--help"])
    options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
    assert {name_in_help(each) for each in options} <= grouped.keys()
    assert set(grouped.values()) == {1}
    shown = command.get_help(context)
    assert "Other options" not in shown
    for option in options:
        assert option.hidden or f"{max(option.opts, key=len)} " in shown


def test_groups_name_only_options_that_exist() -> None:
    for words in ("run", "project", "profile", "ett", "ft run"):
        command = command_of(words)
        assert isinstance(command, GroupedCommand)
        context = click.Context(command, help_option_names=["--help"])
        options = [each for each in command.get_params(context) if isinstance(each, click.Option)]
        grouped = {name for names in command.groups.values() for name in names}
        assert grouped == {name_in_help(each) for each in options}
