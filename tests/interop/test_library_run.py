"""`run --library` with Debian's builds of NCCL. Expected values come from NCCL's source, from its
own log, or from arithmetic on the ring.
"""

import json
import re
from pathlib import Path
from typing import Any
from xml.etree import ElementTree

import pytest

from tests.cli.command import Commands
from tests.cli.conftest import emucoll as emucoll
from tests.real_nccl import debian_nccl

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]
SUITES = ["trixie", pytest.param("sid", marks=pytest.mark.full)]
RECORDS_2_22_3 = [28, 28, 8, 104, 1228]
"""Two socket addresses, a 64-bit hash, struct ncclPeerInfo and struct allGatherInfo."""
CLOUD_TOPOLOGY = """<system version="1">
  <cpu numaid="0" affinity="00000000,0000ffff" arch="x86_64" vendor="AuthenticAMD" familyid="23"
       modelid="49">
    <pci busid="ffff:ff:01.0" class="0x060400" link_speed="16 GT/s" link_width="16">
      <pci busid="000A:00:00.0" class="0x030200" link_speed="16 GT/s" link_width="16"/>
      <pci busid="0101:00:00.0" class="0x020700" link_speed="16 GT/s" link_width="16"/>
      <pci busid="000B:00:00.0" class="0x030200" link_speed="16 GT/s" link_width="16"/>
    </pci>
  </cpu>
</system>
"""
"""In the form of cloud providers' files: it only says which PCI devices are near each other."""


def run(
    emucoll: Commands, *arguments: object, suite: str = "trixie", **variables: str
) -> dict[str, Any]:
    command = ("run", "--library", debian_nccl(suite), *arguments, "--json")
    with emucoll.start(*command, env=variables) as running:
        ended = running.end(800)
    assert ended.exit_code == 0, ended.error
    return ended.document


def log_of(out: Path, rank: int) -> str:
    return (out / "nccl-logs" / f"rank-{rank}.log").read_text()


@pytest.mark.full
def test_sixteen_real_ranks(emucoll: Commands, tmp_path: Path) -> None:
    result = run(emucoll, "-np", 16, "--out", tmp_path / "out")
    library = result["library"]
    assert (library["version"], library["real_ranks"], library["channels"]) == ("2.22.3", 16, 16)
    assert library["allgathers"] == [
        {"record_bytes": size, "two_way": False} for size in RECORDS_2_22_3
    ]
    assert library["largest_direct_bytes"] == 2_562_056  # struct ncclXml with 256 nodes
    assert result["warnings"] == []
    totals = []
    for rank in range(16):
        log = log_of(tmp_path / "out", rank)
        assert re.search(rf"^host{rank // 8}:.* rank {rank} nranks 16 .*Init COMPLETE", log, re.M)
        assert " nNodes 2 localRanks 8 " in log
        totals.append(float(re.findall(r"Init timings.* total (\S+)", log)[0]))
    assert library["timers"]["total"] == pytest.approx(sum(totals) / 16, abs=0.005)
    assert sum(phase["mean_s"] for phase in result["phases"]) == pytest.approx(
        result["mean_total_s"], abs=1e-4
    )
    # The root answers each rank once, with an address, on a connection of its own.
    root = result["work"]["root"]
    assert (root["messages"], root["connections"], root["bytes"]) == (16, 16, 16 * (12 + 4 + 28))

    page = emucoll("report", tmp_path / "out", "--json").document
    assert "library" in page["sections"] and page["missing"] == []
    html = (tmp_path / "out" / "report.html").read_text()
    assert "NCCL 2.22.3 initialized" in html and "16 real ranks" in html
    diagnosis = json.loads(emucoll("diagnose", tmp_path / "out" / "nccl-logs", "--json").out)
    assert diagnosis["verdict"] in ("healthy", "late")  # on shared cores a rank may start late


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
def test_one_real_rank_among_8192(emucoll: Commands, suite: str, tmp_path: Path) -> None:
    result = run(emucoll, "-np", 8192, "--out", tmp_path / "out", suite=suite)
    library, log = result["library"], log_of(tmp_path / "out", 1)
    assert (library["real_ranks"], library["clock"], result["wrong"]) == (1, "cpu", 0)
    assert library["left_out"] == ["network", "root", "GPU"]
    assert " nRanks 8192 nNodes 1024 localRanks 8 " in log
    assert library["timings_line"] in log and "nranks 8192" in library["timings_line"]
    # NCCL's timers read the CPU clock of one thread, and the kernel's accounting has all threads.
    assert 0.8 * library["cpu_s"] < library["timers"]["total"] < 1.01 * library["cpu_s"]
    # It copies one entry for each channel and rank to the GPU.
    assert library["gpu_calls"]["cudaMemcpyAsync"] >= library["channels"] * 8192
    ring_messages = 8191 * len(library["allgathers"])
    assert ring_messages < result["work"]["ranks"]["messages"] < ring_messages + 100


