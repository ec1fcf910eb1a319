"""The first cause of a crash is told apart from its victims, from stderr and dmesg."""

from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import (
    blamed,
    completed_inits,
    diagnose_lines,
    dump_signal,
    in_world,
    root_cause,
    timeout,
    traceback,
)

OOM = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 1.00 GiB."
CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:5] Connection closed by peer [10.0.0.7]:99"
ECC = "watchdog thread terminated with exception: CUDA error: uncorrectable ECC error encountered"


def rdma_error(peer: str) -> str:
    return f"NET/IB: Got completion from peer {peer}<5> with status=12 opcode=0 len=0"


def test_the_answer_has_cause_host_victims_and_line(tmp_path: Path) -> None:
    parts = "step 1\r50%\r100%", traceback(3, OOM), map(timeout, range(3)), root_cause(3, 1, "n9")
    result = diagnose_lines(tmp_path, *parts)
    (culprit,) = result.culprits
    assert (result.outcome, result.verdict, result.victims) == ("crash", "hang", [0, 1, 2])
    assert (culprit.ranks, culprit.hosts, culprit.signature) == ([3], ["n9"], "gpu-memory")
    assert "out of memory" in culprit.cause and "micro-batch" in result.next
    assert (result.lines[0].line, result.lines[0].text) == (5, f"[rank3]: {OOM}")
    assert [(state.state, state.ranks) for state in result.states] == [
        ("failed", [[3, 3]]),
        ("waiting", [[0, 2]]),
    ]


def test_the_timeline_begins_when_the_ranks_began_to_wait(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, in_world(2, ECC, "12:09:01"), timeout(0), timeout(1))
    assert [(moment.state, moment.ranks, round(moment.first_s)) for moment in result.timeline] == [
        ("waiting", [[0, 1]], 0),
        ("failed", [[2, 2]], 1),
        ("waiting", [[0, 1]], 60),
    ]


@pytest.mark.parametrize(
    "prefix",
    [
        "[rank11]: ",
        "[rank3]:[rank11]: ",
        "[default3]:[rank11]: ",
        " 1: [rank11]: ",
        "gpu-02: [rank11]: ",
        "2027-07-05T12:00:00.123Z stderr F [rank11]: ",
        "\x1b[36m(Worker pid=7, ip=10.0.0.2)\x1b[0m [rank11]: ",
        "<some collector> [rank11]: ",
        " 40%|####      | 4/10 [00:04<00:06][rank11]: ",
        "[1,11]<stderr>:",
        "11: ",
    ],
)
def test_launchers_prefixes(prefix: str, tmp_path: Path) -> None:
    lines = (prefix + line for line in traceback(None, "KeyError: 'x'").split("\n"))
    assert blamed(diagnose_lines(tmp_path, lines)) == ("crash", [11])


@pytest.mark.parametrize("reverse", [False, True])
def test_root_causes_of_several_hosts_are_ordered_by_time(reverse: bool, tmp_path: Path) -> None:
    hosts = [
        root_cause(6, -9, "n2", "12:00:00"),
        traceback(0, "EngineError: nobody knows this one") + "\n" + root_cause(0, 1, "n1"),
        traceback(9, CLOSED) + "\n" + root_cause(9, 1, "n3", "12:00:01"),
    ]
    result = diagnose_lines(tmp_path, hosts[::-1] if reverse else hosts)
    assert (blamed(result), result.culprits[0].hosts) == (("crash", [6]), ["n2"])
    assert any("Rank 0 also failed later" in sentence for sentence in result.evidence)


def test_errors_around_new_year(tmp_path: Path) -> None:
    old = in_world(1, ECC, "23:59:50").replace("E705", "E1231")
    new = in_world(0, ECC.replace("uncorrectable ECC", "unknown"), "00:00:20")
    assert blamed(diagnose_lines(tmp_path, new.replace("E705", "E101"), old)) == ("crash", [1])


def test_an_error_after_a_ranks_own_timeout_is_no_cause(tmp_path: Path) -> None:
    late_error = traceback(1, "RuntimeError: CUDA error: unspecified launch failure")
    parts = map(timeout, (0, 1, 3)), late_error, root_cause(0, -6)
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("hang", [2])


def test_the_first_to_exit_after_a_dump_signal_is_a_bystander(tmp_path: Path) -> None:
    signals = (dump_signal(rank, 7, 7, origin=3) for rank in range(3))
    result = diagnose_lines(tmp_path, signals, root_cause(1, 1))
    assert (blamed(result), "Rank 3" in result.summary) == (("hang", []), True)


def test_a_traceback_without_a_rank_gets_that_of_the_exit(tmp_path: Path) -> None:
    parts = traceback(None, "ImportError: no x"), traceback(None, CLOSED), root_cause(2, 1)
    (culprit,) = diagnose_lines(tmp_path, *parts).culprits
    assert (culprit.ranks, culprit.cause) == ([2], "ImportError: no x")


def test_an_error_without_a_rank_is_that_of_the_silent_rank(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, traceback(None, OOM), map(timeout, (0, 1, 3)))
    assert (blamed(result), result.culprits[0].certain) == (("crash", [2]), False)


