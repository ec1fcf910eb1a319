"""What is wrong with a job, from invented logs: who it is, where it is stuck, what comes first."""

import random

from hypothesis import given, settings
from hypothesis import strategies as st

from emucoll.harness.diagnosis.init_analysis.match_ranks import RankMatcher
from emucoll.harness.diagnosis.init_analysis.problems import summarize_problems
from emucoll.harness.diagnosis.init_analysis.unfinished import find_stuck_ranks
from emucoll.harness.diagnosis.nccl_logs.records import InitLine, Origin, StepReached
from emucoll.harness.report.text import render_full
from emucoll.harness.scaling.compare.report import build_report
from emucoll.harness.scaling.compare.schema import CompareResult
from tests.unit.diagnosis.logs.logs import (
    bootstrap,
    complete,
    described,
    has_finding,
    init,
    problems,
    start,
    topology,
    version,
)

WAITS = "0.000050 0.000110 0.000900 0.002000 0.000000"
PARTS = "0.30 0.10 0.01 0.01 0.05 0.01 0.02 0.00"


def process(rank: int, per_host: int = 8) -> str:
    """What stands before the lines of a rank that has a process of its own."""
    return f"gpu{rank // per_host}:{400 + rank}:{700 + rank} [{rank % per_host}]"


def whole(rank: int, nranks: int, comm_id: str, comm: str = "", of: int | None = None) -> str:
    """All lines of one initialization, by the process of rank `of` where that is another one."""
    p = process(rank if of is None else of)
    return (
        start(p, rank, nranks, comm_id, comm)
        + bootstrap(p, "0.003500", WAITS)
        + topology(p, rank, nranks, comm=comm)
        + complete(p, rank, nranks, comm_id, comm)
        + init(p, rank, nranks, "0.50", PARTS)
    )


# -- who never came


def test_a_process_that_was_there_before_and_never_began() -> None:
    """Rank 4 of the first communicator is rank 4 of the second, in which it is missing."""
    text = "".join(whole(rank, 6, "0xe1") for rank in range(6))
    text += "".join(start(process(r), r, 6, "0xe2", f"0xb{r}") for r in range(6) if r != 4)
    (found,) = problems(text)
    assert (found.kind, found.communicator, found.ranks) == ("hang", 1, [[4, 4]])
    assert found.processes == ["gpu0:404"]
    assert found.what == (
        "Communicator 1 (0xe2): Rank 4 is missing. Process gpu0:404 never began this "
        "initialization. Ranks 0 to 3 and 5 wait for it."
    )
    assert "py-spy dump --pid 404` on gpu0" in found.next
    assert not has_finding(described(text)[1], "Pass their logs too")


