"""Makes many specs at once, from options of `run` that take lists: those of `emucoll sweep`, of a
TOML file, or of a call of the Python API. Every combination of the lists' values is one spec.
"""

import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import cache
from itertools import product
from typing import Any, NamedTuple, TypeAlias

import click

from emucoll.errors import UsageError
from emucoll.harness.spec.numbers import expand_series, split_list, split_numbers
from emucoll.harness.spec.options.option import COUNT, SIZE, Option, OptionGroups
from emucoll.harness.spec.options.parameters import PARAM, Values, parse_parameters, with_parameters
from emucoll.harness.spec.options.run import RUN_OPTIONS_BY_KEY, SHARED_OPTIONS, make_spec
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.toml_files import count_as_text, read_toml
from emucoll.harness.spec.user_text import quoted

MAX_RUNS = 100_000
"""The most runs that one command or file may ask for, a sweep's repeats included."""
RUNS_EXAMPLE = "np = [256, 1024] and what to run"
"""An example of a file's content, for errors."""
_SWEEP_KEYS = ("repeat", "seed")
"""The keys of a file that apply to all its runs."""


def _adapt_to_sweep(option: Option) -> Option:
    """Return an option of `run` as `emucoll sweep` takes it. One that has a `list_type` then takes
    a list of values, such as `-np 256,1024`.
    """
    if option.list_type is not None:
        usage = f"{option.usage},…"
        option = replace(option, usage=usage, type=option.list_type, default=None, required=False)
    # `in_sweep` has the option's own overrides for a sweep, such as another help text.
    return replace(option, **option.in_sweep)


GRID_OPTIONS: OptionGroups = {
    heading: [_adapt_to_sweep(option) for option in group]
    for heading, group in SHARED_OPTIONS.items()
}
_CLICK_OPTIONS = {
    option.key: option.to_click(Spec) for group in GRID_OPTIONS.values() for option in group
}
"""The parser of each option, by its key in a file."""


def check_run_count(combinations: int, repeat: int = 1) -> None:
    """Raise UsageError for too many runs. Callers count before they make a spec of each, which
    would take minutes for a million.
    """
    if combinations * repeat > MAX_RUNS:
        repeats = f" × {repeat} repeats" if repeat > 1 else ""
        raise UsageError(
            f"{combinations} specs{repeats}: expected at most {MAX_RUNS} runs\n"
            "Every combination of the lists is run. Shorten them, or use a doubling series such as "
            "128..2048."
        )


def make_specs(options: Mapping[str, Any], repeat: int = 1) -> list[Spec]:
    """Return a spec for each combination of the parsed values of GRID_OPTIONS. Raises UsageError,
    also if `repeat` runs of each would be too many.
    """
    if options["nranks"] is None:
        raise UsageError("-np is missing: expected numbers of ranks, as in -np 256,1024")
    # Options with a `list_type` take several values. One that is not given has just its default.
    values_by_option = {
        option.name: options[option.name] or (option.default_for(Spec),)
        for option in RUN_OPTIONS_BY_KEY.values()
        if option.list_type is not None
    }
    parameters = parse_parameters(options[PARAM.name])
    check_run_count(math.prod(map(len, (*values_by_option.values(), *parameters.values()))), repeat)
    runs = [
        dict(zip(values_by_option, combination, strict=True))
        for combination in product(*values_by_option.values())
    ]
    # `out` is the folder of the whole sweep, not that of a run.
    shared = {**options, "out": None, PARAM.name: ()}
    return [make_spec(shared | run) for run in with_parameters(runs, parameters)]


class Command(NamedTuple):
    """One run that a file asks for."""

    words: tuple[str, ...]
    """The command-line arguments after `emucoll run`."""
    spec: Spec


class RunsFile(NamedTuple):
    """The content of a sweep file. `repeat` and `seed` are None if the file does not set them."""

    specs: list[Spec]
    repeat: int | None
    seed: int | None


