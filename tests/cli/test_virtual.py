"""`emucoll run --world virtual`: the same counts as over TCP, times of a modelled cluster."""

from pathlib import Path
from typing import Any

import pytest

from tests.cli.command import CHECKOUT, Commands
from tests.cli.in_process import in_process, refusal

VIRTUAL = ("--world", "virtual", "--cluster", "ethernet-64", "--json")
CLUSTER = (CHECKOUT / "profiles" / "clusters" / "ethernet-64.toml").read_text()


def sent(document: dict[str, Any]) -> dict[str, tuple[int, ...]]:
    """By role, what does not depend on time."""
    names = ("messages", "bytes", "connections", "requests")
    return {
        role: tuple(work[name] for name in names)
        for role, work in document["work"].items()
        if work is not None and role != "controller"
    }


def groups_without_times(document: dict[str, Any]) -> list[dict[str, Any]]:
    return [{**group, "seconds": None} for group in document["groups"]]


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    "flags",
    [
        ("--plan", "pytorch"),
        ("--formation", "nccl-root-2.22", "--allgather", "bruck"),
        ("--groups", "tp=8,pp=2,dp=2", "--group-init", "split"),
        *(
            pytest.param(flags, marks=pytest.mark.full)
            for flags in (
                ("--plan", "nccl-2.22.3"),
                ("--plan", "nccl-2.28.9+multiroot", "--roots", 3),
                ("--plan", "ncclx"),
                ("--allgather", "ring-bidir-headerless", "--record-bytes", 5000),
                ("--groups", "tp=8,pp=2,dp=2", "--group-init", "new"),
                ("--groups", "tp=8,pp=2,dp=2", "--group-init", "ncclx"),
            )
        ),
    ],
    ids=str,
)
def test_it_sends_what_is_sent_over_tcp(emucoll: Commands, flags: tuple[object, ...]) -> None:
    real = emucoll("run", "-np", 32, *flags, "--json").document
    virtual = emucoll("run", "-np", 32, *flags, *VIRTUAL).document
    assert (virtual["ok"], virtual["wrong"], virtual["kind"]) == (True, 0, "simulated")
    assert sent(virtual) == sent(real)
    assert groups_without_times(virtual) == groups_without_times(real)
    assert {phase["kind"] for phase in virtual["phases"]} == {"simulated"}
    means = [phase["mean_s"] for phase in virtual["phases"] if phase["within"] is None]
    assert sum(means) == pytest.approx(virtual["mean_total_s"])
    names = {phase["name"] for phase in real["phases"]} - {"loop", "bootstrap.barrier"}
    assert names - {"admission"} == {phase["name"] for phase in virtual["phases"]}
    assert virtual["descriptors"]["held_per_rank"] == real["descriptors"]["held_per_rank"]
    assert (virtual["memory"]["peak_rss_bytes"], virtual["saturated"]) == (None, None)


@pytest.mark.full
def test_a_seed_replays(emucoll: Commands, tmp_path: Path) -> None:
    """Whatever Python's own hashes are."""
    jittery = tmp_path / "jittery.toml"
    jitter = '[latency]\njitter = { value = "4us", assumption = "some" }\n'
    jittery.write_text(CLUSTER.replace("[latency]\n", jitter))
    flags = ("-np", 48, "--plan", "ncclx", "--world", "virtual", "--cluster", jittery, "--json")
    hashes = []
    for hash_seed, seed in (("1", 5), ("2", 5), ("1", 6)):
        environment = {"PYTHONHASHSEED": hash_seed}
        ended = emucoll("run", *flags, "--seed", seed, env=environment)
        assert ended.document["ok"] is True
        hashes.append(ended.document["trace_hash"])
    assert hashes[0] == hashes[1] != hashes[2]


def test_a_deadlock_is_reported_at_once_with_its_waits() -> None:
    flags = ("-np", 12, "--formation", "nccl-root", "--inject", "rank=5:never-start")
    ended = in_process("run", *flags, *VIRTUAL)
    error = ended.error
    assert (ended.exit_code, error["rank"]) == (3, 5)
    assert error["what"].startswith("the run got stuck at ")
    assert error["what"].endswith("while the ring was forming, because rank 5 never started")
    assert error["cause"] == "The fault was injected with --inject rank=5:never-start."
    assert error["next"] == "Run the command again without --inject."
    assert {"rank": 4, "phase": "bootstrap.recv", "for": 5} in error["waiting"]


