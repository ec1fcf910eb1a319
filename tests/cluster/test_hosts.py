"""Runs on three hosts by a command template, and on hosts that attach."""

import secrets
import shutil
import signal
import sys
from pathlib import Path

import pytest

from emucoll.harness.results.recording import load_recording
from tests.cli.command import CHECKOUT, Commands
from tests.cluster.lab import (
    ADDRESSES,
    FORMING,
    HEAD,
    HOSTS,
    JOBS,
    NAMED_WITHIN_S,
    Lab,
    assert_ends,
    assert_same_as_alone,
)

pytestmark = pytest.mark.ci
SMALL = ("run", "-np", 48)


@pytest.mark.parametrize(("formation", "nranks"), JOBS)
def test_hosts_do_the_same_work_on_one_clock_despite_unexpected_clients(
    emucoll: Commands, lab: Lab, formation: str, nranks: int, tmp_path: Path
) -> None:
    lab.start("n3", sys.executable, "-m", "tests.cluster.strangers", ADDRESSES[HEAD], 7447)
    flags = ("--control-port", 7447, "--servers-on", "n2", "--out", tmp_path / "out")
    result = assert_same_as_alone(
        emucoll, formation, nranks, *lab.flags, *flags, prefix=lab.enter(HEAD)
    )
    assert [each["code"] for each in result["warnings"]].count("controller-strangers") == 1
    assert [host["has_servers"] for host in result["hosts"]] == [False, True, False]
    step_s = result["resolution_s"]
    assert all(0 < host["clock_uncertainty_s"] <= step_s for host in result["hosts"])
    steps = [phase["mean_s"] / step_s for phase in result["phases"] if phase["mean_s"]]
    assert steps == pytest.approx([round(each) for each in steps])
    # The hosts' clocks are 1,000 s apart. On one clock no rank leaves the barrier before all came.
    spans = load_recording(str(tmp_path / "out"))
    assert spans is not None
    barrier = spans.phase == spans.names.index("bootstrap.barrier")
    assert spans.begin[barrier].max() <= spans.end[barrier].min() + 2 * step_s
    assert spans.end.max() <= result["total_s"] + step_s < 1000


def test_the_ranks_of_an_emulated_host_meet_across_machines(emucoll: Commands, lab: Lab) -> None:
    job = "run", "-np", 43, "--formation", "host-leaders", "--allgather", "hierarchical", "--json"
    spread = emucoll(*job, "--restarts", 1, *lab.flags, prefix=lab.enter(HEAD)).document
    assert (spread["ok"], spread["wrong"]) == (True, 0)
    assert spread["hosts"][0]["ranks"] % 8, "an emulated host is divided"
    assert spread["work"]["store"]["connections"] == 2 * 6


@pytest.mark.full
@pytest.mark.parametrize(
    "flags",
    [
        "--plan nccl-2.27.7 --groups tp=8,dp=6 --group-init split",
        "--plan pytorch --restarts 2 --workers 4",
        "--allgather bruck --formation examples.tree:Tree",
        "--allgather ring-bidir-pipelined",
        "-np 2 --hop-delay 5ms",
        "--ip 6 --network fd77::/64",
        "-np 900 --network 10.77.0.0/16",
    ],
)
def test_what_else_runs(emucoll: Commands, lab: Lab, flags: str) -> None:
    for number, name in enumerate(HOSTS, 1):
        lab.shell(
            name,
            f"ip addr add fd77::{number}/64 dev eth0 nodad; ip addr add 10.77.{number}.2/16 "
            "dev eth0",
        )
        lab.shell(name, "echo 40000 40599 >/proc/sys/net/ipv4/ip_local_port_range")  # for 200 ranks
    result = emucoll(*SMALL, *flags.split(), *lab.flags, "--json", prefix=lab.enter(HEAD)).document
    assert (result["error"], result["wrong"]) == (None, 0)


