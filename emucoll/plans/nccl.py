"""The initializations of NCCL, release by release, and of Meta's NCCLX.

Each plan has the steps of its release in order, with the release's record sizes, loops and
descriptors. Source: NCCL's tags v2.22.3-1 to v2.30.7-1, src/bootstrap.cc (bootstrapInit,
ringAllInfo, bootstrapIntraNodeBarrier) and src/init.cc (initTransportsRank); from 2.31 on, record
sizes as in the shipped libraries; for NCCLX arXiv 2510.20171 and Meta's torchcomms code. What was
measured in real builds is in `emucoll.plans.measured`. Work on the GPU (kernels, transports) and
the search of graphs are not included.
"""

from dataclasses import replace

from emucoll.collectives import ALLGATHERS
from emucoll.collectives.schedule import Schedule
from emucoll.errors import UsageError
from emucoll.formation.base import Formation
from emucoll.formation.nccl import NcclMultiRoot, NcclRoot, NcclRoot222
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.net.retries import nccl_backoff_2_23
from emucoll.plans.local import (
    NODE_NUMBERING,
    RING_CHECK_BITMAP,
    RING_CHECK_NESTED,
    duplicate_gpu,
    same_process,
)
from emucoll.plans.measured import NCCL_2_22_3, NCCL_2_29_7, NCCLX_2025, Measured
from emucoll.plans.steps import RING, Barrier, Gather, Local, Plan, Published, Step
from emucoll.wire.nccl import CHECK_IN_2_23, CHECK_IN_2_29

MULTIROOT = "+multiroot"
"""The ending of a plan's name that asks for several roots."""
_P2P, _PROXY = "p2p", "proxy"
_UNIDIRECTIONAL, _BIDIRECTIONAL = ALLGATHERS["ring"], ALLGATHERS["ring-bidir"]


def _ring_info(schedule: Schedule, record_bytes: int) -> Gather:
    """Return the first AllGather of NCCL 2.23 and later, whose record has everything that peers
    connect to: the addresses of the P2P and the proxy listener, 8 bytes of a Unix socket's name,
    and in 2.24 and later 56 bytes for RAS.
    """
    return Gather(
        "bootstrap.ring", schedule, record_bytes, (Published(_P2P, 0), Published(_PROXY, 28))
    )


def _steps_after_bootstrap(
    schedule: Schedule,
    peer_info: int,
    topology: int,
    *,
    bitmap: bool,
    duplicates: bool,
    barrier: Barrier,
    measured: Measured,
    shared_processes: bool = True,
) -> tuple[Step, ...]:
    """Return the steps of initTransportsRank, in order. `peer_info` and `topology` are record sizes
    in bytes. `duplicates` and `shared_processes` select which of the two loops over pairs of ranks
    the release has.
    """
    ring_check = RING_CHECK_BITMAP if bitmap else RING_CHECK_NESTED
    steps: list[Step] = [Gather("allgathers.peer_info", schedule, peer_info)]
    if duplicates:
        steps.append(Local("allgathers.duplicate_gpu", duplicate_gpu(peer_info)))
    if shared_processes:
        steps.append(Local("rest.same_process", same_process(peer_info)))
    steps += [
        measured.topology_exchange(),
        Gather("allgathers.topology", schedule, topology),
        Local("allgathers.node_numbering", NODE_NUMBERING),
        Local("allgathers.ring_check", ring_check),
        measured.channel_tables(),
        barrier,
    ]
    return tuple(steps)


_BARRIER = Barrier("rest.barrier")

_NCCL_2_22_3 = Plan(
    name="nccl-2.22.3",
    text=(
        "NCCL 2.22.3: a root that waits for all ranks, check-ins staggered by 1 ms per rank, five "
        "AllGathers"
    ),
    formation=NcclRoot222(),
    listeners=(_PROXY,),
    # In 2.22, the ring's listener also accepts point-to-point connections.
    p2p=RING,
    channels=NCCL_2_22_3.channels,
    steps=(
        # 2.23 merged these three AllGathers into one (see `_ring_info`).
        Gather("bootstrap.ring", _UNIDIRECTIONAL, 28, (Published(RING, 0),)),
        Gather("bootstrap.proxy", _UNIDIRECTIONAL, 28, (Published(_PROXY, 0),)),
        Gather("bootstrap.uds", _UNIDIRECTIONAL, 8),
        *_steps_after_bootstrap(
            _UNIDIRECTIONAL,
            104,
            1228,
            bitmap=False,
            duplicates=False,
            barrier=Barrier("rest.barrier", tagged_apart=True),
            measured=NCCL_2_22_3,
        ),
    ),
)


