"""The diagnosis is about how the job ended: not about an earlier attempt, or a survived error."""

from pathlib import Path

import pytest

from emucoll.harness.diagnosis.diagnose.report import finding_statements
from tests.unit.diagnosis.diagnose.stderr_lines import (
    blamed,
    completed_inits,
    diagnose_lines,
    first_exit,
    root_cause,
    timeout,
    traceback,
)

OOM = "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 1.00 GiB."
CLOSED = "RuntimeError: [gloo/transport/tcp/pair.cc:5] Connection closed by peer [10.0.0.7]:99"
TIME_LIMIT = "slurmstepd: error: *** JOB 5 ON n1 CANCELLED AT 2027-07-05T18:00:00 DUE TO TIME LIMIT"
FINISHED = "2027-07-05 17:00:00,000 INFO Training completed"
LAUNCHERS_REPORTS = [
    root_cause(1, 1),
    first_exit(1),
    "srun: error: n1: task 1: Exited with exit code 1",
    "Primary job  terminated normally, but 1 process returned\n  Process name: [[7,1],1]",
    "[2027-07-05 12:20:00,1] [ERROR] [launch.py:3] ['x'] exits with return code = 1",
    "[rank: 1] Child process with PID 77 terminated with code 1. Forcefully terminating",
    "command terminated with exit code 1",
]


def steps(hour: int | None, first: int = 0) -> list[str]:
    """Return three steps of training, with times unless `hour` is None."""
    stamp = "" if hour is None else "2027-07-05 {hour}:0{minute}:00,000 INFO "
    return [stamp.format(hour=hour, minute=i) + f"step {first + i} loss 0.5" for i in range(3)]


def test_a_log_that_just_ends_is_quoted_at_its_last_step(tmp_path: Path) -> None:
    of_pytorch = "[rank0]:[W705 11:00:00.0 ProcessGroupNCCL.cpp:4] using GPU 0 to perform barrier"
    result = diagnose_lines(tmp_path, of_pytorch, steps(11))
    assert blamed(result) == ("unknown", []) and "progress and no error" in str(result.summary)
    assert [line.text for line in result.lines] == steps(11)[-1:]


@pytest.mark.parametrize("report", LAUNCHERS_REPORTS)
def test_only_the_last_attempt_is_blamed(report: str, tmp_path: Path) -> None:
    earlier = steps(11), traceback(1, "KeyError: 'a'"), report, steps(13)
    result = diagnose_lines(tmp_path, *earlier, traceback(2, OOM))
    assert (blamed(result), result.culprits[0].certain) == (("crash", [2]), True)
    assert [warning.code for warning in result.warnings] == ["restarted"]
    assert any("KeyError" in text for text in result.evidence)
    result = diagnose_lines(tmp_path, *earlier, TIME_LIMIT)
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]
    assert blamed(diagnose_lines(tmp_path, *earlier, FINISHED)) == ("healthy", [])
    assert blamed(diagnose_lines(tmp_path, *earlier)) == ("unknown", [])


@pytest.mark.parametrize(
    "between",
    [
        root_cause(1, 1, time="12:00:00"),
        first_exit(1),
        "[default] Worker group FAILED. 2/3 attempts left; will restart worker group",
        TIME_LIMIT.replace("18:00", "12:00") + "\nW0705 12:15:00.1 9 run.py:1] Setting "
        "OMP_NUM_THREADS environment variable for each process",
    ],
)
def test_attempts_without_any_step(between: str, tmp_path: Path) -> None:
    last = traceback(2, "KeyError: 'a'"), first_exit(2), root_cause(2, 1)
    result = diagnose_lines(tmp_path, traceback(1, OOM), between, *last)
    assert (blamed(result), result.culprits[0].cause) == (("crash", [2]), "KeyError: 'a'")


def test_every_attempt_fails_in_the_same_way(tmp_path: Path) -> None:
    attempt = f"{traceback(1, OOM)}\nsrun: error: n1: task 1: Exited with exit code 1"
    result = diagnose_lines(tmp_path, [attempt] * 5)
    assert (result.culprits[0].signature, result.lines[0].line) == ("gpu-memory", 24)


