"""Chooses one colour for each phase, which all charts of a page then use.

The common phases have a fixed colour, so they also look the same on every page, the live page
included. There are more phases than colours. Any other phase therefore gets a colour that its page
does not use yet, chosen by the phase's name so that it is usually the same on the next page.
A profile's page first gives its few main costs the most distinct colours.
"""

import random
from collections.abc import Iterable, Mapping
from typing import TypeAlias

from emucoll.harness.report.charts import NOTHING, OTHER, PALETTE

Colours: TypeAlias = Mapping[str, str]
"""The colour of each phase that has one. Charts draw all other phases in `charts.OTHER`."""

PHASE_PALETTE = (*PALETTE, *(f"var(--c{number})" for number in range(len(PALETTE), 24)))
_FIXED = (
    # Each entry has the phases with the colour of its index. They rarely meet on one page.
    ("bootstrap.ring", "program.wait", "in a step"),
    ("bootstrap.accept", "program.get", "repeating a step"),
    ("bootstrap.barrier", "program.set", "returning"),
    ("bootstrap.get_key", "program.add"),
    ("bootstrap.create_store", "program.connect"),
    ("bootstrap.recv", "program.sleep"),
    ("bootstrap.delay", "program.check"),
    ("bootstrap.connect",),
    ("allgathers.ring_check",),
    ("allgathers.topology",),
    ("allgathers.peer_info",),
    ("connections.tables",),
    ("bootstrap.send",),
    ("bootstrap.set_key", "bootstrap.proxy"),
    ("rest.same_process",),
    ("allgathers.duplicate_gpu",),
    ("bootstrap", "program"),
    ("bootstrap.create",),
    ("admission",),
    ("start-skew", "bootstrap.uds"),
)
_FIXED_COLOURS = {
    **{phase: PHASE_PALETTE[index] for index, phases in enumerate(_FIXED) for phase in phases},
    # As in the reports, finished ranks are background, and a lost replica is grey.
    "done": NOTHING,
    "out": OTHER,
}


def phase_colours(phases: Iterable[str], earlier: Colours | None = None) -> dict[str, str]:
    """Give each of a page's `phases` a colour of its own. List the most important phases first,
    because the last ones get none if the colours run out. `earlier` colours are kept.
    """
    colours = dict(earlier or {})
    unused = [colour for colour in PHASE_PALETTE if colour not in colours.values()]
    new = [phase for phase in dict.fromkeys(phases) if phase not in colours][: len(unused)]
    for phase in new:
        if (fixed := _FIXED_COLOURS.get(phase)) and fixed not in colours.values():
            colours[phase] = fixed
    for phase in new:
        if phase not in colours:
            free = (colour for colour in _preferences(phase) if colour not in colours.values())
            colours[phase] = next(free)
    return colours


def _preferences(phase: str) -> list[str]:
    """Return all colours, in an order that depends only on the phase's name. The fixed colours come
    last, since on the live page their phases may be yet to come.
    """
    fixed = PHASE_PALETTE[: len(_FIXED)]
    seed = phase.encode(errors="backslashreplace")
    shuffled = random.Random(seed).sample(PHASE_PALETTE, len(PHASE_PALETTE))
    return sorted(shuffled, key=lambda colour: colour in fixed)


def phase_of(entity: str, phase: str) -> str:
    """Return the name under which a phase of a `rank`, a `root` or the `store` gets its colour. A
    server that works for a rank is in that rank's phase.
    """
    return f"{entity} {phase}" if phase in ("serve", "all") else phase
