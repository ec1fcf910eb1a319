"""What launchers, benchmarks and libraries print around a failure, or around a good end."""

from pathlib import Path

import pytest

from tests.unit.diagnosis.diagnose.stderr_lines import (
    blamed,
    completed_inits,
    diagnose_lines,
    root_cause,
    traceback,
)

TASK_FAILED = "srun: error: n2: task 1: Exited with exit code 1"
TERMINATING = "srun: Terminating job step 88.2"
STEP_CANCELLED = "slurmstepd: error: *** STEP 88.2 ON n1 CANCELLED AT 2027-07-05T12:20:00 ***"
JOB_CANCELLED = STEP_CANCELLED.replace("STEP 88.2", "JOB 88")
TEST_PASSED = "# Out of bounds values : 0 OK"
TEST_FAILED = (
    "n7: Test NCCL failure alltoall.cu:52 'unhandled system error'\n"
    " .. n7 pid 31: Test failure common.cu:600"
)


def out_of_memory(gpu: int) -> str:
    return traceback(
        None,
        "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 2.00 GiB. "
        f"GPU {gpu} has a total capacity of 79.15 GiB",
    )


def deepspeed_start(hosts: int, host: int = 0, time: str = "12:00:00") -> str:
    return (
        f"[2027-07-05 {time},5] [INFO] [launch.py:9:main] nnodes={hosts}, num_local_procs=8, "
        f"node_rank={host}"
    )


def benchmark(name: str, max_bytes: int = 64) -> str:
    return f"# Collective test starting: {name}\n# nThread 1 nGpus 1 maxBytes {max_bytes}"


@pytest.mark.parametrize(
    ("ending", "words"),
    [
        ([TERMINATING, STEP_CANCELLED], "because one had failed"),
        ([STEP_CANCELLED.replace("00 ***", "00 DUE TO TASK FAILURE ***")], "one had failed"),
        ([STEP_CANCELLED], "a failed task or a user"),
        ([JOB_CANCELLED, STEP_CANCELLED], "from outside"),
    ],
)
def test_who_cancelled_a_step(ending: list[str], words: str, tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, traceback(1, "OSError: no index"), TASK_FAILED, ending)
    assert (blamed(result), words in result.evidence[-1]) == (("crash", [1]), True)


def test_sruns_cleanup_after_a_failed_agent_is_no_stop(tmp_path: Path) -> None:
    signalled = "W0705 12:20:00.1 9 torch/distributed/elastic/api.py:7] Received 15 death signal"
    result = diagnose_lines(tmp_path, TASK_FAILED, TERMINATING, STEP_CANCELLED, signalled)
    assert [(culprit.kind, culprit.hosts) for culprit in result.culprits] == [("died", ["n2"])]


def test_srun_also_terminates_a_step_that_a_user_has_cancelled(tmp_path: Path) -> None:
    ended = "srun: error: n1: task 0: Terminated"
    result = diagnose_lines(tmp_path, STEP_CANCELLED, ended, TERMINATING)
    assert [culprit.kind for culprit in result.culprits] == ["stopped"]


@pytest.mark.parametrize(
    ("files", "place"),
    [
        (["/job/run.py", "/job/data.py", "/usr/lib/python3.12/json/decoder.py"], "/job/data.py"),
        (["/job/run.py", "/v/dist-packages/h5py/files.py", "h5py/h5f.pyx"], "/job/run.py"),
        (["/v/site-packages/a.py", "/job/hook.py", "/v/site-packages/b.py"], "/job/hook.py"),
        (["/v/bin/train", "/v/site-packages/trainer/cli.py"], "/v/site-packages/trainer/cli.py"),
    ],
)
def test_the_advice_names_the_users_frame(files: list[str], place: str, tmp_path: Path) -> None:
    frames = (f'  File "{file}", line 7, in <module>' for file in files)
    lines = "Traceback (most recent call last):", *frames, "ValueError: empty"
    result = diagnose_lines(tmp_path, (f"[rank3]: {line}" for line in lines))
    assert f"Look at {place}:7 " in (result.next or "")


@pytest.mark.parametrize(
    ("line", "outcome"),
    [
        ("wandb:   train/epoch 4", "healthy"),
        ("COMET INFO:     loss : 0.25", "healthy"),
        ("Final loss: 0.25", "healthy"),
        ("step 1 loss 0.25 best 0.2", "unknown"),
    ],
)
def test_metrics_after_the_end_of_training(line: str, outcome: str, tmp_path: Path) -> None:
    steps = "step 8 loss 0.3", "step 9 loss 0.2"
    assert diagnose_lines(tmp_path, steps, "{'train_runtime': 5.0}", line).outcome == outcome