@pytest.mark.parametrize("report", LAUNCHERS_REPORTS)
@pytest.mark.parametrize("hour", [None, 11])
def test_buffered_steps_after_a_crash_are_no_restart(
    report: str, hour: int | None, tmp_path: Path
) -> None:
    report = report.replace(first_exit(1), f"{first_exit(1)}\n{root_cause(1, 1)}")
    parts = steps(hour and 10), traceback(1, OOM), report, steps(hour, first=3), "Training finished"
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("crash", [1])


def test_the_logs_of_two_hosts_in_one_file_are_one_attempt(tmp_path: Path) -> None:
    start = "Setting OMP_NUM_THREADS environment variable for each process"
    second = start, steps(11), traceback(5, CLOSED), root_cause(5, 1, "n2", "12:30:00")
    result = diagnose_lines(tmp_path, start, traceback(1, OOM), root_cause(1, 1), *second)
    assert (blamed(result), result.warnings) == (("crash", [1]), [])


def test_a_restart_on_one_host_dates_the_errors_of_another(tmp_path: Path) -> None:
    other = f"{traceback(5, OOM)}\n{first_exit(1)}"
    parts = traceback(1, CLOSED), first_exit(1), steps(13), FINISHED
    result = diagnose_lines(tmp_path, *parts, other=other)
    assert (result.outcome, "out of memory" in result.summary) == ("healthy", True)


def test_torchruns_folders_tell_the_attempts_apart(tmp_path: Path) -> None:
    for attempt, rank in enumerate((1, 2)):
        (folder := tmp_path / f"attempt_{attempt}" / str(rank)).mkdir(parents=True)
        (folder / "stderr.log").write_text(traceback(rank, OOM) + "\n")
    assert blamed(diagnose_lines(tmp_path)) == ("crash", [2])


def test_an_earlier_attempts_initialization_does_not_hang(tmp_path: Path) -> None:
    started = [line for line in completed_inits(4).split("\n") if "START" in line][:3]
    again = completed_inits(4).replace("n1:", "n2:").replace("0x77", "0x88")
    parts = started, root_cause(3, -9), steps(13), again, traceback(2, OOM)
    (culprit,) = diagnose_lines(tmp_path, *parts).culprits
    assert (culprit.ranks, culprit.hosts, culprit.certain) == ([2], ["n2"], True)


@pytest.mark.parametrize(
    "error",
    [
        traceback(None, OOM, function="step"),
        "2027-07-05 12:00:00,000 ERROR too large\n" + traceback(None, OOM),
        "2027-07-05 12:00:00,000 ERROR could not save: No space left on device",
        "[2027-07-05 12:00:00] n1:1:2 [0] x.cc:1 NCCL WARN Cuda failure 2 'out of memory'",
    ],
)
def test_an_error_that_training_goes_on_after(error: str, tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, error, steps(13), FINISHED)
    assert (blamed(result), "survived" in result.summary) == (("healthy", []), True)
    result = diagnose_lines(tmp_path, error, steps(13), TIME_LIMIT)
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]
    hang = map(timeout, (0, 1, 3)), root_cause(0, -6)
    assert blamed(diagnose_lines(tmp_path, error, steps(13), *hang)) == ("hang", [2])
    assert blamed(diagnose_lines(tmp_path, error, steps(None))) == ("unknown", [])


@pytest.mark.parametrize(
    "parts",
    [
        (steps(11), traceback(None, OOM, function="step"), FINISHED),
        (traceback(None, OOM), steps(11), FINISHED),
        (steps(11), "Training completed at 12:00"),
        (["step 1/100 loss 3", "step 2/100 loss 2"], FINISHED),
        (steps(11), FINISHED, steps(18)),
        (steps(11), FINISHED, "srun: error: n1: task 0: Exited with exit code 1"),
        (steps(11), FINISHED, "ERROR could not save the model"),
    ],
)
def test_the_words_of_success_alone_are_not_health(parts: tuple[str], tmp_path: Path) -> None:
    assert diagnose_lines(tmp_path, *parts).outcome != "healthy"


def test_errors_while_the_scheduler_ends_the_job_are_no_cause(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, TIME_LIMIT, traceback(1, "OSError: handler failed"))
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]


