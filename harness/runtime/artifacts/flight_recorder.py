"""Writes a process's flight-recorder dump as PyTorch 2.13 does for NCCL."""

import pickle
from functools import lru_cache

from emucoll.harness.runtime.artifacts.snapshot import (
    EPOCH_S,
    Group,
    JobSnapshot,
    Process,
    SnapshotCall,
)

DUMP_PREFIX = "comm_lib_trace_rank_"
MAX_LISTED_RANKS = 4096
"""A larger group's ranks are not listed: 98,304 dumps with all of them would take 66 GB."""


@lru_cache(maxsize=1024)
def _group_config(group: Group) -> dict[str, str]:
    """Return a group's entry in a dump's `pg_config`. The ranks of a very large group are left out,
    because the dumps of all its members would repeat them.
    """
    listed = list(group.members) if len(group.members) <= MAX_LISTED_RANKS else []
    return {"name": group.name, "desc": group.description, "ranks": str(listed)}


def render_dump(process: Process, snapshot: JobSnapshot) -> bytes:
    """Return the pickled flight-recorder dump of a process."""
    # The process's groups, each once, with the default group first. Their indices are the `pg_id`s.
    groups = list(dict.fromkeys((snapshot.world, *(init.group for init in process.inits))))
    status = {}
    for index, group in enumerate(groups):
        calls = [call for call in process.calls if call.group is group]
        completed = [call.number for call in calls if call.completed_s is not None]
        status[str(index)] = {  # -1 means that no such collective is known
            "last_enqueued_collective": calls[-1].number if calls else -1,
            "last_started_collective": -1,
            "last_completed_collective": max(completed, default=-1),
        }
    content = {
        "version": "2.10",  # of the dump's format
        "comm_lib_version": snapshot.version,
        "pg_config": {group.name: _group_config(group) for group in groups},
        "pg_status": status,
        "entries": [
            _dump_entry(call, record_id=index, pg_id=groups.index(call.group))
            for index, call in enumerate(process.calls)
        ],
    }
    return pickle.dumps(content, protocol=2)


def _dump_entry(call: SnapshotCall, record_id: int, pg_id: int) -> dict[str, object]:
    """Return the flight recorder's entry for one call, with PyTorch's keys."""
    group_size, completed_s = len(call.group.members), call.completed_s
    # All other collectives have as many elements in their output as in their input.
    output_elements = {
        "_all_gather_base": call.elements * group_size,
        "_reduce_scatter_base": call.elements // group_size,
    }
    return {
        "record_id": record_id,
        "pg_id": pg_id,
        "process_group": (call.group.name, call.group.description),
        "thread_name": "python",
        "thread_id": "1",
        "collective_seq_id": call.number,
        "p2p_seq_id": 0,
        "op_id": call.number,
        "profiling_name": f"nccl:{call.operation}",
        "time_created_ns": _epoch_ns(call.created_s),
        "input_sizes": [[call.elements]],
        "input_dtypes": [call.dtype],
        "output_sizes": [[output_elements.get(call.operation, call.elements)]],
        "output_dtypes": [call.dtype],
        "state": "scheduled" if completed_s is None else "completed",
        "time_discovered_started_ns": None,
        "time_discovered_completed_ns": None if completed_s is None else _epoch_ns(completed_s),
        "retired": completed_s is not None,
        "timeout_ms": 600_000,
        "is_p2p": False,
        "frames": [],
    }


def _epoch_ns(since_start_s: float) -> int:
    return EPOCH_S * 10**9 + round(since_start_s * 1e9)
