"""The help of commands with many options shows each of them under a heading."""

from collections import Counter

import click
import pytest

from emucoll.harness.cli.commands import commands
from emucoll.harness.cli.decorator import Command
from emucoll.harness.cli.ft import ft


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
    assert isinstance(command, Command)
    grouped = Counter(option.name for group in command.groups.values() for option in group)
    options = [param for param in command.params if isinstance(param, click.Option)]
    assert {option.name for option in options} == grouped.keys()
    assert set(grouped.values()) == {1}
    context = click.Context(command, info_name=words, help_option_names=["-h", "--help"])
    shown = command.get_help(context)
    assert "Options:" not in shown
    assert shown.count("--help ") == 1
    for option in options:
        assert option.hidden or f"{max(option.opts, key=len)} " in shown
