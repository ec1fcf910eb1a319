"""Three real torchft replicas lose one, and `emucoll ft run` loses one beside them: both stand
still for equally long. And real replicas that drift apart, as the guide to timeouts shows.
"""

import json
import signal
import subprocess
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from itertools import pairwise
from pathlib import Path
from statistics import median
from typing import NamedTuple

import pytest

from emucoll.harness.runtime.external.torchft import Lighthouse, run_torchft_server
from tests.cli.command import Commands
from tests.interop.fetch import TORCHFT, FetchError, fetch_python_with_torchft, fetch_torchft

pytestmark = [pytest.mark.ci, pytest.mark.timeout(600)]

REPLICAS = Path(__file__).with_name("torchft_replicas.py")
TOLERANCE = 0.2
TRIES = 3
"""A busy machine may hold up either side."""
MOST_STEPS = 5
"""Until then replicas that are going to diverge have done so."""


class Kept(NamedTuple):
    """A step that a real replica has kept."""

    replica: int
    step: int
    at_s: float
    together: int
    """Replicas in its view."""
    epoch: int
    weights: list[float]


class Job(NamedTuple):
    """What real replicas are to do."""

    replicas: int
    required: int
    step_time_s: float
    join_timeout_s: float = 60.0
    heartbeat_timeout_s: float = 5.0
    collective_timeout_s: float = 60.0
    late_s: Sequence[float] = (0.0, 0.0, 0.0)
    """How long after the others each replica starts."""
    signal: int | None = None
    """What the last replica sends itself, when the others count on it. If the first one is killed,
    one of the others waits for the whole collective timeout: gloo tells it nothing.
    """


@pytest.fixture(scope="module")
def python() -> str:
    """An interpreter that can import torch and torchft."""
    try:
        return str(fetch_python_with_torchft())
    except FetchError as error:
        pytest.skip(str(error))


@pytest.fixture
def emucoll(tmp_path: Path) -> Commands:
    return Commands(tmp_path)


@contextmanager
def trained(job: Job, python: str) -> Iterator[Iterator[Kept]]:
    """The steps that real replicas keep. With the `with` they end."""
    lighthouse = Lighthouse(job.required, job.join_timeout_s, job.heartbeat_timeout_s)
    with run_torchft_server(str(fetch_torchft(TORCHFT[0])), lighthouse) as coordinator:
        asked = [
            {
                "replica": replica,
                "min_replicas": job.required,
                "lighthouse": str(coordinator.address),
                "step_time_s": job.step_time_s,
                "collective_timeout_s": job.collective_timeout_s,
                "late_s": job.late_s[replica],
                "signal": job.signal if replica == job.replicas - 1 else None,
                "signal_at_step": 5,
            }
            for replica in range(job.replicas)
        ]
        with subprocess.Popen(
            [python, str(REPLICAS), json.dumps(asked)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.DEVNULL,
        ) as process:
            assert process.stdin is not None and process.stdout is not None
            with closing(process.stdin):  # which ends the replicas
                yield (Kept(**json.loads(line)) for line in process.stdout)


def real_stall_s(job: Job, python: str) -> float:
    """How much longer than others the step took in which the last replica was lost."""
    found: list[Kept] = []
    were_all = False
    with trained(job, python) as kept:
        for each in kept:
            found.append(each)
            were_all = were_all or each.together == job.replicas
            if were_all and each.together < job.replicas:
                break
        else:
            pytest.fail("the replicas ended")
    assert not differing(found)
    times = sorted(min(each.at_s for each in found if each.step == step) for step in steps(found))
    lengths = [after - before for before, after in pairwise(times)]
    return max(lengths) - median(lengths)


def steps(kept: Sequence[Kept]) -> set[int]:
    """That somebody has kept."""
    return {each.step for each in kept}


def differing(kept: Sequence[Kept]) -> set[int]:
    """Steps after which replicas had different weights."""
    states = {(each.step, *each.weights) for each in kept}
    return {step for step in steps(kept) if sum(step == each[0] for each in states) > 1}


@pytest.mark.full
@pytest.mark.parametrize(
    ("what", "collective_timeout_s"),
    [("kill", 2.0), ("pause", 2.0), ("kill", 10.0), ("pause", 10.0)],
)
def test_a_lost_replica_costs_the_same(
    emucoll: Commands, python: str, what: str, collective_timeout_s: float
) -> None:
    """A killed one closes its connections, and the others wait for the heartbeat timeout; for one
    that stands still they wait until their collective gives up.
    """
    job = Job(
        replicas=3,
        required=2,
        step_time_s=0.1,
        heartbeat_timeout_s=1.0,
        collective_timeout_s=collective_timeout_s,
        signal=signal.SIGKILL if what == "kill" else signal.SIGSTOP,
    )
    flags = (
        *("--replicas", job.replicas, "--ranks-per-replica", 1, "--min-replicas", job.required),
        *("--steps", 20, "--step-time", job.step_time_s),
        *("--heartbeat-timeout", job.heartbeat_timeout_s),
        *("--collective-timeout", job.collective_timeout_s),
        *("--inject", f"replica=2:{what}@1s", "--json"),
    )
    coordinators = ["builtin"]
    if what == "kill":
        coordinators.append(f"torchft:{fetch_torchft(TORCHFT[0])}")
    found = []
    for _ in range(TRIES):
        with ExitStack() as stack:
            beside = [
                stack.enter_context(
                    emucoll.start(
                        *("ft", "run", *flags, "--coordinator", each),
                        in_fork=each == "builtin",  # which is faster, and takes one at a time
                    )
                )
                for each in coordinators
            ]
            real_s = real_stall_s(job, python)
            failures = [each.end().document["failures"] for each in beside]
        emulated_s = [failure["stall_s"] for [failure] in failures]
        found.append((real_s, emulated_s))
        if all(abs(each - real_s) <= TOLERANCE * real_s for each in emulated_s):
            return
    pytest.fail(f"stalls of real replicas, and of emulated ones: {found}")


@pytest.mark.full
def test_late_replicas_diverge(python: str) -> None:
    """With a join timeout below a step, those who are late train on by themselves, and every step
    is kept.
    """
    job = Job(
        replicas=5,
        required=2,
        step_time_s=1.5,
        join_timeout_s=0.2,
        late_s=(0.0, 0.0, 0.85, 0.85, 0.85),
    )
    for _ in range(TRIES):
        found: list[Kept] = []
        with trained(job, python) as kept:
            for each in kept:
                found.append(each)
                if differing(found):
                    return
                if each.step > MOST_STEPS:
                    break
    pytest.fail(f"replicas had the same weights after each step: {found}")
