"""Many specs at once: from the options of `run`, some of which take lists here, or from files with
such options.
"""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import product
from typing import Any, NamedTuple, TypeAlias, TypeVar

import click

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import expand_series, parse_count, split_list
from emucoll.harness.spec.options.run import (
    COUNTS,
    NAMES,
    SIZES,
    ParsedType,
    make_spec,
    spec_options,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.text_files import read_toml
from emucoll.harness.spec.units import parse_size
from emucoll.harness.spec.user_text import quoted

MAX_RUNS = 100_000
"""The most runs that one command or file may ask for, a sweep's repeats included."""

_Command = TypeVar("_Command", bound=Callable[..., Any])
_LIST_TYPES: dict[str, ParsedType] = {
    "nranks": COUNTS,
    "plan": NAMES,
    "formation": NAMES,
    "allgather": NAMES,
    "record_bytes": SIZES,
}
"""The options of `run` that take several values here. Every combination is run."""
_SERIES_PARSERS = {"nranks": parse_count, "record_bytes": parse_size}
"""The options that take a doubling series such as 128..2048, with the parser of its two ends."""
_HIDDEN = ("external_ranks", "unique_id")
"""The options of `run` that help does not list here, because they are for a single run that other
people's programs join.
"""
_HELP = {
    "root": "Root server: emucoll's own, or the root thread of a real libnccl [builtin].",
    "out": "Keep all runs in this directory [out/sweep].",
    "record": "Also keep every span of every rank [no].",
    "seed": "Seed of the records that ranks contribute, and of the order of the runs [1].",
}
"""Help texts of the options that mean something else here than in `run`."""
RUNS_EXAMPLE = "np = [256, 1024] and what to run"
"""An example of a file's content, for errors."""
_SWEEP_KEYS = ("repeat", "seed")
"""The keys of a file that apply to all its runs."""


def grid_options(command: _Command) -> _Command:
    """Give a command the options of `run`, with lists for those in `_LIST_TYPES`. Spans are
    recorded only with `--record`.
    """
    command = spec_options(command)
    for option in command.__click_params__:  # type: ignore[attr-defined]
        if option.name in _LIST_TYPES:
            option.type, option.required = _LIST_TYPES[option.name], False
            option.metavar = f"{option.metavar},…"
        elif option.name == "record":
            option.default = False
        elif option.name == "root":
            option.metavar = "builtin|libnccl[:PATH]"
        option.hidden = option.name in _HIDDEN
        option.help = _HELP.get(option.name, option.help)
    return command


def check_run_count(combinations: int, repeat: int = 1) -> None:
    """Raise UsageError for too many runs. Callers count before they make a spec of each, which
    would take minutes for a million.
    """
    if combinations * repeat > MAX_RUNS:
        repeats = f" × {repeat} repeats" if repeat > 1 else ""
        raise UsageError(
            f"{combinations} specs{repeats}: expected at most {MAX_RUNS} runs\nevery combination "
            "of the lists is run: shorten them, or use a doubling series such as 128..2048"
        )


def make_specs(options: Mapping[str, Any], repeat: int = 1) -> list[Spec]:
    """Return a spec for each combination of the options' values, each of which will be run `repeat`
    times. Raises UsageError.
    """
    if options["nranks"] is None:
        raise UsageError("-np is missing: expected numbers of ranks, as in -np 256,1024")
    lists = {name: options[name] or (None,) for name in _LIST_TYPES}
    check_run_count(math.prod(map(len, lists.values())), repeat)
    return [
        make_spec({**options, **dict(zip(lists, values, strict=True)), "out": None})
        for values in product(*lists.values())
    ]


class Command(NamedTuple):
    """One run that a file asks for."""

    words: tuple[str, ...]
    """The command-line arguments after `emucoll run`."""
    spec: Spec


class RunsFile(NamedTuple):
    """The content of a file of runs."""

    specs: list[Spec]
    """A spec for every run."""
    repeat: int | None
    """The number of times that each run is repeated; None: the file does not say."""
    seed: int | None
    """The seed of the whole sweep; None: the file does not say."""


def read_grids(name: str, repeat: int | None = None) -> RunsFile:
    """Read a TOML file: `[[runs]]` tables with the options of `run` as keys, each with a value or a
    list, and above them `repeat` and `seed`. A `repeat` that is given replaces the file's. Raises
    UsageError, which names file and key.
    """
    content = read_toml(name, name)
    runs = content.pop("runs", None)
    for key, value in content.items():
        if key not in _SWEEP_KEYS:
            raise UsageError(
                f"{name}: unknown key {quoted(key)}: {suggest_name(key, (*_SWEEP_KEYS, 'runs'))}"
            )
        if not isinstance(value, int) or isinstance(value, bool):
            raise UsageError(f"{name}: {key} is {value!r}: expected a whole number")
    repeat = content.get("repeat") if repeat is None else repeat
    tables = parse_tables(name, "runs", RUNS_EXAMPLE, runs)
    specs = [command.spec for table in commands_of(name, tables, repeat or 1) for command in table]
    return RunsFile(specs, repeat, content.get("seed"))


class Table(NamedTuple):
    """One of several TOML tables of the same name."""

    where: str
    """The table's name and number for errors, such as `run 2`."""
    content: dict[str, Any]


def parse_tables(file: str, name: str, example: str, found: object) -> list[Table]:
    """Return the tables that a file has as `[[name]]`; `found` is what was read under that name.
    Raises UsageError, which shows `example` as the expected content.
    """
    several = found if isinstance(found, list) else []
    if not several or not all(isinstance(each, dict) for each in several):
        raise UsageError(f"{file}: expected [[{name}]] with {example}")
    where = name.removesuffix("s")
    return [Table(f"{where} {number}", each) for number, each in enumerate(several, start=1)]


def commands_of(file: str, tables: Sequence[Table], repeat: int = 1) -> list[list[Command]]:
    """Return for each table a command for every combination of its values. Each will be run
    `repeat` times. Raises UsageError.
    """
    grids = []
    for table in tables:
        with _errors_at(f"{file}: {table.where}"):
            grids.append(_axes(table.content))
    with _errors_at(file):
        check_run_count(sum(math.prod(map(len, axes)) for axes in grids), repeat)
    commands = []
    for table, axes in zip(tables, grids, strict=True):
        with _errors_at(f"{file}: {table.where}"):
            combinations = map(dict, product(*axes))
            commands.append([Command(_arguments(given), _spec_of(given)) for given in combinations])
    return commands


@contextmanager
def _errors_at(place: str) -> Iterator[None]:
    try:
        yield
    except UsageError as error:
        raise UsageError(f"{place}: {error}") from None


def specs_of(options: Mapping[str, object]) -> list[Spec]:
    """Return a spec for every combination of the options' values. The keys are the options of `run`
    with underscores; each has a value or several. Raises UsageError.
    """
    axes = _axes(options)
    check_run_count(math.prod(map(len, axes)))
    return [_spec_of(dict(given)) for given in product(*axes)]


_OptionValue: TypeAlias = str | bool | tuple[str, ...]
"""The value of an option: a text, a switch's position, or the texts of an option that is
repeatable.
"""


@click.command("runs")
@grid_options
def _run_command(**_: Any) -> None:
    """Do nothing. This command exists only so that click parses its options."""


_OPTIONS = {
    str(option.name): option
    for option in _run_command.params
    if isinstance(option, click.Option) and option.name != "out"
}


def _axes(table: Mapping[str, object]) -> list[list[tuple[str, _OptionValue]]]:
    """Return the values of each given option, with its name. A run takes one from each list."""
    names = {"np": "nranks", **{name: name for name in _OPTIONS}}
    axes: list[list[tuple[str, _OptionValue]]] = []
    for key, value in table.items():
        name = names.get(key.replace("-", "_"))
        if name is None:
            raise UsageError(
                f"unknown key {quoted(key)}: {suggest_name(key.replace('-', '_'), names)}"
            )
        option = _OPTIONS[name]
        if option.is_flag:
            if not isinstance(value, bool):
                raise UsageError(f"{key} is {value!r}: expected true or false")
            axes.append([(name, value)])
            continue
        several = [str(each) for each in (value if isinstance(value, list | tuple) else [value])]
        if name in _LIST_TYPES:
            for text in several:
                _LIST_TYPES[name].warn_if_ambiguous(key, text)
            parts = [each for text in several for each in split_list(text)]
            if (parse := _SERIES_PARSERS.get(name)) is not None:
                parts = [each for part in parts for each in expand_series(part, parse)]
            axes.append([(name, each) for each in parts])
        else:
            axes.append([(name, tuple(several) if option.multiple else ",".join(several))])
    if not any(name == "nranks" for axis in axes for name, _ in axis[:1]):
        raise UsageError("np is missing: expected numbers of ranks, as in np = [256, 1024]")
    return axes


def _arguments(given: Mapping[str, _OptionValue]) -> tuple[str, ...]:
    """Return the command-line arguments that say the same as these options."""
    words: list[str] = []
    for name, value in given.items():
        flag = "-np" if name == "nranks" else f"--{name.replace('_', '-')}"
        if isinstance(value, bool):
            words.append(flag if value else f"--no-{flag[2:]}")
        else:
            for text in (value,) if isinstance(value, str) else value:
                words += [flag, text]
    return tuple(words)


def _spec_of(given: Mapping[str, _OptionValue]) -> Spec:
    options = dict(_run_command.make_context("runs", []).params)  # the defaults
    options |= {name: _convert_value(_OPTIONS[name], value) for name, value in given.items()}
    (spec,) = make_specs(options)
    return spec


def _convert_value(option: click.Option, value: object) -> Any:
    """Convert a value as the command line would. Raises UsageError, which names the option."""
    try:
        if isinstance(value, tuple):
            return tuple(option.type.convert(each, option, None) for each in value)
        return option.type.convert(value, option, None)
    except click.ClickException as error:
        raise UsageError(error.format_message()) from None
