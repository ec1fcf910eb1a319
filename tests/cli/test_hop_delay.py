"""--hop-delay: AllGathers take at least the hops that depend on each other, and not many more."""

import pytest

from tests.cli.command import Commands
from tests.cli.in_process import in_process, refusal
from tests.noise import least

HOP_S = 0.02


@pytest.mark.ci
@pytest.mark.alone
@pytest.mark.parametrize(
    ("allgather", "n", "hops"),
    [
        ("ring", 8, 2 * 7),
        ("ring-bidir", 8, 3 * 4 - 1),  # the last step is forward only
        ("ring-bidir", 9, 3 * 4),
        ("ring-bidir-headerless", 8, 4),
        ("ring-pipelined", 8, 7),
        ("ring-bidir-pipelined", 8, 4),
        ("bruck", 8, 3),
    ],
)
def test_an_allgather_takes_as_long_as_its_dependent_hops(
    emucoll: Commands, allgather: str, n: int, hops: int
) -> None:
    flags = ("--allgather", allgather, "--hop-delay", f"{HOP_S}s", "--json")

    def seconds() -> float:
        document = emucoll("run", "-np", n, *flags).document
        assert document["wrong"] == 0
        assert document["spec"]["hop_delay_s"] == HOP_S
        return float(document["allgathers"][-1]["seconds"])

    most_s = 2 * hops * HOP_S
    assert hops * HOP_S <= least(seconds, most_s) < most_s


@pytest.mark.ci
@pytest.mark.alone
def test_within_a_host_hops_are_shorter(emucoll: Commands) -> None:
    """Four ranks a host: of every block's way round, two hops of eight are between hosts."""
    delay = f"{10 * HOP_S}s,intra-host={HOP_S / 10}s"
    flags = ("--allgather", "ring-pipelined", "--ranks-per-host", 4, "--hop-delay", delay)
    document = emucoll("run", "-np", 8, *flags, "--json").document
    seconds = document["allgathers"][0]["seconds"]
    least, all_far = 10 * HOP_S + 6 * HOP_S / 10, 7 * 10 * HOP_S
    assert least <= seconds < all_far
    assert document["spec"]["intra_host_delay_s"] == pytest.approx(HOP_S / 10)


@pytest.mark.ci
@pytest.mark.alone
@pytest.mark.parametrize("formation", ["tcpstore", "nccl-root"])
def test_the_delay_also_applies_to_formations(emucoll: Commands, formation: str) -> None:
    """Store: PING and its echo, WAIT, GET and their answers: six hops; the hello is the seventh.
    Root: check-in, its answer, the hello.
    """
    flags = ("--formation", formation, "--hop-delay", f"{HOP_S}s", "--json")
    hops = {"tcpstore": 7, "nccl-root": 3}[formation]
    most_s = 3 * hops * HOP_S

    def seconds() -> float:
        return float(emucoll("run", "-np", 8, *flags).document["formation"]["seconds"])

    assert hops * HOP_S <= least(seconds, most_s) < most_s


@pytest.mark.full
def test_a_run_that_is_bound_by_cpu_gets_a_warning(emucoll: Commands) -> None:
    flags = ("--allgather", "ring", "--steps", 100, "--hop-delay", "100us", "--json")
    warnings = emucoll("run", "-np", 512, *flags).warnings
    assert "Use fewer ranks or a longer delay" in warnings["not-latency-bound"]


@pytest.mark.parametrize(
    ("text", "says"),
    [
        ("11s", "--hop-delay is 11 s: expected 0 to 10 s"),
        ("-1ms", "negative"),
        ("5ms,intra=1ms", "such as 5ms, or two as in 5ms,intra-host=500us"),
        ("5ms,intra-host=", "such as 5ms, or two as in 5ms,intra-host=500us"),
        ("5ms,intra-host=1ms,intra-host=2ms", "or two as in 5ms,intra-host=500us"),
        ("5parsecs", "unknown unit 'parsecs'"),
        ("1ms,intra-host=5ms", "within a host (0.005 s) must not be longer than"),
    ],
)
def test_an_invalid_delay_is_refused(text: str, says: str) -> None:
    assert says in refusal("run", "-np", 4, "--hop-delay", text)


def test_the_estimate_includes_the_delay() -> None:
    flags = ("-np", 64, "--allgather", "ring", "--json")
    at_once = in_process("doctor", *flags).document["estimate"]["seconds"]
    late = in_process("doctor", *flags, "--hop-delay", "1s").document["estimate"]["seconds"]
    assert late >= 2 * 63
    assert at_once < 60


def test_the_estimate_knows_hosts_and_their_barrier() -> None:
    """One host of 8: three AllGathers of seven steps, two hops each, and a barrier of three hops,
    none of them between hosts. Of two hosts: an eighth of 30 hops is, rounded down.
    """
    flags = ("--plan", "nccl-2.27.7", "--hop-delay", "9s,intra-host=1s", "--json")
    for n, gather_s in ((8, 14), (16, 3 * 9 + 27)):
        estimate = in_process("doctor", "-np", n, *flags).document["estimate"]
        assert estimate["low_s"] == 3 + 3 * gather_s + 3


@pytest.mark.ci
def test_a_deadline_that_cannot_be_met_is_said_before(emucoll: Commands) -> None:
    flags = ("-np", 8, "--allgather", "ring", "--hop-delay", "1s", "--deadline", "2s", "--json")
    said = "The run is expected to take at least 17 s, but --deadline is 2 s."
    assert emucoll("doctor", *flags).warnings["deadline"] == said
    assert emucoll("run", *flags).warnings["deadline"] == said