def test_the_deadline_counts_virtual_time() -> None:
    flags = ("-np", 64, "--start-skew", "ranks:7=20s")
    error = in_process("run", *flags, "--deadline", "3s", *VIRTUAL).error
    assert error["what"].startswith("the deadline of 3 s passed while the ring was forming")
    assert error["rank"] == 7
    assert 20 < in_process("run", *flags, "--deadline", "21s", *VIRTUAL).document["total_s"] < 21


def test_a_slow_rank_delays_the_run() -> None:
    """Ten times: its writes and reads, of which it has four a step, take nine times 5 us longer."""
    flags = ("-np", 16, "--allgather", "ring", *VIRTUAL)
    usual = in_process("run", *flags).document["allgathers"][0]["seconds"]
    slow = in_process("run", *flags, "--inject", "rank=7:slow=10").document["allgathers"][0][
        "seconds"
    ]
    assert slow - usual == pytest.approx(15 * 4 * 9 * 5e-6, rel=0.35)


def test_the_loops_of_a_slow_host_are_slow_too() -> None:
    """They are charged, and not run."""
    flags = ("-np", 32, "--plan", "nccl-2.22.3", "--inject", "host=1:slow=10", *VIRTUAL)
    phases = {each["name"]: each for each in in_process("run", *flags).document["phases"]}
    check = phases["allgathers.ring_check"]
    assert check["max_s"] == pytest.approx(10 * check["p50_s"])


def test_flipped_bytes_are_found() -> None:
    flags = ("-np", 8, "--allgather", "ring", "--inject", "rank=3:corrupt=last")
    ended = in_process("run", *flags, *VIRTUAL)
    assert (ended.exit_code, ended.document["wrong"]) == (1, 1)


def test_an_exception_names_its_rank() -> None:
    failed = in_process("run", "-np", 8, "--inject", "rank=3:raise", *VIRTUAL)
    assert (failed.exit_code, failed.error["rank"]) == (1, 3)


@pytest.mark.full
def test_a_large_allgather_is_vectorized_with_a_warning() -> None:
    flags = ("-np", 2048, "--plan", "nccl-2.30.7", "--world", "virtual")
    document = in_process("run", *flags, "--cluster", "h100-roce-16k", "--json").document
    for gather in document["allgathers"]:
        assert gather["wrong"] is None
        assert "no block was sent" in gather["note"]
        assert gather["transfers"] == 2048 * 2047
    assert document["wrong"] is None
    assert document["work"]["ranks"]["messages"] > 2 * 3 * 2048 * 2047


def test_too_small_a_cluster_and_an_unknown_one() -> None:
    assert "8 hosts × 8 GPUs = 64 GPUs" in refusal("run", "-np", 65, *VIRTUAL[:-1])
    assert "did you mean 'ethernet-64'?" in refusal(
        "run", "-np", 4, "--world", "virtual", "--cluster", "ethernet"
    )
    assert "ethernet-64 needs --world virtual" in refusal(
        "run", "-np", 4, "--cluster", "ethernet-64"
    )
    assert "expected at most 8 on ethernet-64" in refusal(
        "run", "-np", 4, *VIRTUAL[:-1], "--ranks-per-host", 9
    )
    assert "64 ranks need 22 hosts, and ethernet-64 has 8" in refusal(
        "run", "-np", 64, *VIRTUAL[:-1], "--ranks-per-host", 3
    )


@pytest.mark.parametrize(
    "flags",
    ["--workers 2", "--hop-delay 1ms", "--store torch", "--restarts 1", "--inject store:kill"],
)
def test_what_is_real_is_not_there(flags: str) -> None:
    said = refusal("run", "-np", 4, *flags.split(), *VIRTUAL[:-1])
    assert "needs real processes and sockets" in said