@pytest.mark.full
def test_other_commands(emucoll: Commands, lab: Lab, tmp_path: Path) -> None:
    def on_hosts(*command: object) -> dict:
        ended = emucoll(*command, *lab.flags, "--json", prefix=lab.enter(HEAD), cwd=tmp_path)
        assert ended.exit_code == 0, ended.error
        return ended.document

    assert on_hosts("doctor", "-np", 30_000)["fits"]
    assert [len(each["hosts"]) for each in on_hosts("sweep", "-np", "8,16")["points"]] == [3, 3]
    assert on_hosts("profile", "-np", "16..256", "--target", 512, "--repeat", 1, "--out", "p")[
        "verdict"
    ]
    (tmp_path / "checks").mkdir()
    (tmp_path / "checks/a.toml").write_text('[[runs]]\nnp = 48\n[[gates]]\nexact = "messages"\n')
    emucoll("check", "checks/a.toml", "--update", cwd=tmp_path)
    assert on_hosts("check", "checks/a.toml")["verdict"] == "pass"
    broken = "--launcher", "false {host} {command}", "--hosts", "n1", "--json"
    ended = emucoll("check", "checks/a.toml", *broken, prefix=lab.enter(HEAD), cwd=tmp_path)
    assert (ended.exit_code, ended.error["code"]) == (2, "host-unreachable")
    assert "n1 cannot be reached" in ended.error["what"]
    program = (
        f"from emucoll.api import *; assert run(spec(np=8, launcher={lab.template!r}, "
        f"hosts={HOSTS})).hosts"
    )
    assert lab.start(HEAD, sys.executable, "-c", program).wait() == 0


@pytest.mark.full
def test_a_deadlock_across_hosts(emucoll: Commands, lab: Lab) -> None:
    command = ("run", "-np", 64, "--formation", "examples.tree:WrongParent", "--deadline", "4s")
    error = emucoll(*command, *lab.flags, "--json", prefix=lab.enter(HEAD)).error
    assert (error["stacks"]["cycle"], error["host"]) == ([5, 47, 23, 11], "n1")


@pytest.mark.full
def test_hosts_that_attach(emucoll: Commands, lab: Lab) -> None:
    def attach(name: str, secret: str):
        return lab.start(
            name,
            sys.executable,
            "-m",
            "emucoll",
            "attach",
            f"{ADDRESSES[HEAD]}:7447",
            EMUCOLL_SECRET=secret,
        )

    secret = secrets.token_hex(32)
    hosts = [attach(HEAD, secret[::-1]), *(attach(name, secret) for name in HOSTS)]
    flags = ("--launcher", "attach:3", "--control-port", 7447)
    assert_same_as_alone(
        emucoll, "tcpstore", 12_288, *flags, prefix=lab.enter(HEAD), env={"EMUCOLL_SECRET": secret}
    )
    assert [host.wait(10) for host in hosts] == [3, 0, 0, 0]
    assert "other keys" in (lab.folder / f"{HEAD}.log").read_text()


# -- losses


def test_a_silent_host_is_named(emucoll: Commands, lab: Lab) -> None:
    with emucoll.start(*FORMING, *lab.flags, prefix=lab.enter(HEAD)) as running:
        running.until(lambda: "forming" in running.err)
        lab.cut("n3")
        assert running.process.wait(3 * NAMED_WITHIN_S) == 3
        assert "host n3 was lost" in running.err


@pytest.mark.full
@pytest.mark.parametrize("host", ["n1", "n2"], ids=["of the servers", "another"])
@pytest.mark.parametrize("stage", ["forming", "gathering"])
def test_a_host_is_cut_off(emucoll: Commands, lab: Lab, stage: str, host: str) -> None:
    command = ("run", "-np", 12_288, "--allgather", "ring", *lab.flags)
    with emucoll.start(*command, prefix=lab.enter(HEAD)) as running:
        running.until(lambda: stage in running.err)
        lab.cut(host)
        assert_ends(running, lab, 3, f"host {host} was lost")


@pytest.mark.full
def test_a_host_is_cut_off_at_the_end(emucoll: Commands, lab: Lab, tmp_path: Path) -> None:
    """When all results are in, the workers of n2 take its link down as they exit."""
    (tmp_path / "last.py").write_text(
        "import atexit, os\nfrom emucoll.formation.tcpstore import TcpStoreRing\n"
        f"if os.readlink('/proc/self/ns/net') == os.readlink('{lab.folder}/n2/net'):\n"
        "    atexit.register(os.system, 'ip link set eth0 down; touch cut')\n"
    )
    command = (*SMALL, "--formation", "last:TcpStoreRing", *lab.flags)
    direct = {"EMUCOLL_DIRECT": str(tmp_path)}
    with emucoll.start(*command, prefix=lab.enter(HEAD), cwd=tmp_path, env=direct) as running:
        running.until((tmp_path / "cut").exists)
        assert_ends(running, lab, 3, "host n2 was lost while the run was shutting down")


