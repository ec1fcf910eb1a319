"""The rank that holds a job up is found from the watchdog's lines and other timeouts."""

import random
from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import (
    blamed,
    diagnose_lines,
    dump_signal,
    in_world,
    root_cause,
    timeout,
    traceback,
)

GLOO_TIMEOUT = "RuntimeError: Timed out waiting 900ms for recv operation to complete"


def test_the_rank_that_never_enqueued_the_call(tmp_path: Path) -> None:
    parts = [timeout(0), timeout(1)], dump_signal(2, 8, 8), dump_signal(3, 11, 8)
    result = diagnose_lines(tmp_path, *parts)
    assert (blamed(result), result.victims) == (("hang", [2]), [0, 1, 3])
    assert result.lines[0].text.endswith("last completed NCCL work: 8.")
    assert not result.culprits[0].certain
    assert diagnose_lines(tmp_path, *parts, "world_size=4").culprits[0].certain


def test_an_idle_rank_while_the_others_wait_for_a_message(tmp_path: Path) -> None:
    """Receives are numbered apart from collectives, so no number shows that rank 3 is behind."""
    waits = [timeout(rank, 2, "RECV") for rank in range(3)]
    idle = dump_signal(3, 8, 8)
    result = diagnose_lines(tmp_path, waits, idle)
    assert (blamed(result), result.victims) == (("hang", [3]), [0, 1, 2])
    assert not result.culprits[0].certain
    idle_line, waiting_line = result.lines
    assert idle.startswith(idle_line.text) and waiting_line.text == waits[0]


def test_a_call_that_only_one_rank_makes(tmp_path: Path) -> None:
    idle = (dump_signal(rank, 8, 8) for rank in range(1, 8))
    assert blamed(diagnose_lines(tmp_path, timeout(0), idle)) == ("hang", [0])


@pytest.mark.parametrize(
    ("reporters", "sizes", "expected"),
    [
        (range(3), "5, 20", [3]),  # the AllGather shows that there is a fourth rank
        (range(15), "5, 5", [15]),
        ((16, 17, 18, 20, 21, 22, 23), "5, 5", [19]),
        (range(8), "5, 80", []),  # half of the job is on another host
        (range(4), "5, 20", []),
    ],
)
def test_silent_ranks(reporters: range, sizes: str, expected: list[int], tmp_path: Path) -> None:
    lines = (timeout(rank, operation="_ALLGATHER_BASE", sizes=sizes) for rank in reporters)
    assert blamed(diagnose_lines(tmp_path, lines)) == ("hang", expected)


def test_releases_that_print_only_the_rank_in_the_group(tmp_path: Path) -> None:
    lines = (timeout(rank).partition(":")[2] for rank in (0, 2, 3))
    assert blamed(diagnose_lines(tmp_path, lines)) == ("hang", [1])


def test_a_copy_without_a_global_rank_does_not_clear_that_rank(tmp_path: Path) -> None:
    in_subgroup = timeout(3).replace("[Rank 3]", "[Rank 1]")
    copy = "  what():  " + in_subgroup.partition("] ")[2]
    assert blamed(diagnose_lines(tmp_path, map(timeout, (0, 2)), in_subgroup, copy)) == (
        "hang",
        [1],
    )


@pytest.mark.parametrize(
    ("operation", "deviation", "kind", "ranks"),
    [
        ("ALLREDUCE", {"operation": "BROADCAST"}, "other-collective", [1]),
        ("ALLREDUCE", {"sizes": "3, 3"}, "other-size", [1]),
        ("ALLREDUCE", {"number": 8}, "never-returned", [1]),
        ("ALLREDUCE", {"number": 10}, "other-order", [1]),
        ("ALLTOALL_BASE", {"sizes": "3, 3"}, "timed-out", []),
    ],
)
def test_a_minority_in_another_call(
    operation: str, deviation: dict, kind: str, ranks: list[int], tmp_path: Path
) -> None:
    others = (timeout(rank, operation=operation) for rank in (0, 2, 3))
    odd = timeout(1, **({"operation": operation} | deviation))
    (culprit,) = diagnose_lines(tmp_path, others, odd).culprits
    assert (culprit.kind, culprit.ranks, culprit.certain) == (kind, ranks, False)