@pytest.mark.parametrize(
    ("old", "new", "says"),
    [
        ("[kernel]", "[kernels]", "'kernels.somaxconn': did you mean 'kernel.somaxconn'"),
        ('write = { value = "5us", low = "2us", high = "8us"', 'write = { value = 5',
         "cpu.write.value is 5: the unit is missing: expected a time with its unit, such as 50us"),
        ('value = "30us"', 'value = "-30us"', "latency.between_hosts.value: '-30us' is negative"),
        ('low = "15us"', 'low = "45us"', "latency.between_hosts: expected low ≤ value ≤ high"),
        ('assumption = "a rack"', 'note = "a rack"', "hosts: unknown part 'note'"),
        (', assumption = "a rack"', "", "hosts: say where the value comes from"),
        ("hosts = { value = 8,", "hosts = { value = 0,", "hosts.value is 0: expected a whole"),
        ("gpus_per_host = {", "gpus = {", "unknown key 'gpus': did you mean 'gpus_per_host'"),
        ("[cpu]", "[cpu", "it is not valid TOML"),
    ],
)  # fmt: skip
def test_a_file_that_is_wrong(tmp_path: Path, old: str, new: str, says: str) -> None:
    assert old in CLUSTER
    file = tmp_path / "mine.toml"
    file.write_text(CLUSTER.replace(old, new, 1))
    said = refusal("run", "-np", 4, "--world", "virtual", "--cluster", file)
    assert said.startswith(f"{file}: ")
    assert says in said


# -- faults of hosts and links


@pytest.mark.parametrize("ring", ["ring-bidir-headerless", "ring-bidir-pipelined"])
def test_a_crash_is_named_also_if_the_previous_rank_notices_it(ring: str) -> None:
    flags = ("-np", 16, "--allgather", ring, "--inject", "rank=7:crash@2ms")
    error = in_process("run", *flags, "--world", "virtual", "--json").error
    assert error["what"].startswith("rank 7 crashed, so rank 6") and error["rank"] == 7


def test_a_process_that_crashes_is_noticed() -> None:
    flags = ("-np", 16, "--allgather", "ring", "--record-bytes", 120)
    failed = in_process("run", *flags, "--inject", "rank=5:crash@1ms", *VIRTUAL)
    assert failed.exit_code == 1
    assert failed.error["what"].startswith("rank 5 crashed, so rank ")
    assert failed.error["rank"] == 5, "and not who noticed it"
    assert failed.error["cause"] == "The fault was injected with --inject rank=5:crash@0.001s."
    unharmed = in_process("run", *flags, "--inject", "rank=5:crash@1h", *VIRTUAL)
    assert unharmed.document["ok"] is True
    assert "had no effect, because the run ended" in unharmed.warnings["fault-too-late"]


@pytest.mark.parametrize("formation", ["tcpstore", "nccl-root", "nccl-multiroot"])
def test_a_partition_while_the_ring_forms_ends_with_named_ranks(formation: str) -> None:
    """Hosts 0 to 3 and 4 to 7 do not hear each other: nobody is told, and nothing more happens."""
    flags = ("-np", 64, "--formation", formation, "--inject", "link=0-3/4-7:cut@0s")
    failed = in_process("run", *flags, *VIRTUAL)
    assert failed.exit_code in (1, 3)
    assert failed.error["rank"] is not None
    assert failed.error["cause"] == "The fault was injected with --inject link=0-3/4-7:cut@0s."


def test_a_dead_host_is_named_with_its_waiters() -> None:
    flags = ("-np", 32, "--plan", "nccl-2.30.7", "--inject", "host=2:dead@5ms")
    error = in_process("run", *flags, *VIRTUAL).error
    assert error["what"].startswith("the run got stuck at ")
    assert error["cause"] == "The fault was injected with --inject host=2:dead@0.005s."
    assert error["waiting"]


@pytest.mark.parametrize("formation", ["tcpstore", "nccl-root"])
def test_a_dead_host_is_the_cause_whoever_does_not_answer(formation: str) -> None:
    flags = ("-np", 64, "--formation", formation, "--inject", "host=3:dead@1ms")
    error = in_process("run", *flags, *VIRTUAL).error
    assert error["cause"] == "The fault was injected with --inject host=3:dead@0.001s."
    assert error["next"] == "Run the command again without --inject."


