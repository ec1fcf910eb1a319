"""Whose an error is, if all ranks have it, or if its line names no rank."""

from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import (
    blamed,
    completed_inits,
    diagnose_lines,
    first_exit,
    in_world,
    root_cause,
    timeout,
    traceback,
)

OOM = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 1.00 GiB."
DEAD_WORKER = (
    "(raylet) A worker died or was killed while executing a task by an unexpected system error. "
    "Worker IP address: 10.1.0.4 Worker port: 1 Worker PID: 90 Worker exit type: SYSTEM_ERROR"
)


def copies(count: int, function: str = "<module>") -> list[str]:
    return [traceback(None, f"OSError: no shard_{i} at 0x7f{i}a", function) for i in range(count)]


def ray_task(error: str, pid: int, address: str) -> str:
    return (
        f"ray.exceptions.RayTaskError({error}): ray::Actor.step() (pid={pid}, ip={address})\n"
        '  File "/job/actor.py", line 5, in step\n    work()'
    )


@pytest.mark.parametrize("function", ["<module>", "step"])
@pytest.mark.parametrize(
    "report",
    [
        "".join(f"Sending process {500 + rank} closing signal SIGTERM\n" for rank in (0, 1, 3))
        + f"{first_exit(2)}\n{root_cause(2, 1)}",
        "".join(f"[launch.py:3:sigkill_handler] Killing subprocess {pid}\n" for pid in range(5, 9))
        + "[ERROR] [launch.py:3:sigkill_handler] ['x'] exits with return code = 1",
        "srun: error: n2: tasks 2-3: Exited with exit code 1\n"
        "srun: error: n1: tasks 0-1: Exited with exit code 1",
        "Initializing distributed: GLOBAL_RANK: 0, MEMBER: 1/4\n"
        "[rank: 1] Child process with PID 77 terminated with code 1. Forcefully terminating",
        "world_size=4\nPrimary job  terminated normally\n  Process name: [[7,1],2]",
    ],
)
def test_an_unlabelled_error_of_every_process(report: str, function: str, tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, copies(4, function), report)
    assert (blamed(result), "no single rank" in result.summary) == (("crash", [0, 1, 2, 3]), True)
    assert "OSError" in result.culprits[0].cause


def test_the_launchers_first_exit_does_not_stand_for_many_processes(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, copies(8), "  Process name: [[7,1],5]")
    assert (blamed(result), result.summary.startswith("8 processes")) == (("crash", []), True)


def test_ranks_whose_output_is_filtered_exit_alike(tmp_path: Path) -> None:
    others = "\n".join(root_cause(rank, 1).split("\n", 2)[2] for rank in (1, 2, 3))
    result = diagnose_lines(tmp_path, traceback(0, OOM), others, root_cause(0, 1))
    assert (blamed(result), result.culprits[0].certain) == (("crash", [0, 1, 2, 3]), False)


def test_two_of_four_ranks_are_not_all(tmp_path: Path) -> None:
    stops = (f"Sending process {pid} closing signal SIGTERM" for pid in (501, 502, 503))
    result = diagnose_lines(tmp_path, traceback(0, OOM), traceback(1, OOM), stops, root_cause(0, 1))
    assert (blamed(result), "no single rank" in result.summary) == (("crash", [0, 1]), False)


@pytest.mark.parametrize(("nranks", "failing"), [(4, 4), (4, 2), (300, 300)])
def test_ranks_that_fail_alike_in_an_initialization(
    nranks: int, failing: int, tmp_path: Path
) -> None:
    started = [line for line in completed_inits(nranks).split("\n") if "START" in line]
    warnings = (
        f"n1:{500 + rank}:{600 + rank} [0] ib.cc:1 NCCL WARN Call to ibv_reg_mr failed"
        for rank in range(failing)
    )
    result = diagnose_lines(tmp_path, started, warnings)
    assert blamed(result) == ("crash", list(range(failing)))
    assert result.victims == list(range(failing, nranks))


def test_all_tasks_exit_after_a_message_of_no_known_form(tmp_path: Path) -> None:
    exits = (f"srun: error: n{task}: task {task}: Exited with exit code 2" for task in (2, 0, 1))
    result = diagnose_lines(tmp_path, "0: unable to read the mesh", "0: 3 s elapsed", exits)
    assert (blamed(result), "read the mesh" in result.summary) == (("crash", [0, 1, 2]), True)


