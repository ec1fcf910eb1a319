"""Converts the arguments of a store's methods, and rejects the same ones as PyTorch's bindings."""

from collections.abc import Iterable, KeysView, Mapping, ValuesView
from datetime import timedelta
from types import GeneratorType
from typing import Any

Text = str | bytes
"""A key or a value."""
MILLISECOND = timedelta(milliseconds=1)
_LIST_LIKE = (GeneratorType, set, frozenset, KeysView, ValuesView, map, zip)
"""What pybind11 takes for a list, besides sequences. Other iterators are not among them."""


def as_bytes(text: object) -> bytes:
    """Return a key or a value as it is sent."""
    if isinstance(text, str):
        try:
            return text.encode()
        except UnicodeEncodeError:
            raise TypeError(f"a store takes text that UTF-8 can encode, not {text!r}") from None
    if isinstance(text, bytes | bytearray):
        return bytes(text)
    raise TypeError(f"a store takes keys and values as str or bytes, not {type(text).__name__}")


def as_list(texts: Any) -> Iterable[Text]:
    """Return the keys or the values of a batch."""
    is_sequence = hasattr(texts, "__getitem__") and not isinstance(texts, str | bytes | Mapping)
    if not is_sequence and not isinstance(texts, _LIST_LIKE):
        raise TypeError(f"expected a list of keys or values, not {type(texts).__name__}")
    checked: Iterable[Text] = texts
    return checked


def as_integer(number: Any, low: int = -(1 << 63), high: int = (1 << 63) - 1) -> int:
    """Return an argument of one of C++'s integer types, by default an int64."""
    if type(number) is int and low <= number <= high:
        return number
    if isinstance(number, float | str | bytes | bytearray) or not low <= int(number) <= high:
        raise TypeError(f"expected an integer from {low} to {high}, not {number!r}")
    return int(number)


def as_timeout(timeout: object) -> timedelta:
    """Return a timeout in whole milliseconds."""
    if isinstance(timeout, float):
        timeout = timedelta(seconds=timeout)
    if not isinstance(timeout, timedelta):
        raise TypeError(f"a timeout is a timedelta or a float, not {type(timeout).__name__}")
    # Round toward zero as C++ does; `//` alone would round a negative timeout down.
    whole = abs(timeout) // MILLISECOND * MILLISECOND
    if whole == timeout:
        return timeout
    return -whole if timeout.days < 0 else whole
