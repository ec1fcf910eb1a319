"""What each source alone, and all together, say of a job."""

import json
import os
import pickle
import random
import shutil
import sys
from pathlib import Path

import pytest

from emucoll.harness.diagnosis.diagnose.schema import DiagnoseResult
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from emucoll.harness.diagnosis.lab.cases import HANGS, sample_job
from emucoll.harness.runtime.artifacts.flight_recorder import DUMP_PREFIX
from emucoll.harness.runtime.artifacts.folder import render_files, write_files
from emucoll.harness.runtime.artifacts.scripted_job import INIT, Fault, ScriptedJob, Step
from emucoll.harness.runtime.artifacts.snapshot import JobSnapshot
from emucoll.hosts import HostMap

KINDS = {
    "never-started": "no-trace",
    "store-timeout": "never-came",
    "never-initialized": "never-came",
    "one-communicator": "never-came",
}
"""What the lab's hangs are called where the name differs."""


def blamed(*paths: Path) -> list[tuple[str, list[int], bool]]:
    return [
        (culprit.kind, culprit.ranks, culprit.certain)
        for culprit in diagnose_paths(*paths).culprits
    ]


def diagnose_paths(*paths: Path) -> DiagnoseResult:
    return diagnose(list(map(str, paths)))


def job(folder: Path, kind: str, step: int, ranks: object, late_s: float = 0) -> Path:
    """32 ranks, 4 a host. Steps 0 to 2 initialize; 3 to 5 are collectives of rows, columns, all."""
    snapshot = JobSnapshot(HostMap(32, 4), folder.name)
    rows = [snapshot.add_group("tp", range(first, first + 8)) for first in range(0, 32, 8)]
    columns = [snapshot.add_group("dp", range(first, 32, 8)) for first in range(8)]
    steps = [Step(groups, INIT) for groups in ([snapshot.world], rows, columns)]
    steps += [Step(groups, "all_reduce", 8) for groups in (rows, columns, [snapshot.world])]
    ScriptedJob(snapshot, random.Random(1)).run(steps, Fault(kind, step, frozenset(ranks), late_s))
    write_files(folder, render_files(snapshot))
    return folder


def dumps(folder: Path, *ranks: list[dict], version: str = "2.10") -> Path:
    """Write JSON dumps of ranks that are all in the groups 0 and 1."""
    config = {name: {"desc": "", "ranks": str(list(range(len(ranks))))} for name in "01"}
    usual = {"process_group": ["0", ""], "collective_seq_id": 1, "state": "scheduled"}
    usual |= {"profiling_name": "nccl:all_reduce", "time_created_ns": 1}
    for rank, entries in enumerate(ranks):
        content = {"entries": [usual | entry for entry in entries], "pg_config": config}
        (folder / f"rank{rank}.json").write_text(json.dumps(content | {"version": version}))
    return folder


@pytest.mark.sampled
@pytest.mark.parametrize(("seed", "name"), list(enumerate(HANGS)))
def test_each_kind_is_told_apart(seed: int, name: str, tmp_path: Path) -> None:
    snapshot, answer = sample_job("whole", seed, 64)
    write_files(tmp_path, render_files(snapshot))
    assert [culprit[:2] for culprit in blamed(tmp_path)] == [(KINDS.get(name, name), answer.ranks)]


@pytest.mark.sampled
@pytest.mark.parametrize(
    ("ranks", "group"),
    [
        (range(4, 8), "host rack0000-node1"),
        (range(16, 32), "rack rack0001"),
        (range(1, 32, 8), "process group 6 (dp)"),
        (range(3, 32, 4), "local rank 3 of every host"),
    ],
)
@pytest.mark.parametrize("kind", ["never-came", "late"])
def test_ranks_are_named_as_their_group(
    ranks: range, group: str, kind: str, tmp_path: Path
) -> None:
    result = diagnose_paths(job(tmp_path, kind, 5, ranks, late_s=30))
    (culprit,) = result.culprits
    assert (result.verdict == "late", culprit.ranks) == (kind == "late", list(ranks))
    assert culprit.group.startswith(group)
    assert culprit.since.startswith("2026-01-01 00:00:0")


def test_ranks_that_only_wait_are_not_blamed(tmp_path: Path) -> None:
    assert blamed(job(tmp_path / "a", "never-came", 3, [9]) / "dumps") == [
        ("never-came", [9], True)
    ]
    assert blamed(job(tmp_path / "b", "never-came", 2, [9])) == [("never-came", [9], True)]
    assert blamed(job(tmp_path / "c", "late", 4, [9], 30) / "dumps") == [("late", [9], False)]


