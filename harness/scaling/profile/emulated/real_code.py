"""Names the function of the real NCCL or PyTorch that a built-in phase stands for.

Sources: NCCL's tags from v2.22.3-1 to v2.30.7-1, and PyTorch 2.13. Each function has the same name
and file in all of these releases that have the phase. Its lines move, so none is given.
"""

from typing import NamedTuple

from emucoll.harness.scaling.profile.phases import parse_group_phase
from emucoll.harness.scaling.profile.spec import is_release
from emucoll.harness.spec.resolved import Resolved


class RealCode(NamedTuple):
    """A function, and its file within its project."""

    function: str
    file: str

    @property
    def location(self) -> str:
        """The form that a finding has."""
        return f"{self.file} in {self.function}"


_BOOTSTRAP, _INIT, _C10D = "src/bootstrap.cc", "src/init.cc", "torch/csrc/distributed/c10d"
_TRANSPORTS = RealCode("initTransportsRank", _INIT)
_ALLGATHER = RealCode("bootstrapAllGather", _BOOTSTRAP)
_BY_SERVER = {
    "root": RealCode("bootstrapRoot", _BOOTSTRAP),
    "store": RealCode("LibUVStoreDaemon::run", f"{_C10D}/TCPStoreLibUvBackend.cpp"),
}
_BY_PHASE = {
    "allgathers.duplicate_gpu": _TRANSPORTS,
    "allgathers.node_numbering": _TRANSPORTS,
    "allgathers.ring_check": RealCode("ncclBuildRings", "src/graph/rings.cc"),
    "connections.tables": RealCode("initChannel", "src/channel.cc"),
    "rest.barrier": RealCode("bootstrapIntraNodeBarrier", _BOOTSTRAP),
    "rest.same_process": _TRANSPORTS,
    "topo.exchange": RealCode("ncclTopoGetSystem", "src/graph/topo.cc"),
    "pytorch.store": RealCode("TCPStore::TCPStore", f"{_C10D}/TCPStore.cpp"),
    "pytorch.init": RealCode("TCPStore::waitForWorkers", f"{_C10D}/TCPStore.cpp"),
}
_BY_PART_OF_GROUPS = {
    "calls": RealCode("new_group", "torch/distributed/distributed_c10d.py"),
    "store_barrier": RealCode("_store_based_barrier", "torch/distributed/distributed_c10d.py"),
    "colors": RealCode("commGetSplitInfo", _INIT),
    "store": _BY_SERVER["store"],
    "steps": _TRANSPORTS,
}
_REAL_FORMATIONS = ("emucoll.formation.nccl", "emucoll.formation.tcpstore")
_REAL_ALLGATHERS = ("ring", "ring-bidir", "ring-bidir-headerless")


def find_real_code(run: Resolved, entity: str, phase: str) -> RealCode | None:
    """Return None for the user's own code, and for an algorithm that no release has."""
    if run.workload.makes_own_calls:
        return None
    if (of_groups := parse_group_phase(phase)) is not None:
        return _BY_PART_OF_GROUPS.get(of_groups.part)
    for gather in run.plan.gathers:
        if gather.phase == phase:
            is_builtin = type(gather.schedule).__module__.startswith("emucoll.")
            is_real = gather.schedule.name in _REAL_ALLGATHERS and not gather.is_coroutine
            return _ALLGATHER if is_builtin and is_real else None
    if type(run.plan.formation).__module__ in _REAL_FORMATIONS:
        if entity in _BY_SERVER:
            return _BY_SERVER[entity]
        if phase.partition(".")[0] == "bootstrap":
            return RealCode("bootstrapInit", _BOOTSTRAP)
    if not is_release(run.spec.plan):
        return None
    if phase == "pytorch.unique_ids":
        function = "TCPStore::multiGet" if run.nroots > 1 else "TCPStore::get"
        return RealCode(function, f"{_C10D}/TCPStore.cpp")
    return _BY_PHASE.get(phase)