@pytest.mark.parametrize("stuck", [(1,), (1, 2)])
def test_a_stuck_watchdog_does_not_own_an_unlabelled_error(
    stuck: tuple[int], tmp_path: Path
) -> None:
    lines = [in_world(rank, "watchdog got stuck for 480 seconds") for rank in stuck] * 9
    parts = traceback(None, "OSError: Disk quota exceeded", "save"), lines, root_cause(1, -6)
    (culprit,) = diagnose_lines(tmp_path, *parts).culprits
    assert (culprit.ranks, culprit.signature, culprit.certain) == ([], "disk-full", False)


def test_a_different_size_is_named_although_a_rank_is_silent(tmp_path: Path) -> None:
    lines = (timeout(rank, sizes="3, 3" if rank == 2 else "9, 9") for rank in (0, 2, 3, 4, 5))
    result = diagnose_lines(tmp_path, lines)
    assert (blamed(result), result.culprits[0].kind) == (("hang", [2]), "other-size")
    assert any(text.startswith("Rank 1 ") for text in result.evidence)


def test_several_ranks_with_another_size_may_be_a_subgroup(tmp_path: Path) -> None:
    lines = (timeout(rank, sizes="3, 3" if rank < 2 else "9, 9") for rank in (0, 1, 3, 4, 5, 6))
    result = diagnose_lines(tmp_path, lines)
    assert (blamed(result), "with 3 elements" in result.evidence[0]) == (("hang", [2]), True)


@pytest.mark.parametrize("error", ["\nValueError: no reward", ""])
def test_rays_innermost_task_has_the_error(error: str, tmp_path: Path) -> None:
    outer = traceback(None, ray_task("ValueError", 7, "10.1.0.1"), "main")
    result = diagnose_lines(tmp_path, outer, ray_task("ValueError", 90, "10.1.0.4") + error)
    (culprit,) = result.culprits
    assert (culprit.hosts, "ValueError" in culprit.cause) == (["10.1.0.4"], True)


@pytest.mark.parametrize("notice", [DEAD_WORKER, "ray runs"])
def test_a_ray_workers_error_explains_the_drivers(notice: str, tmp_path: Path) -> None:
    lines = traceback(None, "KeyError: 'x'", "setup").split("\n")
    worker = (f"(Actor pid=90, ip=10.1.0.4) {line}" for line in lines)
    driver = traceback(None, "ray.exceptions.ActorDiedError: The actor died unexpectedly")
    (culprit,) = diagnose_lines(tmp_path, worker, notice, driver).culprits
    assert (culprit.hosts, culprit.cause) == (["10.1.0.4"], "KeyError: 'x'")


def test_a_dead_ray_worker_explains_the_drivers_error(tmp_path: Path) -> None:
    (culprit,) = diagnose_lines(tmp_path, DEAD_WORKER, traceback(None, "AssertionError")).culprits
    assert (culprit.hosts, culprit.signature) == (["10.1.0.4"], "ray-worker-died")


def test_an_error_in_a_handler_does_not_hide_the_first(tmp_path: Path) -> None:
    chain = "\n[rank0]: During handling of the above exception, another exception occurred:\n"
    text = traceback(0, "KeyError: 'lr'") + chain + traceback(0, "TypeError: cannot log")
    cause = diagnose_lines(tmp_path, text).culprits[0].cause
    assert "KeyError: 'lr'" in cause and "TypeError" in cause


@pytest.mark.parametrize("fields", ["nvmlDev 0", "busId 1b000"])
@pytest.mark.parametrize("prefix", ["n1:{0}:{0} ", ""])
def test_init_lines_of_old_releases_and_without_hosts(
    fields: str, prefix: str, tmp_path: Path
) -> None:
    """The forms are those of init.cc in NCCL 2.4 and 2.14."""
    line = prefix + "[{0}] NCCL INFO comm 0x7f{0} rank {0} nranks 4 cudaDev {0} {1} - Init COMPLETE"
    result = diagnose_lines(tmp_path, (line.format(rank, fields) for rank in range(4)))
    assert (result.outcome, result.nranks, result.warnings) == ("healthy", 4, [])


def test_mpirun_names_one_of_several_processes_that_crash(tmp_path: Path) -> None:
    crashes = (f"[n{pid % 2}:{pid}] Signal: Segmentation fault (11)" for pid in range(70, 74))
    notice = "mpirun noticed that process rank 3 with PID 0 on node n1 exited on signal 11"
    result = diagnose_lines(tmp_path, crashes, notice)
    assert (blamed(result), result.summary.startswith("4 processes")) == (("crash", []), True)


