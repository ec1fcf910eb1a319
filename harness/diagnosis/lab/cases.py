"""Draws the lab's jobs: a layout, a script, a fault and whom it strikes, and damage to
the files.
"""

import random
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from emucoll.harness.runtime.artifacts.scripted_job import (
    INIT,
    STORE_BARRIER,
    Fault,
    FaultKind,
    Player,
    Step,
)
from emucoll.harness.runtime.artifacts.snapshot import HOSTS_PER_RACK, Answer, Scene
from emucoll.harness.spec.groups import grid_of
from emucoll.hosts import HostMap

RANKS_PER_HOST = 8
RANKS_UNIT = 64
"""Every layout divides this number."""
DAMAGED_SHARE = 0.1
_ITERATIONS = 3
_BARRIER, _WORLD_INIT, _GROUP_INITS, _COLLECTIVES = range(1), range(1, 2), range(2, 5), range(5, 17)
"""The parts of the script."""
_ANY = ("rank", "rank", "two ranks", "host", "rack", "dimension")


class _Recipe(NamedTuple):
    fault: FaultKind
    steps: range
    victims: tuple[str, ...]


HANGS = {
    "never-started": _Recipe("never-started", _WORLD_INIT, _ANY),
    "store-timeout": _Recipe("never-started", _BARRIER, _ANY),
    "never-initialized": _Recipe("never-came", _WORLD_INIT, _ANY),
    "one-communicator": _Recipe("never-came", _GROUP_INITS, ("rank",)),
    "rank-twice": _Recipe("rank-twice", _WORLD_INIT, ("rank",)),
    "stuck-connecting": _Recipe("stuck-connecting", range(1, 5), ("host", "group")),
    "never-came": _Recipe("never-came", _COLLECTIVES, _ANY),
    "died": _Recipe("died", _COLLECTIVES, _ANY),
    "other-collective": _Recipe("other-collective", _COLLECTIVES, ("rank",)),
    "other-size": _Recipe("other-size", _COLLECTIVES, ("rank",)),
    "other-dtype": _Recipe("other-dtype", _COLLECTIVES, ("rank",)),
    "never-returned": _Recipe("never-returned", _COLLECTIVES, ("rank", "two ranks")),
    "nobody-returned": _Recipe("never-returned", _COLLECTIVES, ("group",)),
}
"""Seeds take these in turn. Their number is odd, so that each meets every size."""
HEALTHY = {
    "healthy": None,
    "late-to-initialize": _Recipe("late", _WORLD_INIT, _ANY),
    "late-to-a-collective": _Recipe("late", _COLLECTIVES, _ANY),
}


def size_of(seed: int, sizes: Sequence[int]) -> int:
    """Return a job's ranks. Each size comes half as often as the one before, so that sizes which
    double take equal shares of the time.
    """
    return sizes[min((seed & -seed).bit_length(), len(sizes)) - 1]


def draw_job(set_name: str, seed: int, nranks: int) -> tuple[Scene, Answer]:
    """Return a job that has run until nothing moves any more."""
    identity = f"{set_name} {seed} {nranks}"
    draws, scene = random.Random(identity), Scene(HostMap(nranks, RANKS_PER_HOST), identity)
    recipes = list((HEALTHY if set_name == "healthy" else HANGS).items())
    name, recipe = recipes[seed % len(recipes)]
    steps, fault = _draw_script(scene, draws), None
    answer = Answer(verdict="healthy", what=name, ranks=[], nranks=nranks)
    if recipe is not None:
        at, is_late = draws.choice(recipe.steps), recipe.fault == "late"
        ranks = _draw_victims(draws.choice(recipe.victims), scene, steps[at], draws)
        fault = Fault(recipe.fault, at, frozenset(ranks), is_late * draws.uniform(5, 300))
        answer.verdict = "late" if is_late else "hang"
        answer.ranks = sorted(rank - (recipe.fault == "rank-twice") for rank in ranks)
    Player(scene, draws, ahead=draws.randrange(4)).play(steps, fault)
    return scene, answer


def _draw_script(scene: Scene, draws: random.Random) -> list[Step]:
    """Return the steps of a job with three dimensions. Some of its groups may have two ranks."""
    tensor, pipeline, n = draws.choice((4, 8)), draws.choice((2, 4)), len(scene.processes)
    tp, dp, pp = (
        [scene.add_group(f"mesh_{kind.name}", kind.members(index)) for index in range(kind.count)]
        for kind in grid_of({"tp": tensor, "dp": n // tensor // pipeline, "pp": pipeline})
    )
    world = [scene.world]
    iteration = [
        Step(dp, "_all_gather_base", 1 << 16),
        Step(tp, "all_reduce", 1 << 20),
        Step(dp, "_reduce_scatter_base", n << 10),
        Step(world, "all_reduce", 1),
    ]
    inits = [Step(groups, INIT) for groups in (world, tp, dp, pp)]
    return [Step(world, STORE_BARRIER), *inits, *iteration * _ITERATIONS]


def _draw_victims(shape: str, scene: Scene, step: Step, draws: random.Random) -> Sequence[int]:
    n = len(scene.processes)
    if shape in ("rank", "two ranks"):
        return draws.sample(range(1, n), 1 if shape == "rank" else 2)
    if shape in ("group", "dimension"):
        return draws.choice(step.groups if shape == "group" else scene.groups[1:]).members
    size = RANKS_PER_HOST * (HOSTS_PER_RACK if shape == "rack" else 1)
    first = draws.randrange(0, n, size)
    return range(first, first + size)


def damaged(files: Iterable[tuple[str, bytes]], seed: int) -> Iterator[tuple[str, bytes]]:
    """Yield the files with DAMAGED_SHARE of them lost, cut at any byte, or cut after a line."""
    draws = random.Random(f"damage {seed}")
    for name, content in files:
        if draws.random() >= DAMAGED_SHARE:
            yield name, content
        elif draws.random() < 0.5:
            kept = content[: int(draws.random() * len(content))]
            yield name, draws.choice((kept, kept[: kept.rfind(b"\n") + 1]))
