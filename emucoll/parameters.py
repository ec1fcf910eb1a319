"""The keywords that a user's program, formation or AllGather gets, as in `mine:tree+radix=4`.

They are part of the design's name, as the changes of a cluster are part of its name. Specs,
results, baselines and suggested commands therefore carry them without knowing of them.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, NamedTuple
from urllib.parse import quote, unquote

from emucoll.errors import ErrorCode, UsageError

_WITH_KEYWORDS = re.compile(r"[\w.]+:\w+(\+\w+=[^+]*)+")
_CONSTANTS = {"true": True, "false": False, "none": None}


def parse_value(text: str) -> object:
    """Return the number, constant or text that a user means. Quotes make anything a text."""
    if len(text) > 1 and text[0] == text[-1] and text[0] in "'\"":
        return text[1:-1]
    for number in (int, float):
        with suppress(ValueError):
            return number(text)
    return _CONSTANTS.get(text.lower(), text)


def split_name(name: str) -> tuple[str, dict[str, object]]:
    """Return a design's `module:name`, and its keywords."""
    if not _WITH_KEYWORDS.fullmatch(name):
        return name, {}
    path, *settings = name.split("+")
    pairs = (setting.split("=", 1) for setting in settings)
    return path, {key: parse_value(unquote(text)) for key, text in pairs}


def join_name(path: str, keywords: Mapping[str, object]) -> str:
    """Return the name that `split_name` reads. Equal keywords give equal names, so that a sweep
    resumes however they were typed. No character in it splits a list or needs quotes in a shell.
    """
    for key, value in sorted(keywords.items()):
        needs_quotes = isinstance(value, str) and parse_value(value) != value
        text = f"'{value}'" if needs_quotes else str(value)
        path += f"+{key}={quote(text, safe='/:=@', errors='replace')}"
    return path


class Parameters(NamedTuple):
    """The keywords that a function or a class takes besides emucoll's own arguments."""

    names: tuple[str, ...] = ()
    required: tuple[str, ...] = ()
    takes_any: bool = False

    @classmethod
    def of(cls, design: Any, own_arguments: int) -> Parameters:
        """Read a design's signature. A function first gets `own_arguments` from emucoll."""
        if isinstance(design, type):
            # A Protocol such as Formation has a stand-in for __init__ that seems to take anything.
            methods = (vars(base).get("__init__") for base in design.__mro__)
            functions = filter(inspect.isfunction, methods)
            design = next((init for init in functions if init.__module__ != "typing"), None)
            own_arguments = 1
        try:
            rest = inspect.signature(partial(design, *range(own_arguments)))
        except TypeError, ValueError:  # it is an instance, or a mistake that the loader reports
            return cls()
        found = rest.parameters.values()
        named = [
            each for each in found if each.kind in (each.POSITIONAL_OR_KEYWORD, each.KEYWORD_ONLY)
        ]
        return cls(
            names=tuple(each.name for each in named),
            required=tuple(each.name for each in named if each.default is each.empty),
            takes_any=any(each.kind is each.VAR_KEYWORD for each in found),
        )

    def takes(self, key: str) -> bool:
        """Return whether the design accepts this keyword."""
        return self.takes_any or key in self.names

    def describe(self) -> str:
        """Return the names, as the object of the verb `takes`."""
        return ", ".join(self.names) or "no parameters"

    @contextmanager
    def checking(self, subject: str, keywords: Mapping[str, object]) -> Iterator[None]:
        """Raise UsageError for a keyword that the design does not take. If the block rejects the
        design while a keyword is missing, add how to give it. The signature may also be wrong.
        """
        if unknown := [key for key in keywords if not self.takes(key)]:
            raise UsageError(
                f"{subject} has no parameter {unknown[0]}. It takes {self.describe()}.",
                error_code=ErrorCode.UNKNOWN_PARAMETER,
            )
        try:
            yield
        except UsageError as error:
            if flags := [f"--param {key}=VALUE" for key in self.required if key not in keywords]:
                advice = f"To give a parameter of your design its value, add {' '.join(flags)}."
                raise UsageError(f"{str(error).rstrip('.')}. {advice}") from error
            raise


def bind(function: Callable[..., Any], keywords: Mapping[str, object]) -> Callable[..., Any]:
    """Return the function with these keywords. Profiles and faults still find its source."""
    if not keywords:
        return function
    bound = partial(function, **keywords)
    vars(bound).update(__signature__=inspect.signature(bound), __wrapped__=function)
    return bound