def test_the_same_error_on_many_ranks_is_one_cause(tmp_path: Path) -> None:
    errors = (traceback(rank, f"OSError: no file shard_{rank}") for rank in range(4))
    (culprit,) = diagnose_lines(tmp_path, errors).culprits
    assert culprit.ranks == [0, 1, 2, 3]


def test_a_handler_that_fails_after_a_lost_peer_is_a_victim(tmp_path: Path) -> None:
    chain = "\n[rank0]: During handling of the above exception, another exception occurred:\n"
    victim = traceback(0, CLOSED) + chain + traceback(0, "OSError: cannot save")
    assert blamed(diagnose_lines(tmp_path, victim, traceback(1, "KeyError: 3"))) == ("crash", [1])


@pytest.mark.parametrize(
    ("line", "ranks", "cause"),
    [
        ("srun: error: n4: task 6: Segmentation fault (core dumped)", [6], "SIGSEGV"),
        ("srun: error: n4: tasks 4-5: Out Of Memory", [4, 5], "OOM killer"),
        (
            "mpirun noticed that process rank 3 with PID 0 on node n4 exited on signal 9",
            [3],
            "KILL",
        ),
        ("ProcessExitedException: process 2 terminated with signal SIGBUS", [2], "SIGBUS"),
        ("[rank: 1] Child process with PID 77 terminated with code -9. Forcefully", [1], "KILL"),
        ("[ERROR] [launch.py:3:sigkill_handler] ['x'] exits with return code = -11", [], "SIGSEGV"),
        ("MPI_ABORT was invoked on rank 2 in communicator MPI_COMM_WORLD", [2], "an error"),
        ("command terminated with exit code 137", [], "SIGKILL"),
        (root_cause(5, 3), [5], "code 3"),
        (root_cause(5, -6), [5], "SIGABRT"),
    ],
)
def test_exits(line: str, ranks: list[int], cause: str, tmp_path: Path) -> None:
    (culprit,) = diagnose_lines(tmp_path, line).culprits
    assert (culprit.ranks, cause in culprit.cause) == (ranks, True)


def test_tasks_of_srun_are_no_ranks_under_torchrun(tmp_path: Path) -> None:
    lines = (f"1: {line}" for line in root_cause(6, -11).split("\n"))
    result = diagnose_lines(tmp_path, lines, "srun: error: n1: task 1: Exited with exit code 1")
    assert blamed(result) == ("crash", [6])


def test_the_time_limit_explains_what_follows_it(tmp_path: Path) -> None:
    limit = "slurmstepd: error: *** JOB 5 ON n1 CANCELLED AT 2027-07-05T12:19:00 DUE TO TIME LIMIT"
    result = diagnose_lines(tmp_path, limit, traceback(0, CLOSED), root_cause(1, -9))
    assert (blamed(result), "time limit" in result.summary) == (("crash", []), True)


@pytest.mark.parametrize(
    ("line", "certain"),
    [
        ("[9.000001] NVRM: Xid (PCI:0000:3a:00): 48, pid=502, name=python, DBE", True),
        ("[9.000001] NVRM: Xid (PCI:0000:3a:00): 79, pid='<unknown>', name=<unknown>", False),
        ("Jul  5 12:00:00 n1 kernel: Out of memory: Killed process 502 (python)", True),
        ("[9.000001] amdgpu 0000:3a:00.0: amdgpu: GPU reset begin!", False),
    ],
)
def test_the_kernels_log_is_linked_to_a_rank(line: str, certain: bool, tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, completed_inits(4), dmesg=line)
    assert (blamed(result), result.culprits[0].certain) == (("crash", [2]), certain)
    assert result.lines[0].text == line


def test_an_old_xid_of_another_process_does_not_outrank_an_exception(tmp_path: Path) -> None:
    old = "[9.000001] NVRM: Xid (PCI:0000:ff:00): 31, pid=1, name=other"
    result = diagnose_lines(tmp_path, completed_inits(4), traceback(1, "KeyError: 3"), dmesg=old)
    assert (result.culprits[0].ranks, result.culprits[0].cause) == ([1], "KeyError: 3")


def test_the_peer_that_everybody_names(tmp_path: Path) -> None:
    warnings = [
        f"{host}:1:2 [0] net_ib.cc:1 NCCL WARN {rdma_error(peer)}"
        for host, peer in (("n1", "10.0.0.3"), ("n2", "10.0.0.3"), ("n3", "10.0.0.1"))
    ]
    address = "n3:1:1 [0] NCCL INFO Bootstrap: Using eth0:10.0.0.3<0>"
    (culprit,) = diagnose_lines(tmp_path, address, warnings).culprits
    assert (culprit.kind, culprit.hosts, culprit.certain) == ("network", ["n3"], False)