@pytest.mark.parametrize("file", ["ras.txt", "ras.json"])
def test_ras_alone(file: str, tmp_path: Path) -> None:
    assert blamed(job(tmp_path / "a", "died", 3, [9]) / file) == [("died", [9], True)]
    assert blamed(job(tmp_path / "b", "never-came", 5, [9]) / file) == [("behind", [9], False)]
    assert (
        diagnose_paths(job(tmp_path / "c", "never-returned", 5, range(32)) / file).verdict
        == "unknown"
    )


def test_a_count_of_the_store_makes_a_missing_log_certain(tmp_path: Path) -> None:
    job(tmp_path, "never-started", 0, [9])
    assert blamed(tmp_path) == [("no-trace", [9], False)]
    message = "Timed out after 901 seconds waiting for clients. 31/32 clients joined.\n"
    (tmp_path / "err").write_text(message, encoding="utf-16")
    assert blamed(tmp_path) == [("never-came", [9], True)]
    assert "unclear which rank" in diagnose_paths(tmp_path / "err").summary
    min((tmp_path / "logs").iterdir()).unlink()
    shutil.rmtree(tmp_path / "dumps")
    assert blamed(tmp_path) == [("no-trace", [0, 9], False)]


def test_one_rank_alone_and_two_jobs(tmp_path: Path) -> None:
    first, second = (job(tmp_path / name, "never-came", 0, [9]) for name in "ab")
    alone = diagnose_paths(min((first / "logs").iterdir()))
    assert (alone.verdict, alone.culprits, "1 of 32 ranks" in alone.summary) == (
        "unknown",
        [],
        True,
    )
    assert "mixed-jobs" in {warning.code for warning in diagnose_paths(first, second).warnings}
    early, late = (job(tmp_path / str(s), "late", 0, range(32), s) for s in (0, 999))
    assert "several jobs" in diagnose_paths(early, late).summary


def test_sends_batches_and_the_order_of_groups(tmp_path: Path) -> None:
    receive = {"profiling_name": "nccl:recv 0<-1", "is_p2p": True, "p2p_seq_id": 1}
    assert blamed(dumps(tmp_path, [receive], [])) == [("never-came", [1], False)]
    ended = receive | {"profiling_name": "nccl:coalesced", "state": "completed"}
    assert diagnose_paths(dumps(tmp_path, [receive, ended], [])).verdict == "healthy"
    other = {"process_group": ["1", ""]}
    assert blamed(dumps(tmp_path, [{}], [{}], [other])) == [("other-order", [2], False)]


def test_gloo_after_a_timeout_and_a_stale_dump(tmp_path: Path) -> None:
    gather, barrier = (
        {"profiling_name": f"gloo:{name}", "retired": True} for name in ("gather", "barrier")
    )
    ahead = [gather, barrier | {"collective_seq_id": 2, "retired": False}]
    assert blamed(dumps(tmp_path, [gather], ahead, [])) == [("never-came", [2], True)]
    assert blamed(dumps(tmp_path, [], ahead, [])) == [("never-came", [0, 2], False)]
    old, new = ({"state": "completed", "collective_seq_id": number} for number in (3, 130))
    dumps(tmp_path, [new, {"collective_seq_id": 131}], [old], [new])
    assert blamed(tmp_path) == [("never-came", [2], True)]


def test_the_rank_that_reports_no_timeout(tmp_path: Path) -> None:
    assert blamed(job(tmp_path, "never-came", 3, [9]) / "stderr.log") == [("silent", [9], False)]


def test_dumps_alone_do_not_show_who_waits_in_an_initialization(tmp_path: Path) -> None:
    snapshot, answer = sample_job("whole", 3, 64)
    write_files(tmp_path, render_files(snapshot))
    ((_, ranks, certain),) = blamed(tmp_path / "dumps")
    assert set(ranks) > set(answer.ranks) and not certain
    assert "NCCL's logs" in diagnose_paths(tmp_path / "dumps").next


@pytest.mark.ci
def test_sources_of_different_jobs(tmp_path: Path) -> None:
    small = job(tmp_path / "small", "died", 3, [9])
    write_files(tmp_path / "large", render_files(sample_job("healthy", 0, 64)[0]))
    assert (
        "dumps show 32 ranks, but the logs show 64"
        in diagnose_paths(small / "dumps", tmp_path / "large/logs").summary
    )
    assert blamed(small / "ras.json", tmp_path / "large/dumps") == [("died", [9], False)]
    log = min((small / "logs").iterdir())
    log.write_text(log.read_text().replace("version 2.30.7", "version 2.27.7"))
    assert blamed(small) == [("died", [9], False)]
    assert "mixed-jobs" in {warning.code for warning in diagnose_paths(small).warnings}


