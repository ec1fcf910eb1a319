"""How ranks are shared out among hosts."""

from collections import Counter
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from benchmarks.million import ALL_PORTS, USUAL_PORTS, assumed_host, share_out
from emucoll.errors import PreflightRefused, UsageError
from emucoll.harness.spec.run import Spec


def test_in_proportion_to_what_each_holds() -> None:
    hosts = [assumed_host(0), assumed_host(1, addresses=3), assumed_host(2, gib=0)]
    distribution = share_out(Spec(nranks=40_000), hosts)
    assert [(host.ranks, host.capacity.limit) for host in distribution.hosts] == [
        (10_000, "ports"),
        (30_000, "ports"),
        (0, "memory"),
    ]


@settings(max_examples=25)
@given(st.lists(st.integers(1, 3), min_size=1, max_size=4), st.floats(0, 1))
def test_every_rank_has_one_place_with_a_port(addresses: list[int], load: float) -> None:
    nranks = max(1, int(load * 14_016 * sum(addresses)))
    distribution = share_out(
        Spec(nranks=nranks), [assumed_host(n, addresses=count) for n, count in enumerate(addresses)]
    )
    shares, places = distribution.placement.shares, distribution.places
    assert all(shares) and [rank for share in shares for rank in share] == list(range(nranks))
    listeners: Counter[tuple[str, str]] = Counter()
    for index, share in enumerate(shares):
        listeners[places[f"worker {index}"]] += len(share)
    assert max(listeners.values()) <= (USUAL_PORTS[1] - USUAL_PORTS[0] + 1) // 2


def test_restarts_need_ports_of_their_own() -> None:
    with pytest.raises(PreflightRefused, match="room for 7,008, limited by ports"):
        share_out(Spec(nranks=14_000, restarts=1), [assumed_host(0)])


def test_workers_are_counted_over_all_hosts() -> None:
    hosts = [assumed_host(number) for number in range(3)]
    assert [host.workers for host in share_out(Spec(nranks=99, workers=7), hosts).hosts] == [
        3,
        2,
        2,
    ]
    with pytest.raises(UsageError, match="at least 3"):
        share_out(Spec(nranks=99, workers=2), hosts)


def test_the_documented_million(repository: Path) -> None:
    million = Spec(nranks=1_000_000)
    page = (repository / "benchmarks/README.md").read_text()
    with pytest.raises(PreflightRefused, match="room for 32,156, limited by ports"):
        share_out(million, [assumed_host(number, ALL_PORTS) for number in range(16)])
    assert share_out(million, [assumed_host(number, ALL_PORTS) for number in range(32)])
    distribution = share_out(million, [assumed_host(number, ALL_PORTS, 2) for number in range(16)])
    needs = {limit.name: limit.need for _, limit in distribution.limits}
    assert f"start window of {distribution.placement.window}" in page
    for name in ("descriptors", "store_descriptors", "backlog_store"):
        assert f"{needs[name]:,}" in page