@pytest.mark.full
def test_each_further_rank_costs_one_message_in_each_allgather(emucoll: Commands) -> None:
    small, large = (
        run(emucoll, "-np", nranks, "--ranks-per-host", 2, "--real", "one")["work"]["ranks"]
        for nranks in (6, 106)
    )
    assert large["messages"] - small["messages"] == 100 * 5
    assert large["bytes"] - small["bytes"] == 100 * sum(4 + size for size in RECORDS_2_22_3)
    assert large["connections"] == small["connections"]


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
@pytest.mark.parametrize(("nranks", "gpus"), [(64, 8), (5, 1), (4, 2)])
def test_one_real_rank_sees_what_all_real_ranks_do(
    emucoll: Commands, suite: str, nranks: int, gpus: int, tmp_path: Path
) -> None:
    """The impersonator learns the AllGathers from the wire, and the stand-in counts them within the
    rank. NCCL's log has the rings and trees that it has built from the records.
    """
    seen, rank = [], min(1, gpus - 1)
    for real in ("all", "one"):
        flags = ("-np", nranks, "--ranks-per-host", gpus, "--real", real, "--out", tmp_path / real)
        library = run(emucoll, *flags, suite=suite)["library"]
        graphs = re.findall(r"INFO (Trees .*|Channel \d+/.*)", log_of(tmp_path / real, rank))
        seen.append((library["allgathers"], library["channels"], graphs))
    assert seen[0] == seen[1] and all(seen[0])


