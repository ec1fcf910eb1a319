"""RAS's answers in text and JSON. The files in real_ras/ were written by a real NCCL in the lab."""

import json
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.events import EventKind
from emucoll.harness.diagnosis.diagnose.findings import Kind
from emucoll.harness.diagnosis.diagnose.ras import RasStatus, is_ras_json
from emucoll.harness.diagnosis.diagnose.verdict import diagnose

REAL = Path(__file__).parent / "real_ras"
HASH = "(00000000000f00d1)"


def read(*texts: str) -> RasStatus:
    """Read each text as a file of its own."""
    status = RasStatus()
    for index, text in enumerate(texts):
        if is_ras_json(text):
            status.add_json(f"file{index}", text.encode())
        else:
            reader = status.text_reader(f"file{index}")
            for number, line in enumerate(text.splitlines(), 1):
                reader.feed(number, line)
    return status


def blamed(status: RasStatus) -> list[tuple[Kind, list[int], bool]]:
    return [(found.kind, sorted(found.ranks), found.certain) for found in status.findings()]


def ranks_with(status: RasStatus, kind: EventKind) -> set[int | None]:
    return {event.rank for event in status.events() if event.kind is kind}


def summary(status: RasStatus) -> str:
    assert blamed(status) == []
    reason = status.inconclusive("collect more")
    assert reason is not None
    return reason[0]


def place(rank: int) -> str:
    return f"GPU {rank % 4} managed by process {900 + rank} on node 10.1.1.{rank // 4}"


def process(rank: int) -> str:
    return f"Process {900 + rank} on node 10.1.1.{rank // 4} managing GPU {rank % 4}"


def text(problems: str, *details: str, size: int = 12) -> str:
    """Return an answer about a job with one communicator."""
    lines = [
        "Job summary\n===========\n",
        "  Nodes  Processes         GPUs  Processes     GPUs",
        "(total)   per node  per process    (total)  (total)",
        f"{size // 4:7}          4            1  {size:9}  {size:7}\n",
        "Communicators... (0.00s)\n=============\n",
        "Group     Comms     Nodes     Ranks     Ranks     Ranks    Status  Errors",
        "    #  in group  per comm  per node  per comm  in group",
        f"    0         1  {size // 4:8}         4  {size:8}  {size:8}   RUNNING  {problems}\n",
        "Errors\n======\n",
        *details,
    ]
    return "\n".join(lines) + "\n"


def lagging(launches: int) -> str:
    return text(
        "MISMATCH",
        f"#0-0 {HASH} MISMATCH",
        "  Communicator ranks have different AllGather operation counts",
        f"  11 ranks have launched up to operation {launches + 1}",
        f"  Rank 7 has launched up to operation {launches} -- {place(7)}",
    )


def as_json(*comms: dict[int, int], minute: int = 0, **states: dict[str, object]) -> str:
    """Return an answer. Each communicator maps global ranks to their AllReduce counts, and
    `rank3={…}` gives a rank's status.
    """
    communicators = [
        {
            "hash": hex(index + 1),
            "size": len(comm),
            "ranks": [
                {"rank": position, "host": "10.1.1.0", "pid": 900 + rank, "cuda_dev": rank}
                | {"status": states.get(f"rank{rank}", {}), "collective_counts": {"AllReduce": n}}
                for position, (rank, n) in enumerate(comm.items())
            ],
        }
        for index, comm in enumerate(comms)
    ]
    document = {"cuda_runtime_version": 1, "timestamp": f"2027-02-03 08:{minute:02}:00"}
    return json.dumps(document | {"communicators": communicators}, indent=2) + "\n"


@pytest.mark.parametrize("suffix", ["txt", "json"])
@pytest.mark.parametrize("prefix", ["", " 3: ", "[2027-02-03 08:00:01] node7 | "])
@pytest.mark.parametrize(
    ("name", "kind", "rank"),
    [
        ("skipped", Kind.BEHIND, 3),
        ("killed", Kind.DIED, 0),
        ("other-collective", Kind.OTHER_COLLECTIVE, 3),
    ],
)
def test_answers_of_a_real_nccl(name: str, kind: Kind, rank: int, prefix: str, suffix: str) -> None:
    lines = (REAL / f"{name}.{suffix}").read_text().splitlines(keepends=True)
    status = read("".join(prefix + line for line in lines))
    assert blamed(status) == [(kind, [rank], False)]
    quoted = next(status.findings()).lines[0]
    if suffix == "json":
        assert quoted.line is None
    else:
        assert lines[quoted.line - 1].strip().startswith(f"Rank {rank} ")


@pytest.mark.parametrize("name", ["skipped", "killed", "other-collective"])
def test_a_text_cut_anywhere_blames_no_other_rank(name: str) -> None:
    whole = (REAL / f"{name}.txt").read_text()
    culprit = next(read(whole).findings()).ranks
    for length in range(whole.index("Group"), len(whole)):
        status = read(whole[:length])
        assert all(found.ranks <= culprit and not found.certain for found in status.findings())
        assert "says OK" not in status.inconclusive("collect more")[0]