def _plan_since_2_23(
    version: str,
    text: str,
    formation: Formation,
    schedule: Schedule,
    records: tuple[int, int, int],
    *,
    bitmap: bool,
    measured: Measured,
    duplicates: bool = False,
    shared_processes: bool = True,
) -> Plan:
    """Return the plan of an NCCL release from 2.23 on. `records` are the sizes in bytes of the
    ring's, the peer info's and the topology's records.
    """
    ring, peer_info, topology = records
    return Plan(
        name=f"nccl-{version}",
        text=text,
        formation=formation,
        listeners=(_PROXY, _P2P),
        p2p=_P2P,
        channels=measured.channels,
        steps=(
            _ring_info(schedule, ring),
            *_steps_after_bootstrap(
                schedule,
                peer_info,
                topology,
                bitmap=bitmap,
                duplicates=duplicates,
                shared_processes=shared_processes,
                barrier=_BARRIER,
                measured=measured,
            ),
        ),
    )


_NCCL_2_30_7 = _plan_since_2_23(
    "2.30.7",
    "NCCL 2.30.7: bidirectional rings, a bitmap for the ring check, a loop over pairs of GPUs",
    NcclRoot(CHECK_IN_2_29),
    _BIDIRECTIONAL,
    (120, 144, 2320),
    bitmap=True,
    measured=NCCL_2_29_7,
    duplicates=True,
)


def _plan_since_2_31(version: str, text: str, records: tuple[int, int, int]) -> Plan:
    """Return the plan of a release that gathers a map of ranks for NVLink multicast."""
    plan = _plan_since_2_23(
        version,
        text,
        NcclRoot(CHECK_IN_2_29),
        _BIDIRECTIONAL,
        records,
        bitmap=True,
        measured=NCCL_2_29_7,
        duplicates=True,
    )
    # NCCL gathers the map right after the ring check, still under the timer `allgathers`.
    *steps, tables, barrier = plan.steps
    rank_map = Gather("allgathers.rank_map", _BIDIRECTIONAL, 4, needs_nvls=True)
    return replace(plan, steps=(*steps, rank_map, tables, barrier))


_NCCLX = replace(
    _NCCL_2_30_7,
    name="ncclx",
    text=(
        "Meta's NCCLX with CTran: a ring formed through a TCPStore, the steps of 2.30.7, and then "
        "CTran's AllGathers. This plan mixes several releases, so prefer ncclx-2025, which has "
        "published times, or ncclx-2026."
    ),
    formation=TcpStoreRing(),
    steps=(
        *_NCCL_2_30_7.steps,
        # CTran gathers its topology, the NVLink fabric and the address of its RDMA listener.
        Gather("rest.ctran_264", _BIDIRECTIONAL, 264),
        Gather("rest.ctran_36", _BIDIRECTIONAL, 36),
        Gather("rest.ctran_128", _BIDIRECTIONAL, 128),
    ),
)


def _ncclx(
    year: int,
    text: str,
    schedule: Schedule,
    records: tuple[int, int, int],
    of_ctran: tuple[int, ...],
    *,
    measured: Measured,
    shared_processes: bool,
) -> Plan:
    """Return the plan of the NCCLX that torchcomms had in autumn 2025 or summer 2026, with CTran
    and its ring over a TCPStore switched on.

    `records` are the sizes in bytes of the ring's, the peer info's and the topology's records, and
    `of_ctran` those of the AllGathers that CTran adds.
    """
    bootstrapped = _plan_since_2_23(
        "",
        text,
        TcpStoreRing(),
        schedule,
        records,
        bitmap=True,
        measured=measured,
        shared_processes=shared_processes,
    )
    return replace(
        bootstrapped,
        name=f"ncclx-{year}",
        has_ncclx_timeout=True,
        steps=(
            *bootstrapped.steps,
            *(
                Gather(f"rest.ctran_{number}", schedule, record_bytes)
                for number, record_bytes in enumerate(of_ctran, start=1)
            ),
        ),
    )


