"""Each command once as users start it: the installed script, in a new interpreter.

Most other tests fork their commands from a process that has imported all of emucoll, or call them
in their own. That would hide a missing import, or a mistake in the start and the exit.
"""

import os
import secrets
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll.harness.cli.commands import COMMANDS
from tests.cli.command import CHECKOUT, PATIENCE_S, Commands

SCRIPT = Path(sys.executable).with_name("emucoll")
VIRTUAL = "--world virtual --cluster ethernet-64"
EXAMPLES = {
    "run -np 8": '"emucoll.run/1"',
    "profile -np 4,8 --target 16 --steps 1 --repeat 1 --no-sample": '"emucoll.profile/1"',
    "check small.toml": '"emucoll.check/1"',
    "project --plan ncclx -np 16 --cluster ethernet-64 --draws 0": '"emucoll.project/1"',
    f"diagnose {CHECKOUT}/examples/failed-job.log": '"emucoll.diagnose/1"',
    "report run": "report.html",
    "doctor -np 8": '"emucoll.doctor/1"',
    f"sweep -np 4,8 --repeat 1 {VIRTUAL}": '"emucoll.sweep/1"',
    "compare run run": '"same"',
    "runs --in sweep": "tcpstore",
    "show tcpstore-ring-pipelined-16-1222b48f.1 --in sweep": '"emucoll.run/1"',
    "export --perfetto run.trace --from run": "run.trace",
    "ft run --replicas 2 --ranks-per-replica 1 --steps 2 --world virtual": '"emucoll.ft/1"',
    "ett --profile ft-hsdp-98k --monte-carlo 0": '"emucoll.ett/1"',
    "lab --seeds 1 -np 64": '"emucoll.lab/1"',
    f"calibrate --from-logs {CHECKOUT}/examples/logs/late-node --out mine.toml": "mine.toml",
    "validate --regime latency-bound --formation tcpstore --allgather ring --repeat 1 "
    "--calibration host-old.toml": '"emucoll.validate/1"',
    "gallery": "elastic",
    "plans": "nccl-2.27.7",
    "formations": "tcpstore",
    "allgathers": "ring-pipelined",
    "clusters": "ethernet-64",
}
"""A call of each command that needs no other beside it, and a part of the JSON that it prints."""
CASES = [  # `validate` needs runs that are long enough to be timed
    pytest.param(example, marks=pytest.mark.ci) if example.startswith("validate") else example
    for example in EXAMPLES
]
CHECK = '[[runs]]\nnp = 4\n\n[[gates]]\nexact = "store.requests"\nat-most = 20\n'


def run_script(*words: object, **options: object) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        [SCRIPT, *map(str, words)], capture_output=True, text=True, timeout=PATIENCE_S, **options
    )
    assert "Traceback" not in done.stderr, done.stderr
    return done


def test_no_command_is_missing() -> None:
    assert {example.split()[0] for example in EXAMPLES} | {"history", "stacks", "attach"} == set(
        COMMANDS
    )


@pytest.mark.usefixtures("state")
@pytest.mark.parametrize("example", CASES, ids=lambda example: example.split()[0])
def test_the_command_prints_its_result(example: str, tmp_path: Path) -> None:
    stored = shutil.copytree(CHECKOUT / "tests/released/98e21c2", tmp_path / "stored")
    (stored / "small.toml").write_text(CHECK)
    done = run_script(*example.split(), "--json", cwd=stored)
    # The stored costs are those of another machine, so `validate` may be unable to decide.
    assert done.returncode in ((0, 4) if example.startswith("validate") else (0,)), done.stdout
    assert EXAMPLES[example] in done.stdout


@pytest.mark.usefixtures("state")
def test_history_shows_the_runs_that_were_kept(emucoll: Commands) -> None:
    assert emucoll("run", "-np", 4, *VIRTUAL.split()).exit_code == 0
    done = run_script("history", "--json")
    assert (done.returncode, '"emucoll.history/1"' in done.stdout) == (0, True)


@pytest.mark.ci
def test_stacks_shows_the_ranks_of_a_running_command(emucoll: Commands) -> None:
    with emucoll.start("run", "-np", 4, "--inject", "rank=3:never-start") as running:
        running.published_pids()
        running.until(lambda: "never-started" in run_script("stacks", running.process.pid).stdout)
        running.process.send_signal(signal.SIGTERM)
        assert running.end().exit_code == 130


@pytest.mark.ci
def test_attach_gives_up_on_a_controller_that_does_not_answer() -> None:
    """tests/cluster has the hosts that are needed to attach to a real one."""
    with socket.socket() as not_listening:
        not_listening.bind(("127.0.0.1", 0))
        address = f"127.0.0.1:{not_listening.getsockname()[1]}"
        environment = os.environ | {"EMUCOLL_SECRET": secrets.token_hex(32)}
        done = run_script("attach", address, "--launch-timeout", "200ms", env=environment)
    assert (done.returncode, address in done.stderr) == (3, True), done.stderr
