"""The declaration of a command-line option, and the types of values that options take."""

from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import KW_ONLY, dataclass, field
from functools import cache
from typing import Any, TypeAlias

import click
import msgspec

from emucoll.errors import UsageError
from emucoll.harness.spec import numbers, units
from emucoll.harness.spec.options.remarks import remark
from emucoll.harness.spec.workload import World

_RANK_LISTS_KEY = f"{__name__}.rank_lists"


# ParamType cannot be subscripted before click 8.4.
class ParsedType(click.ParamType):  # type: ignore[type-arg]
    """The type of an option whose text is read by one of emucoll's own parsers."""

    def __init__(
        self,
        name: str,
        parse: Callable[[str], Any],
        explain_ambiguity: Callable[[str], str | None] = lambda _: None,
    ) -> None:
        """`explain_ambiguity` returns how `parse` understands a text that could mean several
        things, such as `100K`, and None for any other text.
        """
        self.name = name
        self.parse = parse
        self._explain_ambiguity = explain_ambiguity

    def convert(self, value: Any, param: click.Parameter | None, ctx: click.Context | None) -> Any:
        """Parse the text of an option. click also passes defaults, which need no parsing."""
        if not isinstance(value, str):
            return value
        try:
            parsed = self.parse(value)
        except UsageError as error:
            self.fail(str(error), param, ctx)
        self.warn_if_ambiguous(param.opts[0] if param else self.name, value)
        return parsed

    def warn_if_ambiguous(self, flag: str, text: str) -> None:
        """Tell the user how the text after `flag` was understood, if it could mean several
        things.
        """
        if (explanation := self._explain_ambiguity(text)) is not None:
            remark(f"{flag} {explanation}")


class _RankListType(ParsedType):
    """A list of ranks. `300,511` is ambiguous only in a job that has a rank 300511, and -np may
    come later in the command line, so the warning waits until all of it has been parsed.
    """

    def warn_if_ambiguous(self, flag: str, text: str) -> None:
        context = click.get_current_context(silent=True)
        if context is not None and _RANK_LISTS_KEY in context.meta:
            context.meta[_RANK_LISTS_KEY][flag] = text
        else:  # the list comes from a file
            super().warn_if_ambiguous(flag, text)

    @contextmanager
    def warning_afterwards(self, context: click.Context) -> Iterator[None]:
        """Warn of ambiguous lists after the block, which parses a command line."""
        context.meta[_RANK_LISTS_KEY] = {}
        yield
        nranks = context.params.get("nranks")
        for flag, text in context.meta.pop(_RANK_LISTS_KEY).items():
            if not isinstance(nranks, int) or numbers.remark_on_list(text, largest=nranks - 1):
                super().warn_if_ambiguous(flag, text)


COUNT = ParsedType("number", numbers.parse_count, numbers.remark_on_number)
COUNTS = ParsedType("numbers", numbers.parse_counts, numbers.remark_on_numbers)
NUMBER = ParsedType("number", numbers.parse_number, numbers.remark_on_number)
SHARE = ParsedType("share", numbers.parse_share)
RANKS = _RankListType("ranks", numbers.parse_ranks, numbers.remark_on_list)
NAMES = ParsedType("names", numbers.parse_names)
TIME = ParsedType("time", units.parse_time, numbers.remark_on_thousands)
TIMES = ParsedType("times", units.parse_times, numbers.remark_on_list)
TIME_OR_AUTO = ParsedType("time", units.parse_time_or_auto, numbers.remark_on_thousands)
SIZE = ParsedType("size", units.parse_size, numbers.remark_on_number)
SIZES = ParsedType("sizes", units.parse_sizes, numbers.remark_on_numbers)
BANDWIDTH = ParsedType("bandwidth", units.parse_bandwidth)
START_SKEW = ParsedType("skew", units.parse_start_skew)
PORT = click.IntRange(0, 65535)