def read_sweep_file(file: str, repeat: int | None = None) -> RunsFile:
    """Read a sweep file: `[[runs]]` tables with the options of `run` as keys, each with a value or
    a list, and above them `repeat` and `seed`. A `repeat` that is given replaces the file's. Raises
    UsageError, which names file and key.
    """
    content = read_toml(file, file)
    runs = content.pop("runs", None)
    # What is left stands above the tables, and may only be `repeat` and `seed`.
    for key, value in content.items():
        if key not in _SWEEP_KEYS:
            raise UsageError(
                f"{file}: unknown key {quoted(key)}: {suggest_name(key, (*_SWEEP_KEYS, 'runs'))}"
            )
        if not isinstance(value, int) or isinstance(value, bool):
            raise UsageError(f"{file}: {key} is {value!r}: expected a whole number")
    repeat = content.get("repeat") if repeat is None else repeat
    tables = parse_tables(file, name="runs", example=RUNS_EXAMPLE, value=runs)
    specs = [
        command.spec for table in expand_tables(file, tables, repeat or 1) for command in table
    ]
    return RunsFile(specs, repeat, content.get("seed"))


class Table(NamedTuple):
    """One of several TOML tables of the same name."""

    where: str
    """The table's name and number for errors, such as `run 2`."""
    content: dict[str, Any]


def parse_tables(file: str, name: str, example: str, value: object) -> list[Table]:
    """Return the `[[name]]` tables of a TOML file, given the `value` of its key `name`. Raises
    UsageError, which shows `example` as the expected content, unless there is at least one table.
    """
    tables = value if isinstance(value, list) else []
    if not tables or not all(isinstance(table, dict) for table in tables):
        raise UsageError(f"{file}: expected [[{name}]] with {example}")
    singular = name.removesuffix("s")
    return [Table(f"{singular} {number}", table) for number, table in enumerate(tables, start=1)]


def expand_tables(
    file: str, tables: Sequence[Table], repeat: int = 1, sweeps_parameters: bool = True
) -> list[list[Command]]:
    """Return for each `[[runs]]` table a command for every combination of its values. Raises
    UsageError, also if `repeat` runs of each would be too many.
    """
    # First only list each option's values (an axis), so that the runs can be counted before any
    # spec is made.
    grids = []
    for table in tables:
        with _prefix_errors(f"{file}: {table.where}"):
            grids.append(_Grid.of(table.content, sweeps_parameters))
    with _prefix_errors(file):
        check_run_count(sum(grid.most_runs for grid in grids), repeat)
    commands = []
    for table, grid in zip(tables, grids, strict=True):
        with _prefix_errors(f"{file}: {table.where}"):
            commands.append([Command(_to_arguments(run), _to_spec(run)) for run in grid.runs()])
    return commands


@contextmanager
def _prefix_errors(location: str) -> Iterator[None]:
    """Put `location` before the message of any UsageError that the block raises."""
    try:
        yield
    except UsageError as error:
        raise UsageError(f"{location}: {error}", error_code=error.error_code) from None


def expand_options(options: Mapping[str, object]) -> list[Spec]:
    """Return a spec for every combination of the options' values. The keys are the options of `run`
    with underscores; each has a value or several. Raises UsageError.
    """
    grid = _Grid.of(options, sweeps_parameters=True)
    check_run_count(grid.most_runs)
    return list(map(_to_spec, grid.runs()))


_RawValue: TypeAlias = str | bool | tuple[str, ...]
"""An option's value before it is parsed: a text, a switch, or the texts of a repeatable option."""
_Axis: TypeAlias = list[tuple[str, _RawValue]]
"""An option's key, paired with each of its values. A run takes one pair from every axis."""


class _Grid(NamedTuple):
    """The values of a table's options. A parameter is no axis, as only some designs take it."""

    axes: list[_Axis]
    parameters: Values

    @classmethod
    def of(cls, table: Mapping[str, object], sweeps_parameters: bool) -> _Grid:
        others = dict(table)
        parameters = parse_parameters(others.pop(PARAM.key, None), sweeps_parameters)
        return cls(_parse_axes(others), parameters)

    @property
    def most_runs(self) -> int:
        return math.prod(map(len, self.axes)) * math.prod(map(len, self.parameters.values()))

    def runs(self) -> Iterator[dict[str, _RawValue]]:
        return with_parameters(list(map(dict, product(*self.axes))), self.parameters)