def test_a_tie_between_calls_blames_nobody(tmp_path: Path) -> None:
    lines = (timeout(rank, operation=("REDUCE", "GATHER")[rank % 2]) for rank in range(4))
    result = diagnose_lines(tmp_path, lines)
    assert (blamed(result), "Compare the code" in result.next) == (("hang", []), True)


@pytest.mark.parametrize(("nranks", "expected"), [(2, []), (4, []), (3, [0])])
def test_an_earlier_and_different_call_is_blamed_only_on_a_minority(
    nranks: int, expected: list[int], tmp_path: Path
) -> None:
    behind = (timeout(rank, 9, "BROADCAST") for rank in range(nranks // 2))
    status = in_world(
        0,
        " failure detected by watchdog at work sequence id: 9 PG status: last enqueued work: 9, "
        "last completed work: 8",
    )
    ahead = (timeout(rank, 14) for rank in range(nranks // 2, nranks))
    result = diagnose_lines(tmp_path, behind, status, ahead)
    assert blamed(result) == ("hang", expected)
    assert ("waited in different calls" in result.summary) == (not expected)


def test_all_in_the_first_collective(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, (timeout(rank, 1, "ALLGATHER", "1, 2") for rank in (0, 1)))
    assert (blamed(result), "NCCL_P2P_DISABLE" in result.next) == (("hang", []), True)


@pytest.mark.parametrize(
    ("text", "ranks"),
    [
        ("\t [2, 5] finished collective #8, but didn't join collective #9", [2, 5]),
        (in_world(1, "ProcessGroupNCCL's watchdog got stuck for 480 seconds"), [1]),
        (traceback(0, "RuntimeError: [Rank 0]: Ranks 3 failed to pass monitoredBarrier in 9"), [3]),
        ("DistStoreError: wait timeout after 9ms, keys: /default_pg/0//cpu//0/6", [6]),
        ("DistStoreError: wait timeout after 9ms, keys: /default_pg/0//1//cpu//0/6", []),
    ],
)
def test_messages_that_name_the_missing_ranks(text: str, ranks: list[int], tmp_path: Path) -> None:
    assert blamed(diagnose_lines(tmp_path, timeout(0), text)) == ("hang", ranks)


def test_a_barrier_that_is_still_open_when_the_log_ends(tmp_path: Path) -> None:
    waiting = [
        f"INFO:root:Waiting in store based barrier to initialize process group for rank: {rank}, "
        "key: k:1 (world_size=3, worker_count=2, timeout=0:30:00)"
        for rank in (0, 2)
    ]
    assert blamed(diagnose_lines(tmp_path, waiting)) == ("hang", [1])
    passed = (f"INFO:root:Rank {rank}: Completed store-based barrier for k:1" for rank in range(3))
    assert blamed(diagnose_lines(tmp_path, waiting, passed)) == ("unknown", [])


def test_a_rendezvous_that_too_few_joined(tmp_path: Path) -> None:
    error = traceback(
        None, "torch.distributed.elastic.rendezvous.api.RendezvousTimeoutError", "run"
    )
    result = diagnose_lines(tmp_path, error)
    assert ("too few nodes" in result.summary, "--rdzv-id" in result.next) == (True, True)


def test_tracebacks_that_end_in_different_collectives(tmp_path: Path) -> None:
    calls = ("all_reduce", "barrier", "all_reduce")
    lines = (traceback(rank, GLOO_TIMEOUT, call=call) for rank, call in enumerate(calls))
    assert blamed(diagnose_lines(tmp_path, lines, root_cause(0, 1))) == ("hang", [1])


def test_the_rank_that_all_fingerprints_differ_from(tmp_path: Path) -> None:
    lines = (
        traceback(
            rank,
            f"RuntimeError: Detected mismatch between collectives on ranks. Rank {rank} is running "
            f"collective: X(), but Rank {other} is running collective: Y().",
        )
        for rank, other in ((0, 2), (1, 2), (2, 0))
    )
    assert blamed(diagnose_lines(tmp_path, lines)) == ("hang", [2])


@pytest.mark.sampled
@pytest.mark.parametrize("seed", range(40))
def test_a_waiting_rank_is_never_certain_whatever_lines_are_lost(seed: int, tmp_path: Path) -> None:
    rng = random.Random(seed)
    culprit = rng.randrange(16)
    own = rng.choice([dump_signal(culprit, 8, 8), traceback(culprit, "KeyError: 1"), ""])
    others = [rank for rank in range(16) if rank != culprit]
    lines = [rng.choice([timeout(rank), dump_signal(rank, 9, 8, others[0])]) for rank in others]
    lines += [own, "world_size: 16"]
    rng.shuffle(lines)
    kept = [
        line[: rng.choice([999, 999, rng.randrange(300)])] for line in lines if rng.random() < 0.9
    ]
    result = diagnose_lines(tmp_path, kept, root_cause(others[3], -6))
    assert result.outcome != "healthy"
    assert all(found.ranks == [culprit] for found in result.culprits if found.certain)


def test_the_gap_among_the_members_of_a_subgroup(tmp_path: Path) -> None:
    members = {0: 2, 1: 10, 3: 26}
    lines = (
        timeout(rank).replace(f"[Rank {rank}]", f"[Rank {member}]")
        for member, rank in members.items()
    )
    assert blamed(diagnose_lines(tmp_path, lines)) == ("hang", [18])


def test_an_idle_rank_that_then_loses_a_peer_is_still_the_absent_one(tmp_path: Path) -> None:
    lost = traceback(2, "RuntimeError: Connection closed by peer [10.0.0.1]:5")
    result = diagnose_lines(tmp_path, map(timeout, (0, 1, 3)), dump_signal(2, 8, 8), lost)
    assert (blamed(result), result.culprits[0].certain) == (("hang", [2]), False)


def test_an_idle_rank_is_no_suspect_for_a_few_that_wait_in_another_group(tmp_path: Path) -> None:
    waits = (timeout(rank).replace(f"[Rank {rank}]", f"[Rank {rank - 8}]") for rank in (8, 9))
    assert blamed(diagnose_lines(tmp_path, waits, dump_signal(0, 5, 5, origin=8))) == ("hang", [])


def test_garbage_from_an_aborted_collective_is_no_cause(tmp_path: Path) -> None:
    garbled = traceback(2, "torch.OutOfMemoryError: CUDA out of memory.", call="all_gather_object")
    waits = (timeout(rank, 9, "ALLGATHER", "1, 4") for rank in (0, 1))
    assert blamed(diagnose_lines(tmp_path, waits, garbled)) == ("hang", [3])


def test_only_the_stores_own_rank_has_joined(tmp_path: Path) -> None:
    line = "DistStoreError: Timed out after 9 seconds waiting for clients. 1/2 clients joined."
    result = diagnose_lines(
        tmp_path, line, "DistNetworkError: The client socket has timed out after"
    )
    assert (blamed(result), "MASTER_ADDR" in result.next) == (("hang", [1]), True)


def blocked(time: str, task: str = "python:51234", module: str = "mmfslinux") -> str:
    stamp = f"[Thu May  8 {time} 2025]"
    return (
        f"{stamp} INFO: task {task} blocked for more than 120 seconds.\n"
        f"{stamp} Call Trace:\n{stamp}  schedule+0x2d/0x70\n{stamp}  write+0x40/0x90 [{module}]"
    )


@pytest.mark.parametrize(
    ("module", "place"), [("mmfslinux", "GPFS"), ("ptlrpc", "Lustre"), ("xfs", "module xfs")]
)
def test_a_task_that_stays_blocked_is_a_hang(tmp_path: Path, module: str, place: str) -> None:
    earlier = [blocked(time, "cleanup.sh:4100", "nfs") for time in ("01:00:00", "01:02:03")]
    lasting = [blocked(time, module=module) for time in ("02:30:10", "02:32:13")]
    result = diagnose_lines(tmp_path, earlier, lasting)
    assert result.outcome == "hang" and not result.culprits[0].certain
    assert result.summary and "51234 (python)" in result.summary and place in result.summary


@pytest.mark.parametrize(
    "lines",
    [
        [blocked("02:30:10")],
        [blocked("02:30:10"), blocked("02:32:13"), "[Thu May  8 03:00:00 2025] eth0: up"],
    ],
    ids=["once", "not until the end"],
)
def test_a_task_that_has_gone_on_is_no_hang(tmp_path: Path, lines: list[str]) -> None:
    assert diagnose_lines(tmp_path, lines).outcome == "unknown"


def test_a_blocked_task_does_not_hide_the_jobs_own_error(tmp_path: Path) -> None:
    dmesg = f"{blocked('02:30:10')}\n{blocked('02:32:13')}"
    result = diagnose_lines(tmp_path, traceback(1, "KeyError: 3"), dmesg=dmesg)
    assert blamed(result) == ("crash", [1])