@pytest.mark.full
@pytest.mark.parametrize("moment", ["waiting for the hosts", "forming"])
@pytest.mark.parametrize(
    ("number", "exit_code", "says"), [(signal.SIGINT, 130, "interrupted"), (signal.SIGKILL, -9, "")]
)
def test_the_controller_is_ended(
    emucoll: Commands, lab: Lab, moment: str, number: int, exit_code: int, says: str
) -> None:
    with emucoll.start(*FORMING, *lab.flags, prefix=lab.enter(HEAD)) as running:
        running.until(lambda: moment in running.err)
        running.process.send_signal(number)
        assert_ends(running, lab, exit_code, says)


# -- what is refused before ranks start


def refusal(emucoll: Commands, lab: Lab, *flags: object) -> str:
    with emucoll.start(
        *SMALL, *lab.flags, *flags, prefix=lab.enter(HEAD), cwd=lab.folder
    ) as running:
        assert running.process.wait() == 2 and "process ids" not in running.err, running.err
        return " ".join(running.err.split())


@pytest.mark.full
@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("--hosts n1,n9", "host n9 cannot be reached"),
        ("--hosts n1,n1/", "hosts n1 and n1/ both have the address 10.77.1.1"),
        ("--network 10.99.0.0/16", "no host has an address in --network 10.99.0.0/16"),
        ("--servers-on n7", "expected one of n1, n2, n3"),
        ("--hosts n2 --remote-python /no/python", "host n2 has no Python"),
        (f"--hosts n2 --remote-python {sys.base_prefix}/bin/python3", "host n2 has no emucoll"),
        ("-np 1000000", "limited by ports"),
    ],
    ids=["unknown", "one address", "network", "servers", "no python", "no emucoll", "too many"],
)
def test_what_is_refused(emucoll: Commands, lab: Lab, flags: str, says: str) -> None:
    assert says in refusal(emucoll, lab, *flags.split())


