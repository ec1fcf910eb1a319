"""A mistake in a user's policy is reported with its line, and Ctrl-C never passes for a verdict."""

import inspect
import signal

import pytest

from tests.cli.command import Commands, send
from tests.cli.in_process import in_process
from tests.planted import policies

JOB = ("--replicas", 3, "--ranks-per-replica", 1, "--steps", 3, "--step-time", "10ms")


def policy(name: str) -> tuple[str, str]:
    return "--policy", f"tests.planted.policies:{name}"


def place_of_mistake(name: str) -> str:
    lines, first = inspect.getsourcelines(getattr(policies, name))
    offset = next(index for index, line in enumerate(lines) if "# fails here" in line)
    return f"policies.py:{first + offset}"


@pytest.mark.parametrize("name", ["raises", "exits", "returns_nothing", "returns_ids"])
def test_a_failing_policy_is_a_violation(emucoll: Commands, name: str) -> None:
    fuzzed = emucoll("ft", "fuzz", "--seeds", 1, *policy(name), "--json")
    assert fuzzed.exit_code == 1
    [violation] = fuzzed.document["violations"]
    assert place_of_mistake(name) in violation["what"]


def test_only_the_reproducing_command_is_piped_without_a_hash() -> None:
    lines = in_process("ft", "fuzz", "--seeds", 2, *policy("raises")).out.decode().splitlines()
    [command] = [line for line in lines if not line.startswith("#")]
    assert command.startswith(" emucoll ft run ")
    assert any(line.startswith("# FAILED   A check failed in 2 of 2 jobs") for line in lines[-2:])


@pytest.mark.full
@pytest.mark.parametrize(("name", "seeds"), [("loops", 1000), ("sleeps", 1)])
def test_a_policy_that_does_not_return_ends_the_fuzzing(
    emucoll: Commands, name: str, seeds: int
) -> None:
    fuzzed = emucoll("ft", "fuzz", "--seeds", seeds, *policy(name), "--json")
    assert (fuzzed.exit_code, fuzzed.document["schedules"]) == (1, 1)
    [violation] = fuzzed.document["violations"]
    assert "did not return" in violation["what"]
    assert place_of_mistake(name) in violation["what"]


@pytest.mark.full
@pytest.mark.parametrize("name", ["exits", "loops"])
def test_a_failing_policys_line_is_named_over_sockets(emucoll: Commands, name: str) -> None:
    failed = emucoll("ft", "run", *JOB, *policy(name), "--json")
    assert failed.exit_code == 3
    assert place_of_mistake(name) in failed.error["what"]


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "command",
    [("fuzz", "--seeds", 1), ("run", *JOB, "--world", "virtual", "--spares", "0,1")],
    ids=["fuzz", "choices"],
)
def test_ctrl_c_is_no_verdict(emucoll: Commands, command: tuple[object, ...]) -> None:
    with emucoll.start("ft", *command, *policy("loops"), "--json") as running:
        running.until(lambda: "looping" in running.err)
        send(running.process.pid, signal.SIGINT)
        ended = running.end()
    assert ended.exit_code == 130
    assert "interrupted" in ended.error["what"]


@pytest.mark.ci
def test_what_a_policy_prints_stays_out_of_the_result(emucoll: Commands) -> None:
    fuzzed = emucoll("ft", "fuzz", "--seeds", 26, "--steps", 2, *policy("prints"), "--json")
    assert fuzzed.document["schedules"] == 26