@pytest.mark.parametrize("length", [10, 1500, 9000])
@pytest.mark.parametrize("message", [TIME_LIMIT, " PBS: job killed: walltime 9 exceeded limit 8"])
def test_a_message_behind_an_unfinished_line(length: int, message: str, tmp_path: Path) -> None:
    prefix = "INFO " if "slurm" in message else ""
    result = diagnose_lines(tmp_path, prefix + "x=1 | " * (length // 6) + message)
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]


@pytest.mark.parametrize(("exits", "outcome"), [(2, "healthy"), (1, "unknown")])
def test_deepspeed_must_report_success_for_every_process(
    exits: int, outcome: str, tmp_path: Path
) -> None:
    start = "[INFO] [launch.py:1:main] dist_world_size=2"
    noise = "[rank1]:[W705 12:00:00.1 TCPStore.cpp:1] [c10d] recvValue failed on SocketImpl"
    ends = (f"[INFO] [launch.py:2:main] Process {pid} exits successfully." for pid in range(exits))
    assert diagnose_lines(tmp_path, start, noise, ends).outcome == outcome


def test_a_restart_with_stdout_in_a_file_of_its_own(tmp_path: Path) -> None:
    stdout = "\n".join((*steps(13), FINISHED))
    result = diagnose_lines(tmp_path, traceback(1, OOM), first_exit(1), stdout=stdout)
    assert (result.outcome, "restarted" in result.summary) == ("healthy", True)


def test_a_process_dies_of_an_error_that_it_has_often_survived(tmp_path: Path) -> None:
    warning = "[2027-07-05 {}:00:00] n1:501:2 [0] x.cc:1 NCCL WARN Cuda failure 2 'out of memory'"
    survived = (line for hour in (10, 12, 14) for line in (warning.format(hour), *steps(hour + 1)))
    result = diagnose_lines(tmp_path, survived, warning.format(16))
    assert (result.outcome, result.culprits[0].since) == ("crash", "07-05 16:00:00")


def test_an_old_error_does_not_date_a_crash(tmp_path: Path) -> None:
    old = "2027-07-05 09:00:00,000 ERROR could not save: No space left on device"
    parts = old, steps(10), traceback(1, OOM), steps(11, first=3)
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("crash", [1])


def test_steps_in_the_schedulers_grace_period_are_no_restart(tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, TIME_LIMIT, steps(18))
    assert [culprit.signature for culprit in result.culprits] == ["time-limit"]


def test_a_rank_that_goes_on_while_the_others_time_out_is_no_restart(tmp_path: Path) -> None:
    evaluation = (f"2027-07-05 12:10:{10 * i},000 INFO eval step {i}" for i in (1, 2, 3))
    result = diagnose_lines(tmp_path, map(timeout, (1, 2, 3)), evaluation, root_cause(1, -6))
    assert (blamed(result), result.warnings) == (("hang", [0]), [])


BANNER = "Setting OMP_NUM_THREADS environment variable for each process"
HANGUP = "torch.distributed.elastic.multiprocessing.api.SignalException: Process 9 got signal: 1"
SPAWN_FAILED = "spawn.ProcessRaisedException:\n-- Process 0 terminated with the following error:"


@pytest.mark.parametrize("report", [root_cause(1, 1), LAUNCHERS_REPORTS[4], HANGUP])
def test_a_new_cause_after_further_steps_is_a_new_attempt(report: str, tmp_path: Path) -> None:
    earlier = [] if report == HANGUP else [traceback(1, OOM)]
    result = diagnose_lines(tmp_path, earlier, report, steps(None), traceback(2, "KeyError: 'a'"))
    assert (blamed(result), result.culprits[0].cause) == (("crash", [2]), "KeyError: 'a'")
    result = diagnose_lines(tmp_path, earlier, report, steps(None), HANGUP)
    assert [culprit.signature for culprit in result.culprits] == ["hangup"]


def test_a_rank_that_has_ended_raises_no_further_exception(tmp_path: Path) -> None:
    last = traceback(1, "KeyError: 'a'")
    result = diagnose_lines(tmp_path, traceback(1, OOM), root_cause(1, 1), last)
    assert [culprit.cause for culprit in result.culprits] == ["KeyError: 'a'"]
    assert not diagnose_lines(tmp_path, root_cause(1, 1), last).warnings


def test_the_same_error_after_buffered_steps_is_no_new_attempt(tmp_path: Path) -> None:
    parts = traceback(0, OOM), LAUNCHERS_REPORTS[4], steps(None), traceback(1, OOM)
    assert blamed(diagnose_lines(tmp_path, *parts)) == ("crash", [0, 1])


def test_another_hosts_error_after_its_buffered_steps_is_no_new_attempt(tmp_path: Path) -> None:
    second = steps(None), traceback(5, "KeyError: 'a'"), root_cause(5, 1, "n2")
    assert not diagnose_lines(tmp_path, traceback(1, OOM), root_cause(1, 1), *second).warnings


@pytest.mark.parametrize("start", [BANNER, "nohup: ignoring input", "GPU available: True (cuda)"])
def test_a_launchers_first_line_after_an_exit_begins_an_attempt(start: str, tmp_path: Path) -> None:
    parts = traceback(None, OOM), "Killed", start, traceback(None, "KeyError: 'a'")
    assert [culprit.cause for culprit in diagnose_lines(tmp_path, *parts).culprits] == [
        "KeyError: 'a'"
    ]


def test_steps_cannot_belong_to_an_attempt_whose_port_was_taken(tmp_path: Path) -> None:
    error = traceback(None, "torch.distributed.DistNetworkError: Address already in use")
    result = diagnose_lines(tmp_path, SPAWN_FAILED, error, steps(11), FINISHED)
    assert (result.outcome, "port" in result.summary) == ("healthy", True)


def test_of_many_different_exceptions_the_last_counts(tmp_path: Path) -> None:
    errors = OOM, "KeyError: 'a'", "NameError: b", "TypeError: c", "ValueError: d"
    (culprit,) = diagnose_lines(tmp_path, (traceback(None, text) for text in errors)).culprits
    assert (culprit.cause, culprit.certain) == ("ValueError: d", False)


@pytest.mark.parametrize(
    "parts",
    [
        (BANNER, steps(None), "Training complete!"),
        (steps(None), "2027-07-05 12:00:00 - LOGS - Training took 00:11:26.73"),
        (steps(None), "[after training is done]", "Evaluating iter 1/10", "Evaluating iter 2/10"),
        (steps(None), "wandb:      train_runtime 350.35"),
        (
            "[n1:5] PMIX ERROR: ERROR in file gds_ds12_lock_pthread.c",
            "# Out of bounds values : 0 OK",
        ),
        ("Job 'raysubmit_a1' succeeded",),
    ],
)
def test_signs_of_a_finished_job(parts: tuple[str], tmp_path: Path) -> None:
    assert diagnose_lines(tmp_path, *parts).outcome == "healthy"


@pytest.mark.parametrize(
    "parts",
    [
        (BANNER, steps(None), "Interrupted, saving the model", "Training time 0:11:26"),
        ("# Out of bounds values : 0 OK", "# nThread 1 nGpus 1 minBytes 8"),
        ("[INFO] [runner.py:5:main] cmd = python -m deepspeed.launcher.launch", steps(None)),
    ],
)
def test_a_job_that_has_not_finished_is_unknown(parts: tuple[str], tmp_path: Path) -> None:
    result = diagnose_lines(tmp_path, *parts)
    assert (result.ok, result.outcome) == (True, "unknown")


@pytest.mark.parametrize("count", [2, 3])
def test_each_of_several_steps_that_crash_alike_is_one_attempt(tmp_path: Path, count: int) -> None:
    def step(number: int) -> list[str]:
        return [
            *(traceback(rank, "AssertionError") for rank in range(4)),
            "srun: error: n2: task 3: Exited with exit code 1",
            f"srun: Terminating StepId=5.{number}",
            f"slurmstepd: error: *** STEP 5.{number} ON n1 CANCELLED AT 2027-07-05T18:0{number}:00 "
            "DUE TO TASK FAILURE ***",
            "srun: error: n2: task 2: Terminated",
            "srun: error: n1: tasks 0-1: Terminated",
        ]

    result = diagnose_lines(tmp_path, *map(step, range(count)))
    assert blamed(result) == ("crash", [0, 1, 2, 3])
    shown = (line.text for line in finding_statements(result) if line.label == "evidence")
    history = [sentence for sentence in shown if "attempt" in sentence]
    assert len(history) == count - 1
    assert all("AssertionError" in sentence for sentence in history)
    assert count == 2 or "restarted 2 times" in history[0]