@pytest.mark.parametrize(
    ("last_error", "ranks", "hosts"),
    [(rdma_error("10.0.0.3"), [], ["10.0.0.3"]), ("Cuda failure 2 'out of memory'", [6], [])],
)
def test_nccls_last_error_decides(
    last_error: str, ranks: list[int], hosts: list[str], tmp_path: Path
) -> None:
    error = "torch.distributed.DistBackendError: NCCL error in: x.cpp:1, unhandled system error"
    text = traceback(6, f"{error}\nncclSystemError: System call failed.\nLast error:\n{last_error}")
    (culprit,) = diagnose_lines(tmp_path, text).culprits
    assert (culprit.ranks, culprit.hosts) == (ranks, hosts)


@pytest.mark.parametrize(
    "text",
    [
        "ERROR:root:could not log\n" + traceback(None, "OSError: no", function="log"),
        "ERROR:root:no flash_attn\n" + traceback(None, "ImportError: no"),
        traceback(None, "ImportError: no") + "\nstep done" * 40,
        "Exception ignored in: <function x>\n" + traceback(None, "KeyError: 1"),
        "[rank1]:W0705 12:00:00.1 1 run.py:1] CUDA out of memory, skipping this batch",
        "n1:501:7 [1] x.cc:1 NCCL WARN something that nobody knows",
        "[rank1]:[E705 12:00:00.1 x.cpp:1] something that nobody knows",
        "run.py FAILED",
        "[9.1] watchdog: BUG: soft lockup - CPU#3 stuck for 22s!",
        "thread 'main' panicked at lib.rs:1:1:",
    ],
)
def test_an_unexplained_error_is_neither_health_nor_a_culprit(text: str, tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, text, completed_inits(2))
    assert (blamed(result), bool(result.lines)) == (("unknown", []), True)


def test_warnings_are_healthy_and_an_unread_file_is_not(tmp_path: Path) -> None:
    warnings = (
        "run.py:3: FutureWarning: this will raise an error",
        "step 3: error_rate 0.1, timeout=600, failures: 0",
        "n1:500:500 [0] misc/ibvwrap.cc:63 NCCL WARN Failed to open libibverbs.so[.1]",
        "[W705 12:00:00.1 socket.cpp:1] hostname of the client socket cannot be retrieved",
    )
    assert diagnose_lines(tmp_path, warnings, completed_inits(2)).outcome == "healthy"
    (tmp_path / "more.zst").write_bytes(b"(\xb5/\xfd....")
    result = diagnose_lines(tmp_path, warnings, completed_inits(2))
    assert (result.outcome, "more.zst" in result.summary) == ("unknown", True)


def test_a_caught_exception_does_not_hide_a_hang(tmp_path: Path) -> None:
    caught = traceback(None, "OSError: no", function="log")
    parts = caught, map(timeout, (0, 1, 3)), root_cause(0, -6)
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("hang", [2])


def test_an_old_line_of_the_kernel_is_no_cause(tmp_path: Path) -> None:
    old = "[Mon Jul  5 09:00:00 2027] Out of memory: Killed process 502 (browser)"
    result = diagnose_lines(tmp_path, completed_inits(4), map(timeout, (0, 1, 2)), dmesg=old)
    assert blamed(result) == ("hang", [3])


def test_a_rank_that_waits_after_its_exception_has_survived_it(tmp_path: Path) -> None:
    parts = traceback(0, "OSError: upload failed"), map(timeout, (0, 1, 2)), dump_signal(3, 8, 8)
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("hang", [3])


def test_an_unknown_timeout_is_not_certain(tmp_path: Path) -> None:
    (culprit,) = diagnose_lines(tmp_path, traceback(0, "TimeoutError: RPC timed out")).culprits
    assert (culprit.ranks, culprit.certain) == ([0], False)


def test_all_ranks_print_the_checkpoint_error_of_one(tmp_path: Path) -> None:
    error = (
        "api.CheckpointException: CheckpointException ranks:dict_keys([2])\n"
        "Traceback (most recent call last): (RANK 2)\nOSError: No space left on device"
    )
    result = diagnose_lines(tmp_path, (traceback(rank, error) for rank in range(4)))
    assert (blamed(result), result.culprits[0].signature) == (("crash", [2]), "disk-full")


def test_a_restart_is_mentioned(tmp_path: Path) -> None:
    restart = "[default] Worker group FAILED. 2/3 attempts left; will restart worker group"
    result = diagnose_lines(tmp_path, traceback(1, OOM), restart, traceback(0, "KeyError: 1"))
    assert [warning.code for warning in result.warnings] == ["restarted"]


def test_a_step_that_slurm_cancels_after_a_failure(tmp_path: Path) -> None:
    cancelled = "slurmstepd: error: *** STEP 5.1 ON n1 CANCELLED AT 2027-07-05T12:19:00 ***"
    result = diagnose_lines(tmp_path, traceback(1, CLOSED), cancelled)
    assert (result.culprits[0].kind, result.culprits[0].hosts) == ("peer-lost", ["10.0.0.7"])


def test_an_error_whose_line_is_cut_off_is_not_certain(tmp_path: Path) -> None:
    (tmp_path / "cut.log").write_text(traceback(0, CLOSED)[:-50])
    assert not diagnose_lines(tmp_path).culprits[0].certain