@pytest.mark.full
def test_256_real_ranks(emucoll: Commands) -> None:
    library = run(emucoll, "-np", 256, "--real", "all")["library"]
    assert library["real_ranks"] == 256
    assert [gather["record_bytes"] for gather in library["allgathers"]] == RECORDS_2_22_3


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
@pytest.mark.parametrize("how", ["split", "new"])
def test_groups_are_real_communicators(
    emucoll: Commands, suite: str, how: str, tmp_path: Path
) -> None:
    flags = ("--groups", "tp=2,dp=3", "--group-init", how, "--out", tmp_path / "out")
    result = run(emucoll, "-np", 6, "--ranks-per-host", 2, *flags, suite=suite)
    assert [(group["kind"], group["count"]) for group in result["groups"]] == [("tp", 3), ("dp", 2)]
    call = "ncclCommSplit" if how == "split" else "ncclCommInitRank"
    for rank in range(6):
        completed = re.findall(
            r"(ncclComm\w+) comm \S+ rank (\d+) nranks (\d+) .*COMPLETE",
            log_of(tmp_path / "out", rank),
        )
        assert completed[1:] == [(call, str(rank % 2), "2"), (call, str(rank // 2), "3")]


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
def test_one_real_rank_splits_within_its_host(
    emucoll: Commands, suite: str, tmp_path: Path
) -> None:
    flags = ("--ranks-per-host", 4, "--groups", "tp=2,dp=*", "--out", tmp_path / "out")
    result = run(emucoll, "-np", 1024, *flags, suite=suite)
    assert [group["kind"] for group in result["groups"]] == ["tp"]
    assert [warning["code"] for warning in result["warnings"]] == ["groups-left-out"]
    assert re.search(r"Split comm \S+ rank 1 nranks 2 .*COMPLETE", log_of(tmp_path / "out", 1))


@pytest.mark.full
def test_the_users_variables_reach_the_library(emucoll: Commands) -> None:
    variables = {"NCCL_MAX_NCHANNELS": "3", "NCCL_DEBUG": "WARN", "NCCL_SOCKET_IFNAME": "eth9"}
    result = run(emucoll, "-np", 4, "--ranks-per-host", 2, **variables)
    assert result["library"]["channels"] == 3 and result["library"]["timers"]
    assert result["library"]["variables"] == {"NCCL_DEBUG": "WARN", "NCCL_MAX_NCHANNELS": "3"}
    assert [warning["code"] for warning in result["warnings"]] == ["variable-ignored"]


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
def test_a_topology_that_nccl_has_dumped(emucoll: Commands, suite: str, tmp_path: Path) -> None:
    dump = tmp_path / "host.xml"
    flags = ("-np", 8, "--ranks-per-host", 4)
    built_in = run(emucoll, *flags, suite=suite, NCCL_TOPO_DUMP_FILE=str(dump))
    assert len(ElementTree.parse(dump).findall(".//gpu")) == 4
    from_dump = run(emucoll, "-np", 8, suite=suite, NCCL_TOPO_FILE=str(dump))
    assert (from_dump["spec"]["ranks_per_host"], from_dump["warnings"]) == (4, [])
    assert from_dump["library"]["channels"] == built_in["library"]["channels"]


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
def test_a_cloud_providers_topology(emucoll: Commands, suite: str, tmp_path: Path) -> None:
    (file := tmp_path / "cloud.xml").write_text(CLOUD_TOPOLOGY)
    result = run(
        emucoll, "-np", 128, "--out", tmp_path / "out", suite=suite, NCCL_TOPO_FILE=str(file)
    )
    assert [warning["code"] for warning in result["warnings"]] == ["topology-completed"]
    log = log_of(tmp_path / "out", 1)
    assert " nNodes 64 localRanks 2 " in log and "busId b00000 " in log


@pytest.mark.full
@pytest.mark.parametrize("suite", SUITES)
def test_settings_that_would_spoil_the_figures(
    emucoll: Commands, suite: str, tmp_path: Path
) -> None:
    (conf := tmp_path / "nccl.conf").write_text("NCCL_DEBUG_SUBSYS=NET\nNCCL_COMM_BLOCKING=0\n")
    flags = ("-np", 4, "--ranks-per-host", 2, "--groups", "tp=2,dp=2", "--repeat", 2)
    result = run(emucoll, *flags, suite=suite, NCCL_CONF_FILE=str(conf), NCCL_NET_PLUGIN="absent")
    assert result["library"]["timers"] and len(result["groups"]) == 2
    assert [warning["code"] for warning in result["warnings"]] == ["other-network"]
    assert result["repeats"][1]["library_cpu_s"] == result["library"]["cpu_s"]


@pytest.mark.full
def test_without_nvls_and_on_unequal_hosts(emucoll: Commands, tmp_path: Path) -> None:
    run(emucoll, "-np", 7, "--ranks-per-host", "4,3", "--no-nvls", "--out", tmp_path / "out")
    log = log_of(tmp_path / "out", 6)
    assert " nNodes 2 localRanks 3 " in log and " 0 nvls channels" in log


@pytest.mark.full
def test_the_terminals_summary_says_what_is_left_out(emucoll: Commands) -> None:
    flags = ("-np", 128, "--ranks-per-host", 1, "--library", debian_nccl())
    text = " ".join(emucoll.on_terminal("run", *flags).out.decode().split())
    assert "NCCL 2.22.3 initialized" in text and "one real rank among 128" in text
    assert "leave out the network, the root and the GPU" in text