_NCCLX_2025 = _ncclx(
    2025,
    "NCCLX of October 2025, whose initialization times are published: a ring formed through a "
    "TCPStore, bidirectional AllGathers without sizes, no loop over pairs of ranks",
    ALLGATHERS["ring-bidir-headerless"],
    (120, 248, 2288),
    (328, 36, 128),
    measured=NCCLX_2025,
    shared_processes=False,
)
_NCCLX_2026 = _ncclx(
    2026,
    "NCCLX of August 2026: a ring formed through a TCPStore, NCCL's own bidirectional AllGathers "
    "with sizes, one loop over pairs of ranks",
    _BIDIRECTIONAL,
    (120, 320, 2320),
    (264, 36, 128, 128),
    measured=NCCL_2_29_7,
    shared_processes=True,
)

NCCL_PLANS = (
    _NCCL_2_22_3,
    _plan_since_2_23(
        "2.23.4",
        "NCCL 2.23.4: a root that forwards addresses eagerly, check-ins staggered to 7,000 per "
        "second, three AllGathers",
        NcclRoot(CHECK_IN_2_23, nccl_backoff_2_23),
        _UNIDIRECTIONAL,
        (64, 104, 1260),
        bitmap=False,
        measured=NCCL_2_22_3,
    ),
    _plan_since_2_23(
        "2.27.7",
        "NCCL 2.27.7: like 2.23.4, with larger records and 34 attempts to connect",
        NcclRoot(CHECK_IN_2_23),
        _UNIDIRECTIONAL,
        (120, 120, 2288),
        bitmap=False,
        measured=NCCL_2_22_3,
    ),
    _plan_since_2_23(
        "2.28.9",
        "NCCL 2.28.9: bidirectional rings, a bitmap for the ring check",
        NcclRoot(CHECK_IN_2_23),
        _BIDIRECTIONAL,
        (120, 120, 2292),
        bitmap=True,
        measured=NCCL_2_22_3,
    ),
    _plan_since_2_23(
        "2.29.7",
        "NCCL 2.29.7: like 2.28.9, with a longer check-in and larger records",
        NcclRoot(CHECK_IN_2_29),
        _BIDIRECTIONAL,
        (120, 128, 2300),
        bitmap=True,
        measured=NCCL_2_29_7,
    ),
    _NCCL_2_30_7,
    _plan_since_2_31(
        "2.31.2",
        "NCCL 2.31.2: a fourth AllGather where hosts have NVLink multicast",
        (120, 152, 2324),
    ),
    _plan_since_2_31(
        "2.32.3", "NCCL 2.32.3 without TLS: like 2.31.2, with larger peer info", (120, 168, 2324)
    ),
    _plan_since_2_31(
        "2.32.7", "NCCL 2.32.7 without TLS: like 2.32.3, with larger records", (120, 184, 2328)
    ),
    _NCCLX,
    _NCCLX_2025,
    _NCCLX_2026,
)


def with_several_roots(plan: Plan) -> Plan:
    """Return `plan` with one root per 128 ranks. Raises UsageError if its formation cannot have
    more than one root.
    """
    formation = plan.formation
    if isinstance(formation, NcclMultiRoot):
        return plan
    # Not `isinstance`: replacing a subclass by `NcclMultiRoot` would lose its behaviour.
    if type(formation) is not NcclRoot:
        has = "has no root" if formation.server != "root" else "supports only one root"
        raise UsageError(f"plan {plan.name}{MULTIROOT}: {plan.name} {has}. Leave {MULTIROOT} out.")
    several = NcclMultiRoot(formation.check_in, formation.tries)
    return replace(plan, name=plan.name + MULTIROOT, formation=several)
