"""The stories: what was published, and how it is replayed.

Every replay was written with its story's published times known, so these are reconstructed. They
show whether a mechanism can explain the times, and do not validate the model.
"""

from functools import partial
from typing import NamedTuple

from emucoll.harness.scaling.gallery import store_patterns as patterns
from emucoll.harness.scaling.gallery.scenarios import OnStore, Replay, Timed, in_pairs, projected
from emucoll.harness.scaling.gallery.schema import Point, StoryResult
from emucoll.harness.scaling.project.published import (
    PLAN_BY_SYSTEM,
    PUBLISHED_SIZES,
    RECONSTRUCTED_FROM,
    published_values,
)
from emucoll.harness.spec.layouts import parse_grouping
from emucoll.plans.local import RING_CHECK_BITMAP, RING_CHECK_NESTED


class Story(NamedTuple):
    """A published speed-up, and how the times before and after it are replayed."""

    info: StoryResult
    before: Replay
    after: Replay
    bytes_per_rank: int
    """About the memory that its replay takes for each rank."""
    sizes: tuple[int, ...] = ()
    """The numbers of ranks for a story without published figures."""
    size_multiple: int = 1
    """Its sizes are multiples of this."""

    @property
    def default_sizes(self) -> tuple[int, ...]:
        """The numbers of ranks at which it is replayed unless the user gives others."""
        return self.sizes or tuple(point.n for point in self.info.published)


_QUEUE_BYTES, _PLAN_BYTES, _GROUPS_BYTES = 2 << 10, 6 << 10, 16 << 10
_DENSE = "tp=8,dp=*,pp=8"
_EXPERTS = "megatron:tp=8,cp=2,ep=8,pp=16"
_PROJECT = "emucoll project --cluster h100-roce-98k --plan"
_TOTALS = published_values()
_ON_STORE = (
    "The requests were written after the source, with its times known. Their costs are the "
    "cluster's."
)