def test_dead_ranks_of_the_first_releases() -> None:
    dead = ["DEAD", "  2 job processes are considered dead (unreachable via the RAS network)"]
    dead += [f"  {process(4)}", f"  {process(5)}", f"#0-0 {HASH} INCOMPLETE"]
    missing = "  Missing communicator data from {} ranks\n  The missing ranks: {}\n\nWarnings"
    status = read(text("INCOMPLETE", *dead, missing.format(2, "4,5")))
    assert blamed(status) == [(Kind.DIED, [4, 5], True)]
    assert next(status.findings()).hosts == ("10.1.1.1",)
    # These releases also list ranks that have only left the communicator.
    status = read(text("INCOMPLETE", *dead, missing.format(3, "4,5,9")))
    assert blamed(status) == [(Kind.DIED, [4, 5, 9], False), (Kind.DIED, [], True)]


def test_lists_that_are_cut_without_verbose() -> None:
    dead = "DEAD\n  24 job processes are considered dead (unreachable via the RAS network)"
    missing = f"#0-0 {HASH} INCOMPLETE\n  Missing communicator data from 24 ranks"
    (finding,) = read(text("INCOMPLETE", dead, missing, size=96)).findings()
    assert (finding.subject, finding.certain) == ("24 processes", True)
    assert "-v" in finding.advice


def test_an_excerpt_without_sizes_is_not_certain_of_a_rank() -> None:
    excerpt = (
        f"  1 job process is considered dead (unreachable via the RAS network)\n  {process(9)}\n\n"
        f"#0-0 {HASH} INCOMPLETE\n  Missing communicator data from 1 rank\n  The missing rank: 9\n"
    )
    status = read(excerpt)
    assert blamed(status) == [(Kind.DIED, [9], False)]
    assert (status.host_by_rank, status.nranks) == ({9: "10.1.1.2"}, 0)


def test_a_remote_error_is_a_victims() -> None:
    remote = [f"#0-0 {HASH} ERROR", "  Asynchronous errors on 3 ranks"]
    remote += ["  2 ranks reported Remote process error"]
    remote += [f"  Rank {rank} -- {place(rank)}" for rank in (0, 1)]
    status = read(text("ERROR", *remote, f"  Rank 8 reported Invalid usage -- {place(8)}"))
    assert blamed(status) == [(Kind.FAILED, [8], False)]
    assert ranks_with(status, EventKind.LOST_PEER) == {0, 1}
    assert ranks_with(status, EventKind.FAILED) == {8}
    assert "ranks 0 and 1 only lost a peer" in summary(read(text("ERROR", *remote)))
    status = read(as_json({0: 1, 1: 1, 2: 1}, rank0={"async_error": 6}, rank2={"init_state": 1}))
    assert [(found.cause, found.ranks) for found in status.findings()] == [("CUDA error", {2})]


@pytest.mark.parametrize(
    ("most", "odd", "kind", "cause"),
    [
        ("RUNNING", "INIT", Kind.BEHIND, "had not finished initializing"),
        ("RUNNING", "ABORT", Kind.FAILED, "aborted the communicator"),
        ("ABORT", "RUNNING", Kind.SILENT, "did not abort"),
        ("RUNNING", "NOCOMM", Kind.BEHIND, "left a communicator"),
        ("UNKNOWN", "RUNNING", Kind.BEHIND, "did not finalize"),
        ("NOCOMM", "FINALIZE", Kind.BEHIND, "had not finished finalizing"),
        ("INIT", "NOCOMM", Kind.BEHIND, "did not have the communicator"),
    ],
)
def test_statuses_that_differ(most: str, odd: str, kind: Kind, cause: str) -> None:
    details = [f"#0-0 {HASH} MISMATCH", "  Communicator ranks have different status"]
    details += [f"  11 ranks have status {most}", f"  Rank 2 has status {odd} -- {place(2)}"]
    (finding,) = read(text("MISMATCH", *details)).findings()
    assert (finding.kind, finding.ranks) == (kind, {2})
    assert finding.cause.startswith(cause)


def test_a_rank_that_aborted_while_it_waited_is_not_blamed() -> None:
    status = read(as_json({0: 5, 1: 5, 2: 4, 3: 5}, rank0={"abort_flag": True}))
    assert blamed(status) == [(Kind.BEHIND, [2], False)]


def test_a_rank_that_waits_in_another_communicator_is_not_blamed() -> None:
    world = {0: 3, 1: 3, 2: 2, 3: 2}
    assert blamed(read(as_json(world, {2: 8, 3: 7}))) == [(Kind.BEHIND, [3], False)]
    deadlock = {0: 3, 1: 2}, {0: 6, 1: 7}
    assert "MISMATCH" in summary(read(as_json(*deadlock)))
    status = read(as_json(*deadlock), as_json(*deadlock, minute=1))
    assert blamed(status) == [(Kind.OTHER_ORDER, [0, 1], False)]


