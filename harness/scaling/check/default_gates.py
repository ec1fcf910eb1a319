"""The gates of a check without a file. The manual's table is generated from this one."""

from typing import Any, Literal, NamedTuple

Stage = Literal["small", "target", "both", "profile"]
"""The runs that a gate applies to: the small ones, those of the target, both, or the profiles."""


class Row(NamedTuple):
    """How far one metric may rise. The values are written as in a check file."""

    metric: str
    kind: Literal["exact", "law", "projection", "time"]
    stage: Stage
    above_base: str = "10%"
    slack: str | float | None = None
    per_rank: bool = False
    of: tuple[str, ...] = ()
    """The names of the runs, unless the gate applies to all of its stage."""
    remark: str = ""

    @property
    def share(self) -> float:
        """`above_base` as a fraction."""
        return float(self.above_base.removesuffix("%")) / 100


_SIMULATED, _ROOT, _AT_SCALE = ("simulated",), ("root",), ("at scale",)
_ENDS = ("last rank", "first rank")
_ONE_RANK: list[tuple[Stage, tuple[str, ...]]] = [("small", _AT_SCALE), ("target", _ENDS)]
_WORK_OF_ONE_RANK: dict[str, str | int] = {
    **dict.fromkeys(("ranks.messages", "ranks.connections", "ranks.bytes"), 16),
    **dict.fromkeys(("library.record_bytes", "library.gpu_calls"), 16),
    "library.device_bytes": "16MiB",
}
_COUNTS = ("messages", "bytes", "connections", "requests")
_UNPROFILED = "only for a schedule or a built-in algorithm"
_NO_SPREAD = "no slack for a path that all ranks read in place of a few"
_PLUS_CPU = "plus half of the base's CPU time"
WAITING_ROW = Row(
    "target.waiting_s",
    "projection",
    "profile",
    "10%",
    "100ms",
    remark="the percentage is of the base's total time",
)
COMPUTATION_ROW = Row(
    "target.computation_s",
    "projection",
    "profile",
    "200%",
    "100ms",
    remark="plus 2% of the total time; only 50% if the counted lines have risen by that much",
)
MEMORY_ROW = Row("target.rank_bytes", "projection", "profile", "50%", "64MiB")
_AT_ONCE = "the AllGather alone, if all ranks begin it at once"
_SMALL_RISE = "or half as much again as each rank adds in a small run"
_WORK_OF_PROGRAM = [
    Row("program.requests", "exact", "profile", remark=_SMALL_RISE),
    Row("program.connections", "exact", "profile", remark=_SMALL_RISE),
    # Requests are short, so a longer key is a large share of them.
    Row("program.bytes", "exact", "profile", "100%", remark=_SMALL_RISE),
]
_WORK_OF_ALGORITHM = [
    *(Row(f"formation.{count}", "exact", "profile", remark=_SMALL_RISE) for count in _COUNTS),
    Row("allgather.messages", "exact", "profile", remark=_SMALL_RISE),
    Row("allgather.bytes", "exact", "profile", remark=_SMALL_RISE),
    Row("allgather_at_once_s", "projection", "profile", slack="200us", remark=_AT_ONCE),
]
WORK_ROWS = [*_WORK_OF_PROGRAM, *_WORK_OF_ALGORITHM]

