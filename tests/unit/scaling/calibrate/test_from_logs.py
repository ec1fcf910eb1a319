"""`calibrate --from-logs`, with logs that this file writes in NCCL's format, and with those of
simulated jobs.
"""

import re
import shutil
import tomllib
from collections.abc import Sequence
from pathlib import Path
from statistics import NormalDist
from typing import Any

import pytest

from emucoll.errors import UsageError
from emucoll.harness.report.text import render_full
from emucoll.harness.scaling.calibrate.logs.report import build_report
from emucoll.harness.scaling.calibrate.schema import CalibrateResult
from emucoll.harness.scaling.project.projection import project
from emucoll.harness.scaling.project.spec import ProjectSpec
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.skew import LateRanks, NormalSkew, UniformSkew
from emucoll.harness.spec.units import parse_start_skew
from tests.calibration import calibrate, plant, predicted_over_true, simulate

FIRST = {"kernels": 1.5, "alloc": 0.25, "topo": 0.4, "graphs": 0.8, "connections": 0.3, "rest": 0.1}
LATER = {"kernels": 0, "alloc": 0.02, "topo": 0.1, "graphs": 0.05, "connections": 0.07, "rest": 0}
SPLIT = LATER | {"graphs": 0.2}


def write_logs(
    folder: Path,
    arrivals: Sequence[float] = (0.0,) * 16,
    between_s: float = 200e-6,
    version: str = "2.27.3",
    has_groups: bool = False,
) -> Path:
    """Write the logs of ranks on hosts of four, which come to the bootstrap at `arrivals`."""
    n = len(arrivals)
    hosts = -(-n // 4)
    # A record goes once round the ring. A hop writes and reads the size and then the record, for
    # 5 us each, and takes 15 us within a host.
    ring_s = n * 20e-6 + (n - hosts) * 15e-6 + hosts * (between_s if hosts > 1 else 15e-6)
    folder.mkdir(exist_ok=True)
    for rank, at_s in enumerate(arrivals):
        wait_s = max(arrivals) - at_s
        inits = [("ncclCommInitRankConfig", rank, n, "commId 0xabc", FIRST, wait_s + ring_s)]
        if has_groups:
            split = f"parent 0x100 splitCount 1 color {rank // 4} key {rank}"
            inits += [
                ("ncclCommInitRankConfig", rank % 2, 2, f"commId 0xd{rank // 2}", LATER, 1e-4),
                ("ncclCommSplit", rank % 4, 4, split, SPLIT | {"rest": rank % 4 / 10}, 1e-4),
            ]
        lines = [f"NCCL version {version}+cuda12.9"]
        for number, (call, own, size, identity, parts, own_ring_s) in enumerate(inits, 1):
            comm = f"comm 0x{number}00 rank {own}"
            head = f"{call} {comm} nranks {size} cudaDev {rank % 4} nvmlDev {rank % 4} busId 1000"
            bootstrap_s = own_ring_s + 0.002
            timers = (
                "kernels {kernels:.2f}, alloc {alloc:.2f}, bootstrap {bootstrap:.2f}, allgathers "
                "0.00, topo {topo:.2f}, graphs {graphs:.2f}, connections {connections:.2f}, rest "
                "{rest:.2f}"
            ).format(bootstrap=bootstrap_s, **parts)
            total_s = sum(parts.values()) + bootstrap_s
            lines += [
                f"{head} {identity} - Init START",
                f"Bootstrap timings total {bootstrap_s:.6f} (create 0.000030, send 0.000900, recv "
                f"0.000500, ring {own_ring_s:.6f}, delay 0.000000)",
                f"{comm} nRanks {size} nNodes {-(-size // 4)} localRanks 4 localRank 0 MNNVL 0",
                "12 coll channels, 12 collnet channels, 0 nvls channels, 16 p2p channels",
                f"{head} {identity} - Init COMPLETE",
                f"Init timings - {call}: rank {own} nranks {size} total {total_s:.2f} ({timers})",
            ]
        prefix = f"gpu{rank // 4}:{900 + rank}:{900 + rank} [{rank % 4}] NCCL INFO "
        (folder / f"nccl.{rank}").write_text("".join(f"{prefix}{line}\n" for line in lines))
    return folder


def drop_lines(folder: Path, *words: str, pattern: str = "*") -> None:
    for log in folder.glob(pattern):
        lines = log.read_text().splitlines(keepends=True)
        log.write_text("".join(line for line in lines if not any(word in line for word in words)))


def in_file(result: CalibrateResult) -> dict[str, Any]:
    """Return the values as a reader of the cluster file finds them."""
    assert result.file is not None
    values = find_cluster(result.file, 1).profile.values
    return {key: value.words or value.value for key, value in values.items()}


def unresolved(result: CalibrateResult) -> dict[str, str]:
    return {entry.name: entry.why for entry in result.unresolved}


def test_known_costs_come_back_for_each_kind_of_communicator(tmp_path: Path) -> None:
    result = calibrate(write_logs(tmp_path / "logs", has_groups=True), tmp_path / "mine.toml")
    values = in_file(result)
    for kind, costs in (("first_init", FIRST), ("later_init", LATER), ("split_init", SPLIT)):
        assert {timer: values[f"{kind}.{timer}"] for timer in costs} == pytest.approx(
            costs, abs=4e-3
        )
    # The plan has three rounds of 2.56 MB at 3 GB/s under `topo`, which must not count twice.
    assert values["first_init.topo"] == pytest.approx(0.4 - 3 * 2.56e6 / 3e9, abs=5e-4)
    assert (values["nccl.version"], values["nccl.channels"]) == ("2.27.3", 12)
    assert (values["gpus_per_host"], values["hosts"]) == (4, 2048)
    assert all(value.source.startswith(str(tmp_path / "logs")) for value in result.values)
    assert "start.skew" in unresolved(result)
    assert "# - start.skew: No skew is visible" in (tmp_path / "mine.toml").read_text()
    text = render_full(build_report(result))
    assert "start.skew: No skew is visible" in text.partition("the logs do not show")[2]
    assert text.endswith(f"--cluster {tmp_path / 'mine.toml'}\n")


@pytest.mark.parametrize("between_s", [30e-6, 400e-6])
def test_a_known_latency_comes_back(tmp_path: Path, between_s: float) -> None:
    logs = write_logs(tmp_path / "logs", EVEN, between_s)
    values = in_file(calibrate(logs, tmp_path / "mine.toml"))
    assert values["latency.between_hosts"] == pytest.approx(between_s, rel=0.1)


@pytest.mark.parametrize(
    ("n", "bootstrap_s", "ring_s", "allgathers_s"),
    [
        pytest.param(2, 1.1e-3, 40e-6, 0.01, id="a fast ring after slow check-ins"),
        pytest.param(8, 2.0e-3, 200e-6, 0.03, id="the same on two hosts"),
        pytest.param(4, 3.4e-3, 3.2e-3, 0.01, id="a slow ring after fast check-ins"),
    ],
)
def test_a_calibration_reproduces_the_phases_of_its_own_logs(
    tmp_path: Path, n: int, bootstrap_s: float, ring_s: float, allgathers_s: float
) -> None:
    logs = write_logs(tmp_path / "logs", [0.0] * n)
    check_in = "create 0.000020, send 0.000100, recv 0.000050"
    timings = f"total {bootstrap_s:.6f} ({check_in}, ring {ring_s:.6f}"
    for log in logs.iterdir():
        text = re.sub(r"total \S+ \(create .* ring [\d.]+", timings, log.read_text())
        log.write_text(text.replace("allgathers 0.00", f"allgathers {allgathers_s}"))
    calibrate(logs, tmp_path / "mine.toml")
    spec = ProjectSpec(plan=("nccl-2.27.7",), n=(n,), cluster=str(tmp_path / "mine.toml"), draws=0)
    (projected,) = project(spec, detailed=False).plans
    seconds = {phase.name: phase.seconds for phase in projected.phases}
    assert seconds["bootstrap"] == pytest.approx(bootstrap_s, rel=0.1)
    assert seconds["allgathers"] == pytest.approx(allgathers_s, rel=0.1)


def test_a_slow_rank_gives_a_range_and_the_others_wait_for_it(tmp_path: Path) -> None:
    logs = write_logs(tmp_path / "logs")
    for log in logs.iterdir():
        is_slow = log.name == "nccl.5"
        old, new = ("graphs 0.80", "graphs 2.40") if is_slow else ("gathers 0.00", "gathers 1.60")
        log.write_text(log.read_text().replace(old, new).replace("total 3.35", "total 4.95"))
    values = {value.name: value for value in calibrate(logs, tmp_path / "mine.toml").values}
    graphs = values["first_init.graphs"]
    assert (graphs.low, graphs.value, graphs.high) == (0.8, 0.9, 2.4)
    assert graphs.value + values["first_init.allgathers"].value == pytest.approx(2.4)


EVEN = [3 * (rank * 27 % 64 + 0.5) / 64 for rank in range(64)]
BELL = [NormalDist(5, 0.5).inv_cdf(at_s / 3) for at_s in EVEN]


@pytest.mark.ci
@pytest.mark.parametrize("held_back", [0, 24])
def test_the_distribution_of_starts_comes_back(tmp_path: Path, held_back: int) -> None:
    """`held_back` ranks came before rank 0, and waited for its unique id outside of NCCL."""
    skews = []
    for name, starts in (("even", EVEN), ("bell", BELL)):
        arrivals = [max(at_s, sorted(starts)[held_back]) for at_s in starts]
        logs = write_logs(tmp_path / name, arrivals)
        drop_lines(logs, "Bootstrap timings")
        result = calibrate(logs, tmp_path / "mine.toml")
        assert "NCCL_DEBUG_SUBSYS" in unresolved(result)["latency"]
        skews.append(parse_start_skew(in_file(result)["start.skew"]))
    even, bell = skews
    assert isinstance(even, UniformSkew) and even.high_s == pytest.approx(3, rel=0.05)
    assert isinstance(bell, NormalSkew) and bell.deviation_s == pytest.approx(0.5, rel=0.1)


def test_a_late_rank_0_is_warned_of_and_another_launch_helps(tmp_path: Path) -> None:
    jobs = tmp_path / "jobs"
    jobs.mkdir()
    codes = []
    for name, first_s in (("a", 2.8), ("b", 0.0)):
        logs = write_logs(jobs / name, [max(at_s, first_s) for at_s in EVEN])
        drop_lines(logs, "Bootstrap timings")
        for log in logs.iterdir():
            log.write_text(log.read_text().replace("0xabc", f"0xabc{name}"))
        result = calibrate(jobs, tmp_path / "mine.toml")
        codes.append([warning.code for warning in result.warnings])
    assert codes == [["other-hosts", "skew-hidden"], ["other-hosts"]]
    assert in_file(result)["start.skew"].startswith("uniform:3")


def test_a_straggler_is_no_distribution(tmp_path: Path) -> None:
    logs = write_logs(tmp_path / "logs", [7.0 if rank == 9 else rank / 100 for rank in range(16)])
    skew = in_file(calibrate(logs, tmp_path / "mine.toml"))["start.skew"]
    assert parse_start_skew(skew) == LateRanks(late_s={9: 7.0})


def test_one_host_has_no_latency_between_hosts(tmp_path: Path) -> None:
    result = calibrate(write_logs(tmp_path / "logs", [0.0] * 4), tmp_path / "mine.toml")
    assert {"latency.between_hosts", "nccl.channels", "gpus_per_host"} <= unresolved(result).keys()
    assert [warning.code for warning in result.warnings] == ["one-host"]
    assert in_file(result)["latency.between_hosts"] == pytest.approx(50e-6)  # the base's


def test_the_log_of_one_rank_gives_its_timers_alone(tmp_path: Path) -> None:
    result = calibrate(write_logs(tmp_path / "logs") / "nccl.3", tmp_path / "mine.toml")
    assert {"latency", "start.skew"} <= unresolved(result).keys()
    assert [warning.code for warning in result.warnings] == ["some-ranks", "other-hosts"]
    assert (in_file(result)["first_init.kernels"], in_file(result)["gpus_per_host"]) == (1.5, 4)


@pytest.mark.parametrize(
    ("case", "message"),
    [
        ("no timings", "NCCL_DEBUG=INFO NCCL_DEBUG_SUBSYS=INIT,BOOTSTRAP,ENV"),
        ("two releases", r"several releases of NCCL: 2\.27\.3 \(15×\), 2\.28\.9"),
        ("hung", "the job hung before it had initialized(.|\n)*emucoll diagnose"),
        ("crashed", "the job crashed before it had initialized"),
        ("one rank", "a job of one rank"),
    ],
)
def test_unusable_logs_leave_the_old_file(tmp_path: Path, case: str, message: str) -> None:
    logs = write_logs(tmp_path / "logs", [0.0] * (1 if case == "one rank" else 16))
    if case == "no timings":
        drop_lines(logs, "timings")
    elif case == "two releases":
        shutil.copy(write_logs(tmp_path / "new", version="2.28.9") / "nccl.3", logs)
    elif case != "one rank":
        drop_lines(logs, "timings", "COMPLETE", "nNodes", "channels")
        drop_lines(logs, "START", pattern="nccl.3")
    if case == "crashed":
        (logs / "stderr").write_text("[rank3]: torch.OutOfMemoryError: CUDA out of memory.\n")
    (out := tmp_path / "mine.toml").write_text("hosts = 1\n")
    with pytest.raises(UsageError, match=message):
        calibrate(logs, out)
    assert out.read_text() == "hosts = 1\n"


def test_a_crash_without_logs_of_nccl_is_not_said_to_be_early(tmp_path: Path) -> None:
    (log := tmp_path / "stderr").write_text(
        "[rank3]: torch.OutOfMemoryError: CUDA out of memory.\n"
    )
    with pytest.raises(UsageError, match="no complete `Init timings` line"):
        calibrate(log, tmp_path / "mine.toml")


def test_a_crash_after_an_old_releases_init_complete_is_not_early(tmp_path: Path) -> None:
    (log := tmp_path / "job.log").write_text(
        "n1:7:8 [0] NCCL INFO comm 0x1 rank 0 nranks 2 cudaDev 0 busId 1b000 - Init COMPLETE\n"
        "[rank0]: torch.OutOfMemoryError: CUDA out of memory.\n"
    )
    with pytest.raises(UsageError, match="no complete `Init timings` line"):
        calibrate(log, tmp_path / "mine.toml")


def test_hosts_that_differ_from_the_base_are_warned_of(tmp_path: Path) -> None:
    logs = write_logs(tmp_path / "logs")
    (base := tmp_path / "base.toml").write_text('extends = "h100-roce-16k"\ngpus_per_host = 4\n')
    for extends, is_warned in (("h100-roce-16k", True), (str(base), False)):
        result = calibrate(logs, tmp_path / "measured.toml", extends=extends)
        assert any(warning.code == "other-hosts" for warning in result.warnings) == is_warned


def test_no_file_of_the_user_is_replaced(tmp_path: Path) -> None:
    logs = write_logs(tmp_path / "logs")
    drop_lines(logs, "Bootstrap timings")
    archive = Path(shutil.make_archive(str(tmp_path / "job"), "gztar", logs))
    (base := tmp_path / "base.toml").write_text('extends = "ethernet-64"\n')
    (middle := tmp_path / "middle.toml").write_text('extends = "base.toml"\n')
    (own := tmp_path / "own.toml").write_text('extends = "ethernet-64"\n')
    outs = (logs / "nccl.2", base, middle, own)
    for source, out in ((archive, archive), *((logs, out) for out in outs)):
        before = out.read_bytes()
        with pytest.raises(UsageError, match=r"would (replace|be overwritten)"):
            calibrate(source, out, extends=str(middle))
        assert out.read_bytes() == before
    for source in (archive, logs, logs):  # an earlier calibration among the logs is no input
        result = calibrate(source, logs / "mine.toml", extends=str(middle), hosts=5000)
        assert (in_file(result)["hosts"], in_file(result)["network.bandwidth"]) == (5000, 1e9)
    assert tomllib.loads((logs / "mine.toml").read_text())["extends"] == "./../middle.toml"


@pytest.mark.ci
def test_a_simulated_job_predicts_a_larger_one(tmp_path: Path) -> None:
    ratios = predicted_over_true(tmp_path, "nccl-2.27.7", "uniform:4s", seed=1, n=384)
    assert {"bootstrap", "kernels", "graphs", "connections"} <= ratios.keys()
    assert ratios == pytest.approx(dict.fromkeys(ratios, 1.0), abs=0.2)
    values = find_cluster(str(tmp_path / "mine.toml"), 1).profile.values
    assert values["latency.between_hosts"].value == pytest.approx(300e-6, rel=0.05)
    assert values["nccl.channels"].value == 32


def test_the_groups_of_a_simulated_job_give_the_later_costs(tmp_path: Path) -> None:
    job = tmp_path / "job"
    simulate(plant(tmp_path, "uniform:0s"), "pytorch-2.15", 16, groups="tp=8,dp=2", leave=str(job))
    values = in_file(calibrate(job, tmp_path / "mine.toml"))
    later = [values[f"later_init.{timer}"] for timer in LATER]
    assert later == pytest.approx([0, 0.05, 0.2, 0.1, 0.15, 0.02], abs=0.006)