def test_a_missing_rank_of_a_group_is_told_by_the_steps_between_the_others() -> None:
    """Groups of every fourth rank of 16. Two lack one each, so that counting tells nothing."""
    text = "".join(whole(rank, 16, "0xe1") for rank in range(16))
    for rank in range(16):
        if rank % 4 in (1, 2) and rank not in (5, 14):
            text += start(process(rank), rank // 4, 4, f"0xe2{rank % 4}", f"0xb{rank}")
    first, second = problems(text)
    assert "Rank 1 is missing. Process gpu0:405 never began" in first.what
    assert "Rank 3 is missing. Process gpu1:414 never began" in second.what


def test_the_only_process_without_a_communicator_is_the_missing_rank() -> None:
    text = "".join(version(process(rank)) for rank in range(5))
    text += "".join(start(process(rank), rank, 5, "0xe1") for rank in (0, 1, 2, 4))
    (found,) = problems(text)
    assert "Process gpu0:403 never began this initialization" in found.what


def test_two_processes_that_could_both_be_the_missing_rank_are_not_named() -> None:
    text = "".join(version(process(rank)) for rank in range(6))
    text += "".join(start(process(rank), rank, 5, "0xe1") for rank in range(4))
    (found,) = problems(text)
    assert (found.ranks, found.processes) == ([[4, 4]], [])
    assert found.what.startswith("Rank 4 is not in these logs")


def test_a_whole_host_that_never_came() -> None:
    text = "".join(whole(rank, 24, "0xe1") for rank in range(24))
    text += "".join(start(process(r), r, 24, "0xe2", f"0xb{r}") for r in range(24) if r // 8 != 1)
    (found,) = problems(text)
    assert "Ranks 8 to 15 are missing. 8 processes on host gpu1 never began" in found.what


def test_who_waits_for_a_process_that_is_stuck_itself_comes_after_it() -> None:
    """Rank 1 waits in a pair for rank 2, which is gone, and so never comes to the pair with 0."""
    text = "".join(whole(rank, 3, "0xe1") for rank in range(3))
    text += start(process(0), 0, 3, "0xe2", "0xb0")
    text += start(process(1), 0, 2, "0xe3", "0xb1")
    first, second = problems(text)
    assert (first.communicator, second.communicator) == (2, 1)
    assert "Process gpu0:402 never began" in first.what
    assert "Processes gpu0:401 and gpu0:402 never began" in second.what


def test_processes_that_make_their_communicators_in_different_orders() -> None:
    text = "".join(whole(rank, 2, "0xe1") for rank in range(2))
    text += start(process(0), 0, 2, "0xe2", "0xb0") + start(process(1), 1, 2, "0xe3", "0xb1")
    found = problems(text)
    assert ["it is stuck in another one" in problem.what for problem in found] == [True, True]
    assert "in the same order" in found[0].next


def test_lines_that_a_launcher_left_out_make_no_hang() -> None:
    text = "".join(start(process(rank), rank, 4, "0xe1") for rank in range(3))
    assert problems(text)
    assert problems(text, folded=True) == []


# -- where they are stuck


def past_bootstrap(rank: int, nranks: int) -> str:
    return start(process(rank), rank, nranks, "0xe1") + bootstrap(process(rank), "0.003500", WAITS)


def test_ranks_that_are_stuck_behind_the_bootstrap() -> None:
    (found,) = problems("".join(past_bootstrap(rank, 3) for rank in range(3)))
    assert found.kind == "hang"
    assert found.what == ("Ranks 0 to 2 are stuck in the topology exchange, after the bootstrap.")


def test_ranks_that_are_stuck_while_they_connect() -> None:
    """Rank 2's own topology line is lost; but rank 0 could not have completed without it."""
    text = whole(0, 3, "0xe1") + past_bootstrap(1, 3) + topology(process(1), 1, 3)
    (found,) = problems(text + past_bootstrap(2, 3))
    assert found.what == "Ranks 1 and 2 are stuck while connecting, after the bootstrap."
    assert "NCCL_P2P_DISABLE=1" in found.next
    assert found.next.endswith("the log is only truncated.")


def test_nobody_is_past_the_bootstrap_and_all_are_there() -> None:
    text = "".join(version(p) + start(p, r, 9, "0xe1") for r in range(9) for p in [process(r)])
    (found,) = problems(text)
    assert (
        found.what == "All 9 ranks began the initialization, but none has finished the bootstrap."
    )
    assert "NCCL_SOCKET_IFNAME" in found.next


def test_who_has_connected_waits_for_those_that_connect() -> None:
    log = RankMatcher()
    origins = [Origin("", "n", 50 + rank, 80 + rank) for rank in range(4)]
    for rank, origin in enumerate(origins):
        line = InitLine(
            origin=origin,
            stage="START",
            function=None,
            comm=f"0x{rank}",
            rank=rank,
            nranks=4,
            comm_id="0xe1",
        )
        log.add(0, line)
        log.add(0, StepReached(origin, "connecting"))
        if rank != 2:
            log.add(0, StepReached(origin, "connected"))
    (communicator,) = log.finish()
    stuck = find_stuck_ranks(communicator, None)
    assert stuck is not None
    assert (stuck.ranks, stuck.ahead) == ([2], [0, 1, 3])


# -- who is who


def test_several_processes_are_one_rank() -> None:
    """As where a launcher sets no RANK: each takes 0."""
    text = "".join(start(process(number), 0, 3, "0xe1", f"0xb{number}") for number in range(3))
    (found,) = problems(text)
    assert (found.kind, found.ranks) == ("rank-twice", [[0, 0]])
    assert found.what == (
        "Processes gpu0:400, gpu0:401 and gpu0:402 claim to be rank 0, and no process claims "
        "ranks 1 and 2."
    )
    (communicator,) = described(text)
    assert (communicator.generation, communicator.seen) == (0, 1)
    assert not has_finding(communicator, "Pass their logs too")


def test_a_job_that_was_launched_twice() -> None:
    """Two processes for each rank, at the same time."""
    text = "".join(
        start(process(8 * job + rank), rank, 2, "0xe1", f"0xb{job}{rank}")
        for rank in range(2)
        for job in range(2)
    )
    (found,) = problems(text)
    assert found.what == "Ranks 0 and 1 are each claimed by several processes."
    assert "launched twice" in found.next


def test_a_second_attempt_with_the_same_id_is_a_restart() -> None:
    text = "".join(
        start(process(8 * attempt + rank), rank, 2, "0xe1", f"0xb{attempt}{rank}")
        for attempt in range(2)
        for rank in range(2)
    )
    assert [communicator.generation for communicator in described(text)] == [0, 1]
    assert "rank-twice" not in {found.kind for found in problems(text)}


def test_processes_that_disagree_on_the_number_of_ranks() -> None:
    text = "".join(start(process(rank), rank, 4, "0xe1") for rank in range(2))
    text += start(process(9), 2, 3, "0xe1")
    (found,) = problems(text)
    assert found.kind == "sizes-differ"
    assert "processes gpu0:400 and gpu0:401 passed 4 and process gpu1:409 passed 3" in found.what


# -- who failed


def test_a_process_that_says_why_it_failed_comes_before_those_that_wait() -> None:
    text = "".join(start(process(rank), rank, 4, "0xe1") for rank in range(4))
    gone = "NCCL WARN socketProgress: Connection closed by remote peer gpu0<40123>\n"
    text += "".join(f"{process(rank)} misc/socket.cc:80 {gone}" for rank in (0, 1, 2))
    text += f"{process(3)} init.cc:9 NCCL WARN Cuda failure 'out of memory'\n"
    (found,) = problems(text)
    assert found.what == (
        "Rank 3 (process gpu0:403) failed: Cuda failure 'out of memory' [the GPU's memory is "
        "full]. Ranks 0 to 2 wait for it."
    )
    assert "nvidia-smi" in found.next


# -- what comes first


def test_the_one_that_hangs_is_shown_first_of_many() -> None:
    text = ""
    for number in range(12):
        for rank in range(2):
            text += whole(rank, 2, f"0xe{number:02}", f"0xb{number:02}{rank}")
    text += whole(0, 2, "0xe99", "0xb990") + start(process(1), 1, 2, "0xe99", "0xb991")
    communicators = described(text)
    found = problems(text)
    summary = summarize_problems(found, communicators)
    result = CompareResult(ok=True, communicators=communicators, troubles=found, summary=summary)
    report = build_report(result)
    problem, advice = report.verdict
    assert problem.text.startswith("Communicator 12 (0xe99): Rank 1 is stuck while connecting")
    assert advice.label == "next"
    lines = render_full(report).splitlines()
    assert next(line for line in lines if line.startswith("# Communicator")).endswith(" 12")
    assert max(map(len, lines)) <= 100


def test_a_job_without_fault_is_said_to_be_one() -> None:
    text = "".join(whole(rank, 3, "0xe1") for rank in range(3))
    assert problems(text) == []
    assert summarize_problems([], described(text)) == (
        "All 3 ranks completed their initialization."
    )
    assert summarize_problems([], described(start(process(0), 0, 2, "0xe1"))) is None


@settings(max_examples=15)
@given(st.integers(0, 2**32))
def test_logs_with_lost_lines_can_always_be_analysed(seed: int) -> None:
    """Nested groups, lines lost, repeated or in another file: who began is not called missing."""
    chance = random.Random(seed)
    lines = "".join(whole(rank, 8, "0xe1") for rank in range(8)).splitlines(keepends=True)
    for rank in range(8):
        lines += whole(rank // 2, 4, f"0xe2{rank % 2}", f"0xb{rank}", rank).splitlines(True)
    lost = chance.choice((0.02, 0.2, 0.6))
    files = ["", ""]
    for line in lines:
        for _ in range(chance.choice((1, 1, 1, 2))):
            if chance.random() > lost:
                files[chance.random() < 0.1] += line
    communicators = described(*files)
    found = problems(*files)
    result = CompareResult(ok=True, communicators=communicators, troubles=found)
    assert render_full(build_report(result))
    for problem in found:
        assert problem.communicator is None or problem.communicator < len(communicators)
        if (
            problem.kind == "hang"
            and "never began" in problem.what
            and problem.communicator is not None
        ):
            comm_id = communicators[problem.communicator].comm_id
            for name in problem.processes:
                begun = f"{name}:"
                assert not any(
                    line.startswith(begun) and f"commId {comm_id} " in line
                    for line in "".join(files).splitlines()
                )
