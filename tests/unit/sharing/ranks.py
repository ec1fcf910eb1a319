"""Runs the ranks of a small module in turns, with sharing and as Python runs it by itself.

The module defines `async def main(rank, n, comm)`. `await comm.send(value)` notes the value, lets
the other ranks run, and returns a text that is equal in all of them.
"""

import itertools
import sys
from collections.abc import Callable, Coroutine, Generator
from dataclasses import dataclass
from pathlib import Path
from types import ModuleType, SimpleNamespace, coroutine
from typing import Any

from emucoll import loading
from emucoll.sharing.reuse import USERS_MODULES, Sharing

RANKS, SIZE = 6, 80
RECEIVED = '{"hosts": [[0, 1], [2, 3]], "version": 3}'
_numbers = itertools.count()
Turn = Callable[[int, Callable[[], Any]], Any]


@dataclass
class Shared:
    said: list[list[str]]
    lines: set[str]
    """The first line of each site whose result a rank has reused."""
    refused: dict[str, str]


def _run(main_of: Callable[[int], Any], turn: Turn) -> list[list[str]]:
    said: list[list[str]] = [[] for _ in range(RANKS)]

    async def run(rank: int) -> None:
        @coroutine
        def say(value: object) -> Generator[None, None, str]:
            said[rank].append(repr(value))
            yield
            return RECEIVED.encode().decode()

        try:
            said[rank].append(
                f"returns {await main_of(rank)(rank, SIZE, SimpleNamespace(send=say))!r}"
            )
        except Exception as error:
            said[rank].append(f"raises {error!r}")

    running: dict[int, Coroutine[Any, Any, None]] = {rank: run(rank) for rank in range(RANKS)}
    while running:
        for rank, each in list(running.items()):
            if turn(rank, lambda each=each: next(iter(lambda: each.send(None), 0), "ended")):  # type: ignore[misc]
                del running[rank]
    return said


def run_plainly(source: str) -> list[list[str]]:
    """Each rank executes the source anew, and nothing of emucoll is involved."""

    def main_of(_rank: int) -> Any:
        module = sys.modules["plain"] = ModuleType("plain")
        exec(source, vars(module))
        return module.main

    try:
        return _run(main_of, lambda _, step: step())
    finally:
        del sys.modules["plain"]


def run_sharing(source: str, folder: Path, sharing: Sharing | None = None) -> Shared:
    """Every site counts as slow."""
    name, sharing = f"shared_{next(_numbers)}", sharing or Sharing(slow_s=0.0)
    (folder / f"{name}.py").write_text(source)
    sys.path.append(str(folder))
    sys.path_importer_cache.pop(str(folder), None)
    try:
        modules = loading._import_for_ranks("program", f"{name}:main")
        copies: list[dict[str, ModuleType]] = [{} for _ in range(RANKS)]
        with sharing.chosen(), Sharing.job():
            if modules.copied_because is None:
                said = _run(lambda _: sys.modules[name].main, lambda _, step: step())
            else:
                said = _run(
                    lambda _: modules.import_root().main,
                    lambda rank, step: modules.take_turn(copies[rank], step),
                )
    finally:
        sys.path.remove(str(folder))
        sys.modules.pop(name, None)
        USERS_MODULES.pop(name, None)
        loading._imported_with.pop(name, None)
    lines = source.splitlines()
    return Shared(
        said,
        {lines[site.lines[0] - 1].strip() for site in sharing.saved_s},
        {lines[site.lines[0] - 1].strip(): why for site, why in sharing.refused.items()},
    )