DEFAULT_GATES: dict[str, list[Row]] = {
    "program": [
        Row("ranks.requests", "exact", "small"),
        Row("ranks.connections", "exact", "small"),
        Row("ranks.requests", "law", "small"),
        Row("ranks.connections", "law", "small"),
        Row("ranks.bytes", "law", "small"),
        Row("store.bytes", "law", "small"),  # what the store sends is what the ranks receive
        # A small job takes milliseconds. Whether a short wait grows, the target will show.
        Row("total_s", "projection", "small", slack="100ms"),
        *_WORK_OF_PROGRAM,
        *(WAITING_ROW, COMPUTATION_ROW, MEMORY_ROW),
    ],
    "algorithm": [
        *(Row(count, "exact", "small", of=_SIMULATED) for count in _COUNTS),
        *(Row(count, "law", "small", of=_SIMULATED) for count in _COUNTS),
        Row("total_s", "projection", "small"),
        # The computation and the memory of code without a profile show only over sockets.
        Row("ranks.cpu_s", "time", "small", "30%", remark=_UNPROFILED),
        Row("rss_bytes_per_rank", "time", "small", "30%", remark=_UNPROFILED),
        Row("total_s", "projection", "target", remark=_UNPROFILED),
        *_WORK_OF_ALGORITHM,
        *(WAITING_ROW, COMPUTATION_ROW, MEMORY_ROW),
    ],
    # The slacks let a small script add a barrier, a few groups or a buffer, but nothing that it
    # does for each rank.
    "script": [
        Row("script.collectives", "exact", "both", slack=8),
        Row("script.groups", "exact", "both", slack=8),
        Row("script.collective_bytes", "exact", "both", slack="1MiB"),
        Row("script.overflows", "exact", "both", "0%"),
        Row("script.gpu_bytes", "exact", "both", slack="64MiB"),
        Row("store.requests", "exact", "both", slack=2, per_rank=True),
        Row("storage.moved_bytes", "exact", "both", slack="1MiB", per_rank=True),
        Row("storage.calls", "exact", "both", slack=32, per_rank=True, remark=_NO_SPREAD),
        # What a rank receives takes its memory, so it has the same slack.
        Row("job.received_bytes", "exact", "both", slack="64MiB", per_rank=True),
        # A file system changes one path for one client at a time. On the default cluster, 2,000
        # such calls take the second by which the time at the target may rise.
        Row("job.same_path_changes", "exact", "both", "0%", 2000),
        # This allows each rank of the target a key or a few small files. It does not allow one rank
        # a call for each of the others, which the slacks above cannot tell from that.
        Row("job.store_s", "exact", "both", slack="5s"),
        Row("job.storage_s", "exact", "both", slack="5s"),
        # What a program costs is not seen, so one on each host may be added, but none on each rank.
        Row("script.processes", "exact", "both", slack=0.5, per_rank=True),
        Row("script.peak_rss_bytes", "time", "both", slack="64MiB"),
        Row("job.typical_rss_bytes", "time", "both", slack="64MiB"),
        Row("script.cpu_s", "time", "small", "30%", "250ms"),
        Row("script.cpu_s", "time", "target", "50%", "1s"),
        Row("total_s", "time", "small", "30%", "250ms"),
        Row("total_s", "time", "target", slack="1s", remark=_PLUS_CPU),
        Row("job.typical_cpu_s", "time", "both", "50%", "1s"),
    ],
    # 10% allow a new field in a record, but not another AllGather, which adds a quarter or so.
    "library": [
        Row("library.warnings*", "exact", "both", "0%"),
        Row("library.allgathers", "exact", "both", "0%"),
        Row("library.channels", "exact", "both", "0%"),
        Row("library.chain", "exact", "both", slack=16),
        # A quarter of Linux's usual limit. A descriptor that leaks for every 256 ranks exceeds it.
        Row("library.root_descriptors", "exact", "both", "0%", 256),
        Row("ranks.messages", "exact", "small", of=("odd size", "bootstrap")),
        Row("ranks.connections", "exact", "small", of=("odd size", "bootstrap")),
        # The bootstrap's records are small, so a new field is a large share of them.
        Row("ranks.bytes", "exact", "small", "100%", of=("bootstrap",)),
        Row("root.messages", "exact", "small", of=_ROOT),
        Row("root.connections", "exact", "small", of=_ROOT),
        *(
            Row(metric, "exact", stage, slack=slack, of=of)
            for stage, of in _ONE_RANK
            for metric, slack in _WORK_OF_ONE_RANK.items()
        ),
        Row("library.gpu_calls", "law", "small", of=_AT_SCALE),
        Row("ranks.bytes", "law", "small", of=_AT_SCALE),
        Row("root.cpu_s", "time", "small", "100%", "100ms", of=_ROOT),
        Row("library.cpu_s", "time", "small", of=_AT_SCALE),
        Row("library.peak_rss_bytes", "time", "small", "5%", of=_AT_SCALE),
        Row("formation_s", "time", "target", of=("root", "several roots"), remark=_PLUS_CPU),
        # The stagger hides much of the root's work from the time of the formation.
        Row("root.cpu_s", "time", "target", "100%", "500ms", of=_ROOT),
        Row("library.cpu_s", "time", "target", "50%", "1s", of=_ENDS),
        Row("library.peak_rss_bytes", "time", "target", slack="16MiB", of=_ENDS),
    ],
}


def gates_for(workload: str, stage: Stage, runs: list[dict[str, Any]]) -> list[dict[str, Any]]:
    """Return the gates on these runs, as the tables of a check file."""
    names, gates = {None, *(run.get("name") for run in runs)}, []
    for row in DEFAULT_GATES[workload]:
        bound: dict[str, Any] = {
            "above-base": row.above_base,
            "slack": row.slack,
            "per-rank": row.per_rank,
        }
        if row.kind == "law":
            bound = {"at-most": "base"}
        for name in row.of or [None]:
            if row.stage in (stage, "both") and name in names:
                gates.append({row.kind: row.metric, "of": name, **bound})
    return gates