@dataclass(frozen=True)
class Option:
    """One option of a command.

    Option("--restarts K", "Start all ranks K more times. Default: 0.", COUNT, rare=True)
    """

    usage: str
    """The flags and the placeholder of the value, as the help shows them: `-np, --nranks N`."""
    help: str
    """The help text, in plain English. It ends with the default, and has values in backticks."""
    type: click.ParamType[Any] | None = None
    """None for plain text, or for a switch if `usage` has no placeholder."""
    _: KW_ONLY
    dest: str | None = None
    """The name of the spec's field or the command's argument, if it differs from the flag."""
    default: Any = msgspec.NODEFAULT
    """Needed only if it is not the default of the spec's field."""
    required: bool = False
    multiple: bool = False
    hidden: bool = False
    rare: bool = False
    """True if few users need the option. The help then lists it in its last group."""

    # The remaining fields apply to the options of `run`, which other commands take over.
    only_in: World | None = None
    """The only world in which the option may differ from its default; None for both worlds."""
    only_for_run: bool = False
    """True if `doctor`, `sweep`, check files and the Python API do not take the option."""
    list_type: ParsedType | None = None
    """The type of a list of values, if a sweep may run every value of such a list."""
    in_sweep: Mapping[str, Any] = field(default_factory=dict)
    """The fields of this declaration that are different in `emucoll sweep`."""
    in_sweep_id: bool = True
    """False if the option has no effect on the result, and so none on the id of a sweep's run."""

    @property
    def flags(self) -> list[str]:
        """All flags in the option's usage text: `-np` and `--nranks` for `-np, --nranks N`."""
        return [word.removesuffix(",") for word in self.usage.split() if word.startswith("-")]

    @property
    def flag(self) -> str:
        """The flag that messages use: the first one, and of `--x/--no-x` the positive one."""
        return self.flags[0].partition("/")[0]

    @property
    def key(self) -> str:
        """The option's name in files and in Python: `record_bytes` for `--record-bytes`."""
        long_flag = self.flags[-1].partition("/")[0]  # of `--x/--no-x`, the positive one
        return long_flag.lstrip("-").replace("-", "_")

    @property
    def name(self) -> str:
        """The name of the spec's field, or of the command's argument, that gets the value."""
        return self.dest or self.key

    def default_for(self, spec_type: SpecType | None) -> Any:
        """Return the declared default, or else that of the spec's field, or else NODEFAULT."""
        if self.default is not msgspec.NODEFAULT or spec_type is None:
            return self.default
        return field_defaults(spec_type).get(self.name, msgspec.NODEFAULT)

    def to_click(self, spec_type: SpecType | None = None) -> click.Option:
        """Return the click option, for a command whose options fill the fields of `spec_type`."""
        # `usage` is like `-np, --nranks N`. Its last word is the value's placeholder, or a flag.
        last_word = self.usage.split()[-1]
        metavar = None if last_word.startswith("-") else last_word
        settings: dict[str, Any] = {"type": self.type or click.STRING, "metavar": metavar}
        if self.type is None and metavar is None:  # a switch, which takes no value
            settings = {"is_flag": True}
        # Without a default, none is passed: to recent releases of click even `default=None` is a
        # value, which satisfies `required`.
        if (default := self.default_for(spec_type)) is not msgspec.NODEFAULT:
            settings["default"] = default
        return click.Option(
            [*self.flags, self.name],
            help=self.help,
            required=self.required,
            multiple=self.multiple,
            hidden=self.hidden,
            **settings,
        )


SpecType: TypeAlias = type[msgspec.Struct]
OptionGroups: TypeAlias = Mapping[str, list[Option]]
"""Options by the heading under which the help shows them, both in the order of the help."""


@cache
def field_defaults(spec_type: SpecType) -> dict[str, Any]:
    """Return the default of each field of a struct; `msgspec.NODEFAULT` if it has none."""
    return {info.name: info.default for info in msgspec.structs.fields(spec_type)}