@pytest.mark.full
def test_a_program_must_be_the_same_on_all_hosts(
    emucoll: Commands, lab: Lab, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text("from steps import neighbour as main\n")
    shutil.copy(CHECKOUT / "tests/planted/startups.py", tmp_path / "steps.py")
    command = (*SMALL, "--program", "mine:main", *lab.flags, "--json")
    document = emucoll(*command, prefix=lab.enter(HEAD), cwd=tmp_path).document
    assert (len(document["hosts"]), document["work"]["store"]["requests"]) == (3, 3 * 48)

    # The hosts find another version of the module that the program imports.
    (tmp_path / "old").mkdir()
    (tmp_path / "old/steps.py").write_text("def neighbour(store, rank, world_size): pass\n")
    python = tmp_path / "python"
    python.write_text(
        f'#!/bin/sh\nPYTHONPATH={tmp_path}/old:$PYTHONPATH exec {sys.executable} "$@"\n'
    )
    python.chmod(0o755)
    refused = emucoll(*command, "--remote-python", python, prefix=lab.enter(HEAD), cwd=tmp_path)
    assert "another version of your module steps" in refused.error["what"]


@pytest.mark.full
def test_hosts_change_no_files_and_a_missing_one_is_not_blamed(
    emucoll: Commands, lab: Lab, tmp_path: Path
) -> None:
    (tmp_path / "mine.py").write_text(
        "def main(store, rank, world_size):\n"
        "    if rank == 0:\n"
        "        open('address', 'w').close()\n"
        "        store.set('written', '1')\n"
        "    store.get('written')\n"
        "    open('address').close()\n"
    )
    command = (*SMALL, "--program", "mine:main", *lab.flags, "--json")
    ended = emucoll(*command, prefix=lab.enter(HEAD), cwd=tmp_path)
    assert ended.exit_code == 4 and "cannot span hosts" in ended.error["cause"]
    assert "WARNING files-not-shared" in ended.err and not (tmp_path / "address").exists()


@pytest.mark.full
def test_another_version(emucoll: Commands, lab: Lab, tmp_path: Path) -> None:
    shutil.copytree(CHECKOUT / "emucoll", tmp_path / "emucoll")
    with (tmp_path / "emucoll/__init__.py").open("a") as source:
        source.write('__version__ = "9.9"\n')
    (tmp_path / "python").write_text(
        f'#!/bin/sh\nPYTHONPATH={tmp_path} exec {sys.executable} "$@"\n'
    )
    (tmp_path / "python").chmod(0o755)
    assert "host n1 has emucoll 9.9" in refusal(
        emucoll, lab, "--remote-python", tmp_path / "python"
    )


@pytest.mark.full
@pytest.mark.parametrize(
    ("blocked", "says"),
    [
        ("n2", "host n2 cannot connect to host n3. Open TCP ports"),
        (HEAD, "host n3 cannot reach the controller"),
    ],
)
def test_a_firewall(emucoll: Commands, lab: Lab, blocked: str, says: str) -> None:
    lab.shell("n3", f"ip neigh add {ADDRESSES[blocked]} lladdr 02:00:00:00:00:99 dev eth0")
    assert says in refusal(emucoll, lab)


@pytest.mark.full
def test_a_launcher_that_only_echoes(emucoll: Commands, lab: Lab) -> None:
    said = refusal(emucoll, lab, "--launcher", "sh -c 'head -n 1' {host} {command}")
    assert "Try the launcher by hand" in said and '"credentials":"… … …"' in said


@pytest.mark.full
def test_a_path_that_breaks_during_the_run(emucoll: Commands, lab: Lab) -> None:
    command = (*SMALL, "--start-skew", "ranks:20=4s", "--deadline", "8s", *lab.flags)
    with emucoll.start(*command, prefix=lab.enter(HEAD)) as running:
        running.until(lambda: "forming" in running.err)
        lab.shell("n2", f"ip neigh replace {ADDRESSES['n3']} lladdr 02:00:00:00:00:99 dev eth0")
        assert running.process.wait() == 3
        assert "host n2 cannot connect to host n3, although it could" in " ".join(
            running.err.split()
        )


@pytest.mark.full
def test_a_sweep_stops_at_a_bad_host(emucoll: Commands, lab: Lab, tmp_path: Path) -> None:
    command = ("sweep", "-np", "8,16", *lab.flags, "--hosts", "n1,n9")
    with emucoll.start(*command, prefix=lab.enter(HEAD), cwd=tmp_path) as running:
        assert running.process.wait() == 2
        running.nothing_left(3 * NAMED_WITHIN_S)


@pytest.mark.full
def test_one_of_several_runs_waits_for_ports(emucoll: Commands, lab: Lab) -> None:
    lab.shell("n1", "echo 40000 40599 >/proc/sys/net/ipv4/ip_local_port_range")  # for 200 ranks
    command = ("run", "-np", 150, *lab.flags, "--hosts", "n1")
    with emucoll.start(*command, "--start-skew", "ranks:0=1h", prefix=lab.enter(HEAD)) as holder:
        holder.until(lambda: "forming" in holder.err)
        with emucoll.start(*command, "--repeat", 2, prefix=lab.enter(HEAD)) as waiting:
            waiting.until(lambda: "waiting for ports" in waiting.err)
            holder.process.send_signal(signal.SIGINT)
            assert waiting.process.wait() == 0


@pytest.mark.full
def test_untrusted_compiled_code_on_the_hosts_is_reported_once(emucoll: Commands, lab: Lab) -> None:
    file = lab.folder / "cache/emucoll/loop.machine"
    file.parent.mkdir(parents=True)
    file.touch()
    file.chmod(0o666)
    launcher = f"env XDG_CACHE_HOME={lab.folder}/cache {lab.template}"
    flags = ("--launcher", launcher, "--hosts", "n1:8,n2:8", "--json")
    ended = emucoll("run", "-np", 32, *flags, prefix=lab.enter(HEAD))
    assert ended.exit_code == 0 and ended.err.count("untrusted-cache") == 1
    assert ended.warnings["untrusted-cache"].startswith(f"Host n1: The compiled code in {file}")