def _parse_axes(table: Mapping[str, object]) -> list[_Axis]:
    """Return an axis for each option in a `[[runs]]` table: a list of (key, value) pairs, one for
    each value that is to be run. Raises UsageError for an unknown key, and if the number of ranks
    is missing.
    """
    # `np` is short for `nranks`. `out` is not allowed, since it is not for a single run to choose.
    valid_keys = {"np": "nranks", **{key: key for key in _CLICK_OPTIONS if key != "out"}}
    axes = []
    for written_key, value in table.items():
        key = written_key.replace("-", "_")
        if key not in valid_keys:
            raise UsageError(f"unknown key {quoted(written_key)}: {suggest_name(key, valid_keys)}")
        option = RUN_OPTIONS_BY_KEY[valid_keys[key]]
        axes.append([(option.key, raw) for raw in _split_values(option, written_key, value)])
    if not any(key == "nranks" for axis in axes for key, _ in axis):
        raise UsageError("np is missing: expected numbers of ranks, as in np = [256, 1024]")
    return axes


def _split_values(option: Option, written_key: str, value: object) -> Sequence[_RawValue]:
    """Return the unparsed values that one entry of a table gives `option`, one for each run.

    Only an option with a `list_type` makes several runs; for any other, a list is one value.
    `written_key` is the entry's key as the user wrote it, for messages. Raises UsageError.
    """
    if _CLICK_OPTIONS[option.key].is_flag:
        if not isinstance(value, bool):
            raise UsageError(f"{written_key} is {value!r}: expected true or false")
        return [value]
    is_whole_number = option.type is COUNT or option.type is SIZE
    as_text = count_as_text if is_whole_number else str
    texts = [as_text(item) for item in (value if isinstance(value, list | tuple) else [value])]
    if option.key == "script_args" and isinstance(value, str):
        return [_split_like_a_shell(written_key, value)]
    if option.list_type is None:
        # On the command line such a list is a repeated option, or one text with commas.
        return [tuple(texts) if option.multiple else ",".join(texts)]
    split = split_numbers if is_whole_number else split_list
    parts = [part for text in texts for part in split(text)]
    for text in texts:
        option.list_type.warn_if_ambiguous(written_key, text)
    if is_whole_number:  # a part may be a series such as 128..2048
        parse = COUNT.parse if option.type is COUNT else SIZE.parse
        return [number for part in parts for number in expand_series(part, parse)]
    return parts


def _split_like_a_shell(written_key: str, text: str) -> tuple[str, ...]:
    try:
        return tuple(shlex.split(text))
    except ValueError as error:
        raise UsageError(f"{written_key} is {quoted(text)}: {str(error).lower()}") from None


def _to_arguments(run: Mapping[str, _RawValue]) -> tuple[str, ...]:
    """Return the options of one run as arguments of `emucoll run`."""
    arguments: list[str] = []
    for key, value in run.items():
        flag = RUN_OPTIONS_BY_KEY[key].flag
        if value is True:
            arguments.append(flag)
        elif value is False:
            # This is the negative flag, such as --no-record. A plain switch has none.
            arguments += _CLICK_OPTIONS[key].secondary_opts
        elif key == "script_args":  # a word such as `--` or `--json` must not stand alone
            arguments += (f"{flag}={text}" for text in value)
        else:
            texts = (value,) if isinstance(value, str) else value  # a tuple repeats the option
            for text in texts:
                arguments += [flag, text]
    return tuple(arguments)


def _to_spec(run: Mapping[str, _RawValue]) -> Spec:
    """Parse the options of one run as the command line would. Raises UsageError."""
    options = dict(_default_values())
    for key, raw in run.items():
        option = _CLICK_OPTIONS[key]
        value: object
        try:
            if isinstance(raw, tuple):  # a repeatable option, such as --inject
                value = tuple(option.type.convert(text, param=option, ctx=None) for text in raw)
            else:
                value = option.type.convert(raw, param=option, ctx=None)
        except click.ClickException as error:
            raise UsageError(error.format_message()) from None
        options[RUN_OPTIONS_BY_KEY[key].name] = value
    (spec,) = make_specs(options)  # every option has one value, so there is one combination
    return spec


@cache
def _default_values() -> Mapping[str, Any]:
    """Return the values that click gives GRID_OPTIONS on an empty command line."""
    return click.Command("runs", params=[*_CLICK_OPTIONS.values()]).make_context("runs", []).params
