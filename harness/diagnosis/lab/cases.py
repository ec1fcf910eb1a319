"""Samples the lab's jobs: a parallel layout, a script of steps, a fault and its ranks, and damage
to the files.
"""

import random
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from emucoll.harness.runtime.artifacts.scripted_job import (
    INIT,
    STORE_BARRIER,
    Fault,
    FaultKind,
    ScriptedJob,
    Step,
)
from emucoll.harness.runtime.artifacts.snapshot import HOSTS_PER_RACK, Answer, JobSnapshot
from emucoll.harness.spec.groups import make_grid
from emucoll.hosts import HostMap

RANKS_PER_HOST = 8
RANKS_UNIT = 64
"""Every layout divides this number."""
DAMAGED_SHARE = 0.1
_ITERATIONS = 3
_BARRIER, _WORLD_INIT, _GROUP_INITS, _COLLECTIVES = range(1), range(1, 2), range(2, 5), range(5, 17)
"""The indices of the steps in each part of the script."""
_ANY_VICTIMS = ("rank", "rank", "two ranks", "host", "rack", "dimension")


class _Recipe(NamedTuple):
    """A kind of job: its fault, and the steps and the shapes of victims to choose from."""

    fault: FaultKind
    steps: range
    victims: tuple[str, ...]


HANGS = {
    "never-started": _Recipe("never-started", _WORLD_INIT, _ANY_VICTIMS),
    "store-timeout": _Recipe("never-started", _BARRIER, _ANY_VICTIMS),
    "never-initialized": _Recipe("never-came", _WORLD_INIT, _ANY_VICTIMS),
    "one-communicator": _Recipe("never-came", _GROUP_INITS, ("rank",)),
    "rank-twice": _Recipe("rank-twice", _WORLD_INIT, ("rank",)),
    "stuck-connecting": _Recipe("stuck-connecting", range(1, 5), ("host", "group")),
    "never-came": _Recipe("never-came", _COLLECTIVES, _ANY_VICTIMS),
    "died": _Recipe("died", _COLLECTIVES, _ANY_VICTIMS),
    "other-collective": _Recipe("other-collective", _COLLECTIVES, ("rank",)),
    "other-size": _Recipe("other-size", _COLLECTIVES, ("rank",)),
    "other-dtype": _Recipe("other-dtype", _COLLECTIVES, ("rank",)),
    "never-returned": _Recipe("never-returned", _COLLECTIVES, ("rank", "two ranks")),
    "nobody-returned": _Recipe("never-returned", _COLLECTIVES, ("group",)),
}
"""Seeds take these in turn. Their number is odd, so that each meets every size."""
HEALTHY = {
    "healthy": None,
    "late-to-initialize": _Recipe("late", _WORLD_INIT, _ANY_VICTIMS),
    "late-to-a-collective": _Recipe("late", _COLLECTIVES, _ANY_VICTIMS),
}


def job_size(seed: int, sizes: Sequence[int]) -> int:
    """Return the number of ranks for the job with this seed. Each size occurs half as often as the
    one before, so that sizes which double take equal shares of the time.
    """
    lowest_set_bit = (seed & -seed).bit_length()  # 1 for every second seed, 2 for every fourth, …
    return sizes[min(lowest_set_bit, len(sizes)) - 1]


def sample_job(set_name: str, seed: int, nranks: int) -> tuple[JobSnapshot, Answer]:
    """Simulate the job with this seed until it ends or hangs. Return its final state, and the
    answer that a detector should give.
    """
    identity = f"{set_name} {seed} {nranks}"
    rng, snapshot = random.Random(identity), JobSnapshot(HostMap(nranks, RANKS_PER_HOST), identity)
    recipes = list((HEALTHY if set_name == "healthy" else HANGS).items())
    # Seeds take the kinds of jobs in turn. A recipe of None means a job without a fault.
    name, recipe = recipes[seed % len(recipes)]
    steps, fault = _sample_script(snapshot, rng), None
    answer = Answer(verdict="healthy", what=name, ranks=[], nranks=nranks)
    if recipe is not None:
        step, is_late = rng.choice(recipe.steps), recipe.fault == "late"
        ranks = _sample_victims(rng.choice(recipe.victims), snapshot, steps[step], rng)
        delay_s = rng.uniform(5, 300)  # sampled even if unused, so that seeds keep their jobs
        fault = Fault(recipe.fault, step, frozenset(ranks), late_s=delay_s if is_late else 0.0)
        answer.verdict = "late" if is_late else "hang"
        # With "rank-twice" a victim claims the rank before its own, and that one is the answer.
        answer.ranks = sorted(rank - 1 if recipe.fault == "rank-twice" else rank for rank in ranks)
    # `ahead` is how many more collectives a rank enqueues behind one that is stuck.
    ScriptedJob(snapshot, rng, ahead=rng.randrange(4)).run(steps, fault)
    return snapshot, answer


def _sample_script(snapshot: JobSnapshot, rng: random.Random) -> list[Step]:
    """Add tensor-, data- and pipeline-parallel groups to `snapshot`, and return the job's steps: a
    store barrier, the initializations, and some training iterations.
    """
    tensor, pipeline, nranks = rng.choice((4, 8)), rng.choice((2, 4)), len(snapshot.processes)
    # Each of these is the list of all groups along one dimension of the grid.
    tp, dp, pp = (
        [
            snapshot.add_group(f"mesh_{axis.name}", axis.members(index))
            for index in range(axis.count)
        ]
        for axis in make_grid({"tp": tensor, "dp": nranks // tensor // pipeline, "pp": pipeline})
    )
    world = [snapshot.world]
    iteration = [
        Step(dp, "_all_gather_base", elements=1 << 16),
        Step(tp, "all_reduce", elements=1 << 20),
        Step(dp, "_reduce_scatter_base", elements=nranks * 1024),
        Step(world, "all_reduce", elements=1),
    ]
    inits = [Step(groups, INIT) for groups in (world, tp, dp, pp)]
    return [Step(world, STORE_BARRIER), *inits, *iteration * _ITERATIONS]


def _sample_victims(
    shape: str, snapshot: JobSnapshot, step: Step, rng: random.Random
) -> Sequence[int]:
    """Return random ranks of the given shape: single ranks, a group that takes part in `step`, any
    subgroup ("dimension"), a host or a rack.
    """
    nranks = len(snapshot.processes)
    if shape in ("rank", "two ranks"):
        # Rank 0 is spared: with the fault "rank-twice" a victim claims the rank before its own.
        return rng.sample(range(1, nranks), 1 if shape == "rank" else 2)
    if shape in ("group", "dimension"):
        _world, *subgroups = snapshot.groups
        return rng.choice(step.groups if shape == "group" else subgroups).members
    size = RANKS_PER_HOST * (HOSTS_PER_RACK if shape == "rack" else 1)
    first = rng.randrange(0, nranks, size)
    return range(first, first + size)


def damage_files(files: Iterable[tuple[str, bytes]], seed: int) -> Iterator[tuple[str, bytes]]:
    """Yield the files with DAMAGED_SHARE of them lost, cut at any byte, or cut after a line."""
    rng = random.Random(f"damage {seed}")
    for name, content in files:
        if rng.random() >= DAMAGED_SHARE:
            yield name, content
        elif rng.random() < 0.5:  # half of the damaged files are cut, the others are lost
            kept = content[: int(rng.random() * len(content))]
            whole_lines = kept[: kept.rfind(b"\n") + 1]
            yield name, rng.choice((kept, whole_lines))