def test_an_error_of_several_ranks_outranks_a_signal_beside_it(tmp_path: Path) -> None:
    errors = (traceback(rank, "KeyError: 'labels'") for rank in (0, 1))
    assert blamed(diagnose_lines(tmp_path, errors, root_cause(3, -7))) == ("crash", [0, 1])


def test_all_ranks_reject_the_command_line(tmp_path: Path) -> None:
    errors = ["run.py: error: unrecognized arguments: --fast"] * 2
    kills = (f"[INFO] [launch.py:3:sigkill_handler] Killing subprocess {pid}" for pid in (7, 8))
    ending = "[ERROR] [launch.py:3:sigkill_handler] ['x'] exits with return code = 2"
    assert blamed(diagnose_lines(tmp_path, errors, kills, ending)) == ("crash", [0, 1])


def rejects_arguments(host: int, program: str = "run.py") -> list[str]:
    """Return argparse's error from a host's four ranks, as `srun -l torchrun --tee 3` labels it."""
    error = f"{program}: error: unrecognized arguments: --fast"
    return [f"{host}: [default{local_rank}]:{error}" for local_rank in range(4)]


def report_of(host: int) -> list[str]:
    report = root_cause(4 * host, 2, f"n{host}")
    return [f"{host}: {line}" for line in report.splitlines()]


@pytest.mark.parametrize("program", ["run.py", "trainer"])
def test_hosts_without_a_report_share_the_error(program: str, tmp_path: Path) -> None:
    errors = [line for host in range(3) for line in rejects_arguments(host, program)]
    result = diagnose_lines(tmp_path, errors, report_of(1))
    assert (blamed(result), result.summary.startswith("12 processes")) == (("crash", []), True)


def test_the_end_of_the_job_does_not_excuse_the_same_error(tmp_path: Path) -> None:
    cancelled = "slurmstepd: error: *** JOB 1 ON n0 CANCELLED AT 2027-07-05T12:19:00 ***"
    first, later = rejects_arguments(0), rejects_arguments(1)
    result = diagnose_lines(tmp_path, first, cancelled, later, report_of(0), report_of(1))
    assert blamed(result) == ("crash", list(range(8)))


@pytest.mark.parametrize(
    ("last_error", "cause"),
    [
        ("Failed to initialize any NET plugin", "NCCL could not start a network plugin"),
        ("Tuner rejects the size", 'NCCL reports: invalid usage after the error "Tuner rejects'),
    ],
)
def test_nccls_last_error_outranks_its_code(last_error: str, cause: str, tmp_path: Path) -> None:
    error = (
        "torch.distributed.DistBackendError: NCCL error in: NCCLUtils.cpp:93, invalid usage (run "
        "with NCCL_DEBUG=WARN for details), NCCL version 2.29.3\nncclInvalidUsage: This usually "
        f"reflects invalid usage of NCCL library.\nLast error:\n{last_error}"
    )
    (culprit,) = diagnose_lines(tmp_path, traceback(3, error)).culprits
    assert (culprit.ranks, culprit.cause.startswith(cause)) == ([3], True)


def test_an_exit_code_of_the_programs_own_does_not_single_out_a_rank(tmp_path: Path) -> None:
    errors = [traceback(None, "RuntimeError: no mesh", function="start")] * 4
    ending = "spawn.ProcessExitedException: process 3 terminated with exit code 17"
    (culprit,) = diagnose_lines(tmp_path, errors, ending).culprits
    assert (culprit.ranks != [3], culprit.cause) == (True, "RuntimeError: no mesh")


@pytest.mark.parametrize(("time", "is_cause"), [("12:20:00", True), ("09:00:00", False)])
def test_vllms_wrappers_do_not_hide_a_workers_error(
    time: str, is_cause: bool, tmp_path: Path
) -> None:
    def logged(process: str, time: str, error: str) -> list[str]:
        lines = "It failed.", *traceback(None, error, function="main").split("\n")
        return [f"({process}) ERROR 07-05 {time} [core.py:7] {line}" for line in lines]

    result = diagnose_lines(
        tmp_path,
        logged("Worker_TP0 pid=7", time, "KeyError: 'a'"),
        logged("Worker_TP1 pid=8", time, "KeyError: 'a'"),
        logged("EngineCore pid=6", "12:20:02", "Exception: WorkerProc initialization failed due"),
        traceback(None, "RuntimeError: Engine core initialization failed. See root cause above."),
    )
    assert (result.outcome, "2 processes: KeyError" in result.summary) == ("crash", is_cause)
