"""Reads `--param`, and puts its values into the names of the designs (see `emucoll.parameters`)."""

import re
from collections.abc import Iterator, Mapping, Sequence
from itertools import product
from numbers import Real
from typing import Any, TypeAlias

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.numbers import expand_series, parse_count
from emucoll.harness.spec.options.option import Option
from emucoll.harness.spec.user_text import quoted
from emucoll.loading import find_parameters, is_path, look_in_working_folder
from emucoll.parameters import join_name, parse_value, split_name

PARAM = Option(
    "--param NAME=VALUE",
    "Pass a keyword to your program, formation class or AllGather, as in `radix=4`.",
    multiple=True,
    in_sweep={
        "usage": "--param NAME=VALUE,…",
        "help": "Try each of these values for a keyword of your programs, formation classes or "
        "AllGathers, as in `radix=2,4,8`.",
    },
)
Values: TypeAlias = dict[str, list[object]]
"""The values to try, by the name of their parameter."""
_KINDS = {"program": "program", "formation": "formation", "allgather": "AllGather"}
"""The options that name designs, with the loader's word for each."""
_ITEM = re.compile(r"""(?:^|,)\s*('[^']*'(?=,|$)|"[^"]*"(?=,|$)|[^,]*)""")
"""Matches one value of a list. A text in quotes may have commas."""
_TYPES = "a number, true, false, None or a text"


def parse_parameters(given: object, allows_several: bool = True) -> Values:
    """Return the values of texts such as `radix=2,4`, or of a table of TOML or Python, whose values
    keep their types. Raises UsageError.
    """
    if isinstance(given, Mapping):
        pairs = [(str(key), _as_list(value)) for key, value in given.items()]
    else:
        pairs = [_parse_setting(str(text)) for text in _as_list(given or ())]
    parameters: Values = {}
    for key, values in pairs:
        if not key.isidentifier() or not values:
            raise UsageError(f"--param {quoted(key)}: expected NAME=VALUE, as in radix=4")
        if key in parameters or len(set(map(repr, values))) < len(values):
            raise UsageError(f"--param {key}: give each parameter, and each value, only once")
        if not all(isinstance(value, Real | str | None) for value in values):
            raise UsageError(f"--param {key} is {values!r}: expected {_TYPES}")
        if len(values) > 1 and not allows_several:
            raise UsageError(
                f"--param {key} has {len(values)} values: expected one. "
                "To compare several values, use `emucoll sweep`."
            )
        parameters[key] = values
    return parameters


def _as_list(value: object) -> list[object]:
    return list(value) if isinstance(value, list | tuple | range) else [value]


def _parse_setting(setting: str) -> tuple[str, list[object]]:
    key, _, listed = setting.partition("=")
    values: list[object] = []
    for text in map(str.strip, _ITEM.findall(listed)):
        # A list, or a second parameter after a comma, would otherwise pass as several texts.
        if not text or re.match(r"[\[({]|\w+=", text):
            raise UsageError(
                f"--param {quoted(setting)}: expected NAME=VALUE, where a value is {_TYPES}. "
                "Give each parameter a --param of its own, and put an unusual text in quotes."
            )
        is_series = re.fullmatch(r"\d+\.\.\d+", text)
        values += map(parse_value, expand_series(text, parse_count) if is_series else [text])
    return key.strip(), values


def with_parameters(runs: Sequence[Mapping[str, Any]], values: Values) -> Iterator[dict[str, Any]]:
    """Yield each run's options once for every combination of the values that its designs take.
    Raises UsageError for a parameter that no design of any run takes.
    """
    if not values:  # the user's code is then imported only after the other options are checked
        yield from map(dict, runs)
        return
    look_in_working_folder()
    taken = {
        (option, run[option]): find_parameters(kind, run[option])
        for run in runs
        for option, kind in _KINDS.items()
        if is_path(str(run.get(option)))
    }
    for key in values:
        if not any(parameters.takes(key) for parameters in taken.values()):
            lines = [f"{name} takes {each.describe()}." for (_, name), each in taken.items()]
            advice = " ".join(lines) or "Name your own program, formation or AllGather."
            raise UsageError(
                f"--param {key}: no design takes this parameter. {advice}",
                error_code=ErrorCode.UNKNOWN_PARAMETER,
            )
    for run in runs:
        own = {option: each for (option, name), each in taken.items() if run.get(option) == name}
        keys = [key for key in values if any(each.takes(key) for each in own.values())]
        for combination in product(*(values[key] for key in keys)):
            variant, chosen = dict(run), dict(zip(keys, combination, strict=True))
            for option, parameters in own.items():
                path, keywords = split_name(run[option])
                keywords |= {key: chosen[key] for key in keys if parameters.takes(key)}
                variant[option] = join_name(path, keywords)
            yield variant


def fold_parameters(options: Mapping[str, Any]) -> dict[str, Any]:
    """Return the options of one run, with `param` moved into the names. Raises UsageError."""
    fields = dict(options)
    values = parse_parameters(fields.pop(PARAM.name, None), allows_several=False)
    return next(with_parameters([fields], values))
