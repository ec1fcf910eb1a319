"""Gives each rank that has copies of the user's modules its own handlers of `logging`.

The loggers are shared. With shared handlers, each line would be written once for every rank, or
into the file of another rank.
"""

import logging
import os
from collections.abc import Callable
from typing import Any
from weakref import WeakValueDictionary

_by_file: WeakValueDictionary[object, logging.Handler] = WeakValueDictionary()


class _Handlers(list[logging.Handler]):
    """Ranks that log to one file share a handler, since each would need a descriptor."""

    def append(self, handler: logging.Handler) -> None:
        if isinstance(handler, logging.FileHandler) and handler.stream is not None:
            status = os.fstat(handler.stream.fileno())
            file = status.st_dev, status.st_ino, type(handler).__name__, handler.level
            if (first := _by_file.setdefault(file, handler)) is not handler:
                handler.close()
                handler = first
        super().append(handler)


def separate_handlers(state_of_rank: Callable[[], dict[Any, Any] | None]) -> None:
    """Call this once. `state_of_rank` returns the running rank's own dictionary, if one runs."""

    def get_handlers(logger: logging.Logger) -> Any:
        shared, own = vars(logger)["handlers"], state_of_rank()
        if own is None:
            return shared
        return own[logger] if logger in own else own.setdefault(logger, _Handlers(shared))

    def set_handlers(logger: logging.Logger, handlers: list[logging.Handler]) -> None:
        own = state_of_rank()
        if own is None or "handlers" not in vars(logger):
            vars(logger)["handlers"] = handlers
        else:
            own[logger] = _Handlers(handlers)

    logging.Logger.handlers = property(get_handlers, set_handlers)  # type: ignore[assignment]
