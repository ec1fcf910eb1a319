"""Gives a rank that seeds the module `random` a generator of its own.

Ranks that set the same seed expect the same numbers, however their calls interleave. All others
draw from one generator, whose state would otherwise cost each rank 2.5 KiB.
"""

import random
from functools import partial
from typing import Any

from emucoll.programs.patching import Patches, Redirect
from emucoll.programs.process import EmulatedProcess

_SHARED: random.Random = random.random.__self__  # type: ignore[attr-defined]
_SETS_STATE = ("seed", "setstate")


def patch_random(patches: Patches) -> None:
    """Redirect the functions of the module, which are the methods of one generator."""
    redirects: list[Redirect] = []
    for name in filter(str.islower, random.__all__):
        emulated = _set_state if name in _SETS_STATE else _draw
        redirects.append(Redirect(getattr(random, name), partial(emulated, name)))
    patches.rebind(redirects)


def _set_state(name: str, process: EmulatedProcess, /, *arguments: Any, **keywords: Any) -> None:
    getattr(process.own(random.Random, random.Random), name)(*arguments, **keywords)


def _draw(name: str, process: EmulatedProcess, /, *arguments: Any, **keywords: Any) -> Any:
    generator = (process.private or {}).get(random.Random, _SHARED)
    return getattr(generator, name)(*arguments, **keywords)