_NCCLX = Story(
    StoryResult(
        name="ncclx",
        title="From NCCL to Meta's NCCLX",
        source="arXiv 2510.20171",
        mechanism="NCCL staggered check-ins at its one root by a millisecond a rank, and every "
        "rank looped over all pairs. NCCLX forms the ring through a store, gathers in both "
        "directions, and drops those loops.",
        replay="Both plans, without the GPU work that the published totals include (emucoll "
        "validate --published fits a constant for it).",
        basis="reconstructed",
        based_on=" ".join(RECONSTRUCTED_FROM.values()),
        command=f"{_PROJECT} nccl-2.22.3,ncclx-2025 -np 8192,32768,98304",
        published=[
            Point(n, _TOTALS[f"nccl.{n}"].value, _TOTALS[f"ncclx.{n}"].value)
            for n in PUBLISHED_SIZES
        ],
    ),
    projected(PLAN_BY_SYSTEM["nccl"]),
    projected(PLAN_BY_SYSTEM["ncclx"]),
    _PLAN_BYTES,
)
_NEW_GROUP = Story(
    StoryResult(
        name="new-group",
        title="new_group: a barrier of the members only",
        source="pytorch/pytorch #99931",
        mechanism="Each new group made all ranks meet at the store, so 192 groups were 192 "
        "barriers in a row. With use_local_synchronization a rank meets only for its own three.",
        replay="Three groups of two for each rank, with the barrier of that time, which polled "
        "every 10 ms. Measured was gloo on one host; here it is NCCL on the cluster.",
        basis="reconstructed",
        based_on="The groups and the polling barrier were modelled on the report, with its times "
        "known. The costs are the cluster's.",
        command="emucoll gallery new-group -np 256,1024",
        published=[
            *(Point(4, 0.12, 0.05), Point(8, 0.25, 0.04), Point(16, 0.51, 0.03)),
            *(Point(32, 0.87, 0.03), Point(64, 1.50, 0.04), Point(128, 2.87, 0.04)),
        ],
    ),
    in_pairs("all"),
    in_pairs("members"),
    _GROUPS_BYTES,
    size_multiple=2,
)
_polling = partial(
    projected, "pytorch-2.13", groups=parse_grouping(_DENSE), group_barrier="polling"
)
_MEGASCALE = Story(
    StoryResult(
        name="megascale",
        title="MegaScale: no barrier of all ranks after each group",
        source="arXiv 2402.15627, at second hand",
        mechanism="The number of groups grows with the ranks, so a barrier of all ranks after each "
        "costs n² requests. Making groups in an order that needs few barriers leaves n.",
        replay="The second of two changes: another store had brought 1,047 s to 361 s. After it "
        "stands an upper bound. The groups of that job are not known: three kinds are assumed, "
        "and each further one adds its barriers.",
        basis="reconstructed",
        based_on="The three kinds of groups and the polling barrier were assumed with the "
        "published times known. The costs are the cluster's.",
        command=f"{_PROJECT} pytorch-2.13 -np 2048 --groups '{_DENSE}' --group-barrier polling",
        published=[Point(2048, 361, 5)],
    ),
    _polling(),
    _polling(group_callers="members"),
    _GROUPS_BYTES,
    size_multiple=64,
)
_ELASTIC = Story(
    StoryResult(
        name="elastic",
        title="torchrun's agents: n requests for n²",
        source="pytorch/pytorch #124982",
        mechanism="Every agent read every other agent's key, to assign ranks and again to leave. "
        "Now one agent assigns them, and a counter is the barrier.",
        replay="The agents' store requests; n counts hosts. The published times are whole jobs, "
        "with the start of their processes.",
        basis="reconstructed",
        based_on=_ON_STORE,
        command="emucoll gallery elastic -np 1000,12288",
        published=[Point(4000, 373, 10)],
    ),
    OnStore(patterns.agents_read_all),
    OnStore(patterns.first_agent_assigns),
    _QUEUE_BYTES,
)
_LIBUV = Story(
    StoryResult(
        name="libuv",
        title="TCPStore: an event loop for a scan of all clients",
        source="PyTorch's tutorial on the libuv back end",
        mechanism="The old store polled all its connections before it accepted one more, so n "
        "clients cost n². libuv hears only of the sockets that have something.",
        replay="All ranks connect and count themselves. The published before is a timeout, so a "
        "lower bound. Name look-ups, retries and the clients' stagger are left out.",
        basis="reconstructed",
        based_on=f"{_ON_STORE} That of a scan was measured on PyTorch 2.13's old store.",
        command="emucoll gallery libuv -np 1024..32768",
        published=[Point(98304, 1800, 100)],
    ),
    OnStore(partial(patterns.connect_all, scan_s=patterns.SCAN_S)),
    OnStore(patterns.connect_all),
    _QUEUE_BYTES,
)
_GLOO = Story(
    StoryResult(
        name="gloo",
        title="gloo's full mesh: addresses in batches",
        source="pytorch/gloo #407, #408",
        mechanism="Each rank read every peer's key by itself, and each value grew with the ranks. "
        "Now values are bare addresses, and come 128 in a request.",
        replay="The store's requests and bytes, then the pairs' connections one after another. The "
        "store's time for each key of a batch is left out; the published hardware is not known.",
        basis="reconstructed",
        based_on=_ON_STORE,
        command="emucoll gallery gloo -np 768,16384",
        published=[Point(2048, 82, 18), Point(4096, 393, 25), Point(8192, 3300, 85)],
    ),
    OnStore(patterns.mesh_key_by_key),
    OnStore(patterns.mesh_in_batches),
    _QUEUE_BYTES,
)
_OPEN_MPI = Story(
    StoryResult(
        name="open-mpi",
        title="Open MPI: look-ups for a node's ranks only",
        source="open-mpi/ompi #3011",
        mechanism="Each rank looked up every rank of the job at its start. Now it looks up those "
        "of its own node.",
        replay="16 ranks ask a server on their node. A TCPStore's costs stand for those of PMIx.",
        basis="reconstructed",
        based_on=_ON_STORE,
        command="emucoll gallery open-mpi -np 640,98304",
        published=[Point(640, 0.180, 0.010)],
    ),
    OnStore(patterns.look_up_all),
    OnStore(patterns.look_up_neighbours),
    0,
)
_RING_CHECK = Story(
    StoryResult(
        name="ring-check",
        title="NCCL's ring check: a bitmap for a search",
        source="NVIDIA/nccl #1789",
        mechanism="Every rank searched each ring for each rank, n²/2 comparisons a ring. Since "
        "2.28.7 it walks the ring once and marks a bitmap.",
        replay="Both loops run compiled on this machine. One ring is timed, and counted for the "
        "16 that NCCL takes on hosts of 8 GPUs. The report has 13 to 52 s, for 16 to 32 rings.",
        basis="reconstructed",
        based_on="The loops are transcribed from NCCL's source, and the number of rings is the "
        "real library's. The replay was written with the published time known.",
        command="emucoll run --plan nccl-2.27.7 -np 4096 --steps 8 --channels 32",
        kind="measured",
        published=[Point(98304, 26)],
    ),
    Timed(RING_CHECK_NESTED),
    Timed(RING_CHECK_BITMAP),
    16,
)
_calls = partial(
    projected, "pytorch-2.13", "groups", groups=parse_grouping(_EXPERTS), used_groups=()
)
_MEGATRON = Story(
    StoryResult(
        name="megatron",
        title="Megatron: must every rank create every group?",
        source="NVIDIA/Megatron-LM #1662, #5079, #5214",
        mechanism="Every rank calls new_group for every group, also for those of others. With "
        "use_local_synchronization it would call it once for each kind.",
        replay=f"The calls alone, for {_EXPERTS} without a bound device or a store barrier. The "
        "communicators cost the same either way. The proposals have no figures to compare with.",
        basis="predicted",
        based_on="From the cluster's cost of a call of new_group. No published figure checks it.",
        command=f"{_PROJECT} pytorch-2.15 -np 16384 --groups {_EXPERTS} --draws 0 "
        "--group-callers members",
        published=[],
    ),
    _calls(),
    _calls(group_callers="members"),
    _GROUPS_BYTES,
    (1024, 16384, 98304),
    size_multiple=1024,
)
STORIES = {
    story.info.name: story
    for story in (
        _NCCLX,
        _NEW_GROUP,
        _MEGASCALE,
        _ELASTIC,
        _LIBUV,
        _GLOO,
        _OPEN_MPI,
        _RING_CHECK,
        _MEGATRON,
    )
}