@pytest.mark.parametrize("files", [[lagging(40)] * 2, [lagging(30) + lagging(40) + lagging(40)]])
def test_counts_that_stand_still_prove_a_hang(files: list[str], tmp_path: Path) -> None:
    status = read(*files)
    assert blamed(status) == [(Kind.BEHIND, [7], False)]
    assert "again" not in next(status.findings()).advice
    assert ranks_with(status, EventKind.WAITS) == set(range(12)) - {7}
    for index, content in enumerate(files):
        (tmp_path / str(index)).write_text(content)
    assert diagnose([str(tmp_path)]).verdict == "hang"


@pytest.mark.parametrize(
    "files",
    [
        [lagging(40), lagging(41)],
        [lagging(40) + text("OK")],
        [as_json({0: 9, 1: 8}, minute=2), as_json({0: 2, 1: 1}), as_json({0: 2, 1: 1}, minute=1)],
    ],
)
def test_counts_that_advance_blame_nobody(files: list[str]) -> None:
    assert "advanced" in summary(read(*files))


def test_views_of_one_moment_are_no_standstill() -> None:
    by_tasks = "".join(f"{task}: {line}\n" for task in "01" for line in lagging(4).splitlines())
    both = [(REAL / f"skipped.{suffix}").read_text() for suffix in ("txt", "json")]
    for files in (both, [both[1], both[1]], [by_tasks]):
        status = read(*files)
        assert not status.shows_standstill
        assert [found.kind for found in status.findings()] == [Kind.BEHIND]
        assert ranks_with(status, EventKind.WAITS) == set()


def test_equal_counts_prove_nothing() -> None:
    assert "says OK" in summary(read(text("OK"), text("OK")))
    even = {0: 4, 1: 4}
    assert "no rank is behind" in summary(read(f"OK\n{as_json(even)}OK\n{as_json(even, minute=1)}"))


def test_monitor_mode_and_logs() -> None:
    banner = "RAS Monitor Mode - watching for peer changes (Ctrl+C to exit)...\n" + "=" * 64 + "\n"
    event = {"group": "LIFECYCLE", "event": "PEER_DEAD", "peer": {"host": "10.1.1.1", "pid": 906}}
    for output in (f"[2027-02-03 08:00:00] PEER_DEAD: {process(6)} ", json.dumps(event, indent=2)):
        (finding,) = read(banner + output).findings()
        assert (finding.subject, finding.certain) == ("process 906 on 10.1.1.1", True)
    assert "no dead" in summary(read(f"{banner}[2027-02-03 08:00:00] PEER_NEW: {process(6)}"))
    status = RasStatus()
    line = "n1:7:9 [0] NCCL INFO RAS declaring peer 10.1.1.1<4711> as DEAD; rasDeadPeersHash 0x1"
    assert not status.text_reader("log").feed(1, line)
    assert [(found.hosts, found.certain) for found in status.findings()] == [(("10.1.1.1",), False)]


def test_stderr_around_an_answer_is_not_swallowed() -> None:
    stderr = [
        "Job summary",
        "[rank3]: RuntimeError: TIMEOUT",
        "[rank3]: NCCL communicator was aborted on rank 3.",
        "=" * 60,
        "Rank 3 has finished step 7",
    ]
    status = RasStatus()
    reader = status.text_reader("out")
    assert not any(reader.feed(1, line) for line in stderr)
    assert not status.is_read
    assert [reader.feed(1, line) for line in lagging(3).splitlines()][-4:] == [True] * 4
    assert not any(reader.feed(1, line) for line in stderr)


def test_json_that_is_torn_or_followed_by_other_text() -> None:
    whole = (REAL / "killed.json").read_text()
    without_comma = whole.replace('"unresponsive": true,', '"unresponsive": true')
    assert blamed(read(without_comma)) == blamed(read(whole))
    assert "truncated" in summary(read(f"step 1\n{whole[:900]}"))
    for rest, reason in ((whole[:900], "truncated"), ("CUDA out of memory\n", "1 other line")):
        status = RasStatus()
        with pytest.raises(UsageError, match=reason):
            status.add_json("ras", (whole + rest).encode())
        assert blamed(status) == [(Kind.DIED, [0], False)]


def test_two_ranks_with_different_collectives_are_both_named() -> None:
    details = [f"#0-0 {HASH} MISMATCH"]
    for function, ahead in (("Reduce", 0), ("AllGather", 1)):
        details += [
            f"  Communicator ranks have different {function} operation counts",
            f"  Rank {ahead} has launched up to operation 1 -- {place(ahead)}",
            f"  Rank {1 - ahead} has not launched any operations -- {place(1 - ahead)}",
        ]
    assert blamed(read(text("MISMATCH", *details, size=2))) == [(Kind.OTHER_ORDER, [0, 1], False)]
