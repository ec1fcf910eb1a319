"""Parses the keyword arguments of a function of `emucoll.api` as its command's options."""

from collections.abc import Mapping
from typing import Any

import click

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.numbers import join_list
from emucoll.harness.spec.options.option import OptionGroups
from emucoll.harness.spec.options.parameters import PARAM
from emucoll.harness.spec.suggestions import suggest_name


def parse_keywords(groups: OptionGroups, values: Mapping[str, object]) -> dict[str, Any]:
    """Return the parsed values by the names of their fields. Keys have underscores for dashes, and
    values are written as on the command line, or as lists. None stands for an option that was not
    given. Raises UsageError.
    """
    options = {option.key: option for group in groups.values() for option in group}
    options["np"] = options.pop("nranks")
    fields: dict[str, Any] = {}
    for key, value in values.items():
        if key not in options:
            raise UsageError(
                f"unknown option {key!r}: {suggest_name(key, options)}",
                error_code=ErrorCode.UNKNOWN_OPTION,
            )
        if value is None:
            continue
        if key == PARAM.key:  # it may be a dictionary, whose values keep their types
            fields[key] = value
            continue
        option, parser = options[key], options[key].to_click()
        texts = list(map(str, value)) if isinstance(value, list | tuple) else [str(value)]
        try:
            # On the command line, a list is a repeated option, or one text with commas.
            parsed = [
                parser.type.convert(text, param=parser, ctx=None)
                for text in (texts if option.multiple else [join_list(texts)])
            ]
        except click.ClickException as error:
            raise UsageError(error.format_message()) from None
        fields[option.name] = tuple(parsed) if option.multiple else parsed[0]
    return fields
