"""On a terminal, the output of every command fits its width, and breaks between words."""

import os
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

import click
import pytest

from emucoll.harness.cli.commands import commands
from tests.documented import CHECKOUT, shape_of
from tests.screen import Screen, run_on_terminal

NARROW, WIDE = 80, 1000
VIRTUAL = "--world virtual --cluster h100-roce-16k"
RUN = f"run -np 16 {VIRTUAL}"
SWEEP = f"sweep -np 2..32 --formation tcpstore,nccl-root {VIRTUAL}"
FT = "ft run --ranks-per-replica 2 --steps 9 --inject replica=1:kill@1s,back=1s --world virtual"
PROJECT = (
    "project --plan pytorch-2.13 -np 64 --groups megatron:tp=4,pp=2 --cluster h100-roce-16k "
    "--draws 0"
)
PROFILE = "profile -np 4..32 --target 256 --repeat 1 --no-sample"
CHECK_FILE = """
[[runs]]
np = [8, 16]
world = "virtual"
cluster = "h100-roce-16k"

[[gates]]
exact = ["ranks.messages"]
at-most = 10
"""
QUICK = [
    f"{RUN} --plan nccl-2.27.7 --steps 2 -v",
    f"{RUN} --inject rank=3:never-start",
    "run -np 8 --formation no-such-formation-exists-under-this-rather-long-name",
]
BROAD = [
    f"{RUN} --inject rank=3:never-start -v",
    f"{RUN} --program examples.find_neighbours:main -v",
    "allgathers",
    "attach a-controller-whose-address-is-long-and-lacks-the-colon-and-the-port",
    "calibrate --from-logs examples/logs/late-node --out a-cluster-from-the-logs.toml",
    "check check.toml --update && emucoll check check.toml",
    "clusters",
    "clusters h100-roce-16k",
    "compare examples/logs/late-node",
    f"{RUN} --out a && emucoll {RUN} --allgather ring --out b && emucoll compare a b",
    "diagnose examples/failed-job.log",
    "diagnose examples/logs/late-node",
    "doctor -np 98304",
    "ett --profile ft-hsdp-98k --monte-carlo 0 -n 16384,98304",
    "ett --profile ft-hsdp-98k --monte-carlo 0 -v",
    f"{RUN} --out a && emucoll export --perfetto a.trace --from a && emucoll report a",
    "export --goal -np 2",
    "formations",
    f"{FT} --replicas 3",
    f"{FT} --replicas 3 -v",
    f"{FT} --replicas 3,4 --heartbeat-timeout 1s,5s",
    "ft fuzz --seeds 3",
    "ft torchft --replicas 2 --ranks-per-replica 1 a-folder-in-which-torchft-is-not-installed",
    "gallery",
    "gallery elastic -np 64 --draws 0",
    f"{RUN} && emucoll history && emucoll runs && emucoll show last",
    "lab --seeds 2 -np 64",
    "plans",
    PROJECT,
    f"{PROJECT} -v",
    "stacks a-process-id-that-is-no-number-and-makes-the-message-longer-than-a-line",
    f"{SWEEP} -v",
]
USAGE_ERRORS = ("no-such-formation", "attach ", "ft torchft ", "stacks ")
"""What marks the lines that are meant to be refused."""
RUN_ONCE = ["run -np 16 -v", PROFILE, f"{PROFILE} -v", "validate --published"]
"""Two runs of these may differ in their words, or would take minutes."""


def show(arguments: str, columns: int, scratch: Path) -> Screen:
    """Run emucoll in a new folder. Its name is always the same, since the output may have it."""
    folder = scratch / "folder"
    shutil.rmtree(folder, ignore_errors=True)
    shutil.copytree(CHECKOUT / "examples", folder / "examples")
    (folder / "check.toml").write_text(CHECK_FILE)
    environment = {name: value for name, value in os.environ.items() if name != "EMUCOLL_HISTORY"}
    environment["PATH"] = f"{Path(sys.executable).parent}:{environment['PATH']}"
    environment["EMUCOLL_STATE"] = str(folder / "state")
    return run_on_terminal(["bash", "-c", f"emucoll {arguments}"], columns, folder, environment)


def words_of(text: str) -> list[str]:
    return [word for word in text.split() if word not in ("#", "##", "\\")]


def assert_fits(screen: Screen) -> None:
    assert screen.text and "Traceback (most recent call last)" not in screen.text
    too_long = [line for line in screen.text.splitlines() if len(line) > NARROW]
    assert [line for line in too_long if len(words_of(line)) > 1] == []


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "arguments", [*QUICK, *(pytest.param(line, marks=pytest.mark.full) for line in BROAD)]
)
def test_a_narrow_terminal_shows_the_words_of_a_wide_one(arguments: str, tmp_path: Path) -> None:
    narrow, wide = (show(arguments, columns, tmp_path) for columns in (NARROW, WIDE))
    assert_fits(narrow)
    assert narrow.exit_code == wide.exit_code
    assert (narrow.exit_code == 2) == any(word in arguments for word in USAGE_ERRORS)
    # A table that is split repeats its first columns, and has its words in another order.
    assert set(words_of(shape_of(narrow.text))) == set(words_of(shape_of(wide.text)))


@pytest.mark.full
@pytest.mark.parametrize("arguments", RUN_ONCE)
def test_measured_and_slow_output_fits(arguments: str, tmp_path: Path) -> None:
    screen = show(arguments, NARROW, tmp_path)
    assert_fits(screen)
    assert screen.exit_code == 0


def test_no_command_is_missing() -> None:
    lines = [f"emucoll {arguments} " for arguments in (*QUICK, *BROAD, *RUN_ONCE)]
    context = click.Context(commands, **commands.context_settings)
    for name in commands.list_commands(context):
        command = commands.get_command(context, name)
        subcommands = command.commands if isinstance(command, click.Group) else [""]
        for call in (f"emucoll {name} {subcommand}".rstrip() for subcommand in subcommands):
            assert any(f"{call} " in line for line in lines), call


@pytest.mark.full
def test_json_and_files_on_a_terminal_stay_valid(tmp_path: Path) -> None:
    for arguments in ("formations --json", "export --goal -np 4"):
        piped = subprocess.check_output([sys.executable, "-m", "emucoll", *arguments.split()])
        assert show(arguments, 30, tmp_path).text.rstrip() == piped.decode().rstrip()
    template = show("clusters h100-roce-16k", 40, tmp_path).text
    bandwidth = {"value": "12.5GB", "low": "12.5GB", "high": "50GB", "assumption": "see above"}
    link = {"link_bandwidth": bandwidth}  # a file does not inherit it
    assert tomllib.loads(template) == {"extends": "h100-roce-16k", "network": link}