def test_dumps_that_are_counted_from_one(tmp_path: Path) -> None:
    folder = job(tmp_path, "never-came", 3, [9]) / "dumps"
    for rank in reversed(range(32)):
        (folder / f"{DUMP_PREFIX}{rank}").rename(folder / f"{DUMP_PREFIX}{rank + 1}")
    result = diagnose_paths(folder)
    assert (result.verdict, result.culprits) == ("unknown", [])
    assert "rank 32, but the job has only 32 ranks" in result.summary


def test_all_have_entered_and_are_not_alike(tmp_path: Path) -> None:
    started = {"state": "started"}
    assert blamed(dumps(tmp_path, [started], [{}], [started])) == [("never-came", [1], False)]
    ragged = ([{"profiling_name": "nccl:all_to_all", "input_sizes": [[n]]}] for n in (8, 8, 5))
    assert blamed(dumps(tmp_path, *ragged)) == [("nobody-returned", [0, 1, 2], False)]


@pytest.mark.parametrize(
    ("theirs", "kind"),
    [
        ([("send 1->0", 8)], "other-collective"),
        ([("recv 1<-0", 9)], "other-size"),
        ([("send 1->0", 8), ("recv 1<-0", 8)], "nobody-returned"),
    ],
)
def test_a_send_that_the_peer_does_not_fit(theirs: list, kind: str, tmp_path: Path) -> None:
    ranks = (
        [
            {"profiling_name": f"nccl:{name}", "is_p2p": True, "input_sizes": [[n]]}
            for name, n in own
        ]
        for own in ([("send 0->1", 8)], theirs)
    )
    assert blamed(dumps(tmp_path, *ranks)) == [(kind, [0, 1], False)]


@pytest.mark.parametrize("kind", ["other-collective", "other-size"])
def test_watchdogs_that_name_different_calls(kind: str, tmp_path: Path) -> None:
    log = job(tmp_path, kind, 5, [9]) / "stderr.log"
    log.write_text(log.read_text().replace("]: ", "]:[E1225 10:10:00.1 ProcessGroupNCCL.cpp:6] "))
    assert blamed(log) == [(kind, [9], False)]
    assert diagnose_paths(log).culprits[0].since == "600 s before 12-25 10:10:00"


AWAITS_ID = "is setting up NCCL communicator and retrieving ncclUniqueId from [0] via store by key"


@pytest.mark.parametrize(
    ("line", "ranks", "expected"),
    [
        (f"[rank5]: [5] {AWAITS_ID} '0'", [0], "never made the call"),
        (f"[rank5]: [1] {AWAITS_ID} '0'", [], "not a global rank"),
        (f"[rank3]: [1] {AWAITS_ID} '2:3'", [2], "never made the call"),
        (
            "The client socket has timed out after 9ms while trying to connect to (a, 1).",
            [],
            "(a, 1)",
        ),
        ("Timed out after 9 seconds waiting for clients. 8/4 clients joined.", [], "started twice"),
    ],
)
def test_messages_of_the_store(line: str, ranks: list[int], expected: str, tmp_path: Path) -> None:
    (tmp_path / "err").write_text(line + "\n")
    result = diagnose_paths(tmp_path)
    assert (result.culprits[0].ranks, expected in result.summary) == (ranks, True)


def test_a_status_that_ends_after_its_table(tmp_path: Path) -> None:
    status = job(tmp_path, "died", 3, [9]) / "ras.txt"
    status.write_text(status.read_text().partition("Errors\n======")[0])
    assert "INCOMPLETE" in diagnose_paths(status).summary


def test_an_unknown_release(tmp_path: Path) -> None:
    assert blamed(dumps(tmp_path, [{}], [], version="3.0")) == [("never-came", [1], False)]
    result = diagnose_paths(dumps(tmp_path, [{"state": 7}], [{"state": 7}], version="3.0"))
    assert not result.ok
    assert "format '3.0'" in result.error.evidence


def test_a_pickle_that_would_run_something(tmp_path: Path) -> None:
    class MakesFolder:
        def __reduce__(self) -> tuple:
            return os.mkdir, (str(tmp_path / "ran"),)

    for protocol in range(6):
        (tmp_path / f"trace_{protocol}").write_bytes(
            pickle.dumps({"entries": MakesFolder()}, protocol)
        )
    assert all("'posix.mkdir'" in file.why for file in diagnose_paths(tmp_path).read)
    assert not (tmp_path / "ran").exists()


def test_a_pickle_that_asks_for_gigabytes(tmp_path: Path) -> None:
    (tmp_path / "trace_0").write_bytes(b"\x80\x02}r\x00\x00\x00\x08.")
    # From 3.15 on, Python itself allocates nothing for a large index, and finds an empty dump.
    reason = "MemoryError" if sys.version_info < (3, 15) else "has no version"
    assert reason in diagnose_paths(tmp_path).read[0].why