def test_a_host_that_is_cut_off_is_named_and_no_server() -> None:
    """The store answers all others."""
    flags = ("-np", 64, "--formation", "tcpstore", "--inject", "host=2:dead@1ms")
    error = in_process("run", *flags, *VIRTUAL).error
    assert 16 <= error["rank"] < 24
    assert error["what"].endswith("because host 2 is dead")


@pytest.mark.parametrize(
    ("flags", "says"),
    [
        ("host=1:dead@0s --deadline 20s", "host 1 is dead, so rank 8 failed in phase"),
        ("host=1:dead@0s --formation nccl-root-2.22", "host 1 is dead, so rank 8 failed in phase"),
        (
            "host=1:slow=100000 --deadline 1s",
            "host 1 is 100,000 times as slow as others, so rank 8",
        ),
        ("rank=9:slow=100000 --deadline 1s", "rank 9 is 100,000 times as slow as others, and"),
        ("link=0/1:cut@0s --deadline 20s", "because the link between host 0 and host 1 is cut"),
        ("link=0/store:cut@0s", "because the link between host 0 and the store is cut"),
        ("rank=3:never-start --inject rank=4:never-start", "because ranks 3 and 4 never started"),
    ],
)
def test_the_fault_is_blamed_and_not_who_notices_it_first(flags: str, says: str) -> None:
    failed = in_process("run", "-np", 16, *VIRTUAL, "--inject", *flags.split())
    assert failed.exit_code == 3
    assert says in failed.error["what"]
    assert "injected with --inject" in failed.error["cause"]
    assert "algorithm" not in failed.error["next"]


@pytest.mark.parametrize(
    ("at", "end"),
    [("2ms", "\n"), ("2ms-1h", "\n"), ("7ms", " Rank 7 has finished")],
)
def test_who_waits_across_a_cut_is_named(at: str, end: str) -> None:
    """Later all ranks wait in a cycle, or for what was lost of one that is done."""
    flags = ("-np", 64, "--allgather", "ring", "--inject", f"link=0/1:cut@{at}")
    error = in_process("run", *flags, *VIRTUAL).error
    assert error["rank"] == 8
    assert f"waiting for rank 7.{end}" in error["evidence"]


@pytest.mark.parametrize(
    ("fault", "slower"),
    [
        ("host=1:slow=20", (1.5, 50)),
        ("link=0/1:delay=10ms", (5, 1000)),
        pytest.param("link=0-3/0-3:loss=0.05", (5, 10_000), marks=pytest.mark.full),
        ("link=0/1:cut@1ms-50ms", (5, 1000)),
    ],
)
def test_slow_hosts_and_links_delay_a_run_without_failing_it(
    fault: str, slower: tuple[float, float]
) -> None:
    flags = ("-np", 32, "--allgather", "ring")
    usual = in_process("run", *flags, *VIRTUAL).document["total_s"]
    document = in_process("run", *flags, "--inject", fault, *VIRTUAL).document
    assert (document["ok"], document["wrong"]) == (True, 0)
    low, high = slower
    assert low * usual <= document["total_s"] <= high * usual


def test_a_short_accept_queue_is_blamed_and_not_the_store(tmp_path: Path) -> None:
    cluster, out = tmp_path / "short.toml", tmp_path / "out"
    cluster.write_text(CLUSTER.replace("somaxconn = { value = 4096", "somaxconn = { value = 4"))
    flags = ("--world", "virtual", "--cluster", cluster, "--out", out, "--quiet")
    ran, reported = in_process("run", "-np", 64, *flags), in_process("report", out)
    for said in (ran.out.decode(), reported.out.decode()):
        said = " ".join(said.replace("\n#", "").split())
        assert "The accept queue of the store was full" in said
        assert "limited to 4 by net.core.somaxconn" in said
        assert "sysctl -w net.core.somaxconn=64" in said
    blamed = [line.split() for line in reported.out.decode().splitlines() if "# store" in line]
    assert [words[3] for words in blamed] == ["syn-retry"]
    assert "The accept queue of the store was full" in (out / "report.html").read_text()