def test_jsrun_names_a_rank(tmp_path: Path) -> None:
    notice = "ERROR:  One or more process (first noticed rank 40) terminated with signal {}"
    assert blamed(diagnose_lines(tmp_path, notice.format(7))) == ("crash", [40])
    result = diagnose_lines(tmp_path, out_of_memory(0), notice.format(11))
    assert not result.culprits[0].certain
    assert any("rank 40: segmentation fault" in text for text in result.evidence)
    result = diagnose_lines(tmp_path, notice.format(12), "TERM_RUNLIMIT: job killed")
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]


@pytest.mark.parametrize(
    ("later", "outcome"),
    [
        ([benchmark("reduce_perf"), TEST_PASSED], "crash"),
        ([benchmark("alltoall_perf", max_bytes=8), TEST_PASSED], "crash"),
        ([benchmark("reduce_perf"), TEST_FAILED, benchmark("reduce_perf"), TEST_PASSED], "crash"),
        ([benchmark("alltoall_perf"), TEST_PASSED], "healthy"),
    ],
)
def test_only_the_same_benchmark_makes_up_for_a_failure(
    later: list[str], outcome: str, tmp_path: Path
) -> None:
    result = diagnose_lines(tmp_path, benchmark("alltoall_perf"), TEST_FAILED, later)
    assert result.outcome == outcome
    assert ("finished" in (result.summary or "")) == bool(result.warnings) == (outcome == "healthy")


@pytest.mark.parametrize(
    ("start", "gpu", "ranks"),
    [
        (deepspeed_start(hosts=1), 5, [5]),
        (deepspeed_start(hosts=2), 5, []),
        (deepspeed_start(hosts=1), 0, []),
        (deepspeed_start(hosts=1), 9, []),
        ("world_size=8", 5, []),
    ],
)
def test_the_gpu_of_an_error_suggests_its_rank(
    start: str, gpu: int, ranks: list[int], tmp_path: Path
) -> None:
    (culprit,) = diagnose_lines(tmp_path, start, out_of_memory(gpu)).culprits
    assert (culprit.ranks, culprit.certain) == (ranks, False)


@pytest.mark.parametrize(
    ("hosts", "second_host", "is_restart"), [(1, 0, True), (2, 0, True), (2, 1, False)]
)
def test_a_second_launch_of_deepspeed(
    hosts: int, second_host: int, is_restart: bool, tmp_path: Path
) -> None:
    result = diagnose_lines(
        tmp_path,
        deepspeed_start(hosts),
        traceback(None, "OSError: no index"),
        "[2027-07-05 12:00:09,1] [ERROR] [launch.py:3] ['x'] exits with return code = 1",
        deepspeed_start(hosts, second_host, "12:01:00"),
        traceback(None, "OSError: no weights"),
    )
    assert [warning.code for warning in result.warnings] == ["restarted"] * is_restart
    assert result.culprits[0].cause == f"OSError: no {'weights' if is_restart else 'index'}"


def test_a_tasks_label_gives_the_host_of_its_ranks(tmp_path: Path) -> None:
    errors = "\n".join(traceback(rank, "OSError: no index") for rank in (5, 7))
    result = diagnose_lines(tmp_path, (f"1: {line}" for line in errors.split("\n")), TASK_FAILED)
    assert (blamed(result), result.culprits[0].hosts) == (("crash", [5, 7]), ["n2"])


@pytest.mark.parametrize(("other_rank", "hosts"), [(4, ["n2"]), (3, [])])
def test_torchruns_report_gives_the_host_of_lower_local_ranks(
    other_rank: int, hosts: list[str], tmp_path: Path
) -> None:
    errors = (traceback(rank, "OSError: no index") for rank in (other_rank, 6))
    assert diagnose_lines(tmp_path, errors, root_cause(6, 1, "n2")).culprits[0].hosts == hosts


def test_the_warning_is_quoted_and_not_the_cleanup(tmp_path: Path) -> None:
    started = [line for line in completed_inits(3).split("\n") if "START" in line]
    warning = "n1:502:602 [2] ib.cc:1 NCCL WARN Call to ibv_reg_mr failed"
    result = diagnose_lines(tmp_path, started, warning, "n1:502:602 [2] NCCL INFO init.cc:9 -> 2")
    assert (result.lines[0].line, result.lines[0].text) == (4, warning)


@pytest.mark.parametrize("lost_until", [" rank 1", " busId"])
def test_a_rank_that_goes_on_after_a_torn_line_is_not_stuck(
    lost_until: str, tmp_path: Path
) -> None:
    lines = completed_inits(3).split("\n")
    lines[3] = "n1:500:600 [0] NCCL INFO Tre" + lines[3][lines[3].index(lost_until) :]
    second = completed_inits(3).replace("0x10", "0x20").replace("0x77", "0x78")
    assert diagnose_lines(tmp_path, lines, second).outcome == "healthy"
