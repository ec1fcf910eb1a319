"""Help for commands with many options: the options under headings, instead of in one long list."""

from collections.abc import Mapping, Sequence
from typing import Any

import click

from emucoll.harness.spec import launch

Groups = Mapping[str, Sequence[str]]
"""Names of options by heading. Both are in the order in which the help shows them."""

OUTPUT = "Output"
"""The heading for options about results, which all commands have."""

HOSTS_GROUP: Groups = {"Several hosts": launch.OPTIONS}
PROCESS_GROUPS: Groups = {
    "Process groups": ("groups", "group_init", "group_callers", "group_barrier", "used_groups")
}

RUN_GROUPS: Groups = {
    "Size and layout": (
        *("nranks", "ranks_per_host", "nvls", "world", "cluster", "workers", "start_window"),
        *("external_ranks", "ip", "bind", "driver", "serve"),
    ),
    "Algorithm": (
        *("formation", "allgather", "record_bytes", "steps", "plan", "channels"),
        *("restarts", "seed"),
    ),
    **PROCESS_GROUPS,
    "Servers": (
        *("root", "roots", "unique_id", "store", "uid_stagger_rate", "uid_stagger_threshold"),
    ),
    "Conditions and faults": (
        *("hop_delay", "start_skew", "inject", "deadline", "handshake_timeout"),
    ),
    **HOSTS_GROUP,
    OUTPUT: ("out", "leave", "record", "live", "live_port", "verbose", "json", "quiet", "help"),
}
"""The groups of the options that say what to run, which `run`, `doctor` and `sweep` share."""


class GroupedCommand(click.Command):
    """A command whose help shows its options in groups."""

    def __init__(self, *args: Any, groups: Groups, **kwargs: Any) -> None:
        """`groups` may name options that the command does not have. Options in no group come last,
        under a heading of their own.
        """
        super().__init__(*args, **kwargs)
        self.groups = groups

    def format_options(self, ctx: click.Context, formatter: click.HelpFormatter) -> None:
        """Write the options to the help, group by group."""
        records = {
            name_in_help(option): record
            for option in self.get_params(ctx)
            if isinstance(option, click.Option)
            and (record := option.get_help_record(ctx)) is not None
        }
        grouped = {name for names in self.groups.values() for name in names}
        others = [name for name in records if name not in grouped]
        for heading, names in (*self.groups.items(), ("Other options", others)):
            rows = [records[name] for name in names if name in records]
            if rows:
                with formatter.section(heading):
                    formatter.write_dl(rows)


def name_in_help(option: click.Option) -> str:
    """Return the name by which groups know an option: `record_bytes` for `--record-bytes`."""
    longest: str = max(option.opts, key=len)
    return longest.lstrip("-").replace("-", "_")
