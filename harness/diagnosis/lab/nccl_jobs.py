"""The lab's jobs that the real NCCL of `--library` runs, with its own logs and its own RAS.

No kernel runs, so a collective that NCCL has enqueued is over at once. Where ranks on GPUs would
wait for it for ever, these make no further call, which looks the same in NCCL's logs and in RAS.
"""

import random
import signal
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import NamedTuple

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.lab.real_sets import RealSet
from emucoll.harness.diagnosis.lab.schema import ALL_FILES, LabSpec
from emucoll.harness.runtime.artifacts.folder import LOGS, write_files
from emucoll.harness.runtime.artifacts.snapshot import Answer
from emucoll.harness.runtime.library.build import Build, prepare
from emucoll.harness.runtime.library.environment import rank_variables
from emucoll.harness.runtime.library.scenario import (
    UNIQUE_ID,
    AskRas,
    Calls,
    LastCalls,
    Scenario,
    Signal,
    Step,
    run_scenario,
)
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.topology import host_topology

NRANKS = 4
_RANKS = range(NRANKS)
_MAX_START_SKEW_S = 0.8
_NEVER_STARTED = "never-started"


class _Roles(NamedTuple):
    """What a seed decides about a job."""

    culprit: int
    witness: int
    """Another rank, whose RAS is asked."""
    collectives: int
    """The number of collectives that all ranks make before the fault."""
    start_delays_s: dict[int, float]

    @property
    def others(self) -> list[int]:
        return [rank for rank in _RANKS if rank != self.culprit]


def _inits(ranks: Iterable[int]) -> dict[int, str]:
    return {rank: f"init {NRANKS} {rank} {UNIQUE_ID}" for rank in ranks}


def _all_reduces(ranks: Iterable[int]) -> dict[int, str]:
    return dict.fromkeys(ranks, "all-reduce")


def _splits(ranks: Iterable[int]) -> dict[int, str]:
    return {rank: f"split {rank // 2} {rank}" for rank in ranks}


def _good_start(roles: _Roles) -> list[Step]:
    collectives = [Calls(_all_reduces(_RANKS))] * roles.collectives
    return [Calls(_inits(_RANKS), roles.start_delays_s), *collectives]


def _after_signal(roles: _Roles, number: int) -> list[Step]:
    last = LastCalls(_all_reduces(roles.others))
    return [*_good_start(roles), Signal(roles.culprit, int(number)), last]


def _rank_twice(roles: _Roles) -> list[Step]:
    """The witness's process also claims the culprit's rank."""
    inits = _inits(_RANKS)
    return [LastCalls(inits | {roles.witness: inits[roles.culprit]})]


_FAULTS: dict[str, Callable[[_Roles], list[Step]]] = {
    "skipped-collective": lambda roles: [
        *_good_start(roles),
        LastCalls(_all_reduces(roles.others)),
    ],
    _NEVER_STARTED: lambda roles: [LastCalls(_inits(roles.others))],
    "killed": lambda roles: _after_signal(roles, signal.SIGKILL),
    "other-collective": lambda roles: [
        *_good_start(roles),
        LastCalls(_all_reduces(roles.others) | {roles.culprit: "broadcast"}),
    ],
    "skipped-split": lambda roles: [*_good_start(roles), LastCalls(_splits(roles.others))],
    "stopped": lambda roles: _after_signal(roles, signal.SIGSTOP),
    "rank-twice": _rank_twice,
}


def _sample_roles(seed: int) -> _Roles:
    rng = random.Random(f"nccl {seed}")
    culprit, witness = rng.sample(_RANKS, 2)
    delays_s = {rank: rng.uniform(0, _MAX_START_SKEW_S) for rank in _RANKS}
    return _Roles(culprit, witness, rng.randint(1, 12), delays_s)


def _build(spec: LabSpec) -> Build:
    if spec.library is None:
        raise UsageError(
            "the sets nccl and nccl-healthy need a real NCCL: add --library PATH, such as "
            "build/lib/libnccl_static.a, or the file that `emucoll-fetch-nccl` downloads"
        )
    return prepare(spec.library)


def _check(spec: LabSpec) -> None:
    _build(spec)
    if len(host_topology(NRANKS).gpu_bus_ids) < NRANKS:
        raise UsageError(f"the lab's jobs need a host with {NRANKS} GPUs: unset NCCL_TOPO_FILE")


def _run(spec: LabSpec, seed: int, ranks: Iterable[int], steps: list[Step], folder: Path) -> None:
    """Run the steps, and write the job's files into `folder`."""
    topology = host_topology(NRANKS)
    # Without NVLS and with few channels, an initialization takes a fraction of the CPU time.
    run_spec = Spec(nranks=NRANKS, library=spec.library, real="all", nvls=False)
    defaults = {
        "NCCL_MAX_NCHANNELS": "2",
        "NCCL_DEBUG_TIMESTAMP_LEVELS": "ALL",
        "NCCL_SOCKET_RETRY_CNT": "5",  # or ranks dial a root that has given up for a minute
    }
    variables = defaults | rank_variables(run_spec, topology)
    if seed % 2 and not variables["NCCL_DEBUG_SUBSYS"].startswith("^"):
        variables["NCCL_DEBUG_SUBSYS"] += ",COLL"  # some users log every collective
    scenario = Scenario(
        build=_build(spec),
        topology_xml=topology.xml,
        variables=variables,
        ranks=list(ranks),
        steps=steps,
    )
    write_files(folder, ((name, text.encode()) for name, text in run_scenario(scenario).items()))


def _run_failing_job(spec: LabSpec, seed: int, folder: Path) -> Answer:
    """Consecutive seeds go through all kinds of fault."""
    kind, roles = list(_FAULTS)[(seed - 1) % len(_FAULTS)], _sample_roles(seed)
    # Two answers show that the counts stand still.
    questions = [AskRas(roles.witness, file) for file in ("ras-1.txt", "ras-2.json")]
    started = roles.others if kind == _NEVER_STARTED else _RANKS
    _run(spec, seed, started, [*_FAULTS[kind](roles), *questions], folder)
    return Answer(verdict="hang", what=kind, ranks=[roles.culprit], nranks=NRANKS)


def _run_healthy_job(spec: LabSpec, seed: int, folder: Path) -> Answer:
    roles = _sample_roles(seed)
    steps = [
        *_good_start(roles),
        AskRas(roles.witness, "ras-1.txt"),
        Calls(_splits(_RANKS)),
        Calls(_all_reduces(_RANKS)),
        AskRas(roles.witness, "ras-2.json"),
    ]
    _run(spec, seed, _RANKS, steps, folder)
    return Answer(verdict="healthy", what="healthy", ranks=[], nranks=NRANKS)


_VIEWS = {"logs": (LOGS,), ALL_FILES: ("*",)}
NCCL_SETS = {
    "nccl": RealSet(_check, _run_failing_job, _VIEWS),
    "nccl-healthy": RealSet(_check, _run_healthy_job, _VIEWS),
}
