"""An AllGather that is written as a coroutine, through the commands."""

import re
import resource

import pytest

from tests.cli.command import Commands
from tests.documented import CHECKOUT, file_in

VIRTUAL = ("--world", "virtual", "--cluster", "h100-roce-98k")


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    "command",
    [
        ("run", "-np", 8),
        ("doctor", "-np", 8),
        ("project", "-np", 8, "--cluster", "ethernet-64", "--draws", 0),
        # These sizes are simulated by other processes.
        pytest.param(
            ("project", "-np", 2048, "--cluster", "h100-roce-98k", "--draws", 0),
            marks=pytest.mark.full,
        ),
        pytest.param(("profile", "-np", "8,16", "--target", 32), marks=pytest.mark.full),
    ],
    ids=str,
)
def test_an_exception_is_exit_1_with_rank_and_traceback(
    emucoll: Commands, command: tuple[object, ...]
) -> None:
    flags = ("--allgather", "tests.planted.allgathers:raises", "--json")
    ended = emucoll(*command, *flags, cwd=CHECKOUT)
    error = ended.document["error"]
    assert (ended.exit_code, error["rank"]) == (1, 3)
    assert re.match(r"Traceback.*allgathers.py\", line \d+, in raises", error["evidence"], re.S)


def test_the_code_of_the_guide_is_that_of_the_examples() -> None:
    examples = (CHECKOUT / "examples" / "allgathers.py").read_text()
    shown = file_in("guides/write-an-allgather.md", "doubling.py")
    assert shown[shown.index("async def") :] in examples


@pytest.mark.full
def test_restarts_delays_and_a_killed_worker(emucoll: Commands) -> None:
    run = ("run", "-np", 20, "--workers", 2, "--allgather", "hierarchical", "--json")
    restarted = emucoll(*run, "--restarts", 2, "--hop-delay", "2ms,intra-host=1ms").document
    assert (restarted["ok"], restarted["wrong"], len(restarted["restarts"])) == (True, 0, 3)
    killed = emucoll(*run, "--inject", "worker=1:kill")
    assert (killed.exit_code, killed.document["error"]["worker"]) == (3, 1)


@pytest.mark.full
def test_a_store_with_few_descriptors_is_asked_by_a_window(emucoll: Commands) -> None:
    def limit_descriptors() -> None:
        resource.setrlimit(resource.RLIMIT_NOFILE, (400, 400))

    flags = ("-np", 400, "--allgather", "hierarchical", "--json")
    document = emucoll("run", *flags, preexec_fn=limit_descriptors).document
    assert (document["ok"], document["wrong"]) == (True, 0)
    assert "store-not-kept" in [warning["code"] for warning in document["warnings"]]
    assert document["work"]["store"]["connections"] == 400 + 399


@pytest.mark.full
def test_a_hang_shows_the_line_of_the_function(emucoll: Commands) -> None:
    flags = ("--allgather", "examples.allgathers:recursive_doubling", "--ranks-per-host", 2)
    flags += ("--record-bytes", "1MiB", "--inject", "link=0-1/2-3:cut@3ms", "--json")
    error = emucoll("run", "-np", 8, *flags, *VIRTUAL, cwd=CHECKOUT).document["error"]
    assert "await comm.sendrecv(comm.rank ^ distance, comm.have)" in [
        place["code"] for place in error["stacks"]["places"]
    ]
