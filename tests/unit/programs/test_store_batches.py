"""What the keys of a user's batch cost in virtual time."""

import re
import time
from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

from emucoll.api import run, spec
from emucoll.formation.store_client import StoreClient
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.profiles.loader import bundled_names
from emucoll.sim.cost import BatchCosts
from emucoll.wire import tcpstore
from emucoll.wire.tcpstore import Op, Request
from tests.cli.command import CHECKOUT

WITHOUT_SECTION = re.sub(
    r"\[store\]\n(.+\n)+", "", (CHECKOUT / "profiles/clusters/ethernet-64.toml").read_text()
)
COSTS = ("parse", "lookup", "client_send", "client_receive")
KEYS = [f"node/{index:05}" for index in range(1500)]
NAMES = [b"/" + key.encode() for key in KEYS]


def keys_parsed(request: bytes, strings_per_key: int = 1) -> int:
    """Parse a request as PyTorch's server does, from its beginning after every 4 KiB."""
    parsed = 0
    for arrived in range(4096, len(request) + 4096, 4096):
        offset, strings = 9, 0
        while offset < len(request):
            offset += 8 + int.from_bytes(request[offset : offset + 8], "little")
            strings += offset <= arrived
        parsed += strings // strings_per_key
    return parsed


def run_with(folder: Path, cost: str | None, **options: Any) -> Any:
    """Run on a cluster in which `cost` is 1 ms, and the other costs of batches are 0."""
    entries = (
        f'{name} = {{ value = "{int(name == cost)}ms", assumption = "a test" }}\n' for name in COSTS
    )
    file = folder / f"{cost}.toml"
    file.write_text(f"{WITHOUT_SECTION}\n[store]\n{''.join(entries)}")
    result = run(spec(world="virtual", cluster=str(file), **options))
    assert result.ok, result.error
    return result


def write_and_read(store: Any, rank: int, world_size: int) -> None:
    store.multi_set(KEYS, KEYS)
    assert store.check(KEYS)
    assert store.multi_get(KEYS) == [key.encode() for key in KEYS]


def use_single_keys(store: Any, rank: int, world_size: int) -> None:
    store.multi_set(["a"], ["1"])
    store.wait(["a"])
    assert store.multi_get(["a"]) == [store.get("a")]


@pytest.mark.sampled
@pytest.mark.parametrize("count", [100, 300, 1000, 5000])
@pytest.mark.parametrize("key_bytes", [12, 60])
def test_the_formula_counts_the_keys_that_are_parsed(count: int, key_bytes: int) -> None:
    keys = (b"k" * key_bytes,) * count
    parsed = BatchCosts(parse_s=1.0).store_s(Request(Op.WAIT, keys))
    assert parsed == pytest.approx(keys_parsed(tcpstore.wait_request(keys)), rel=0.015)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("cost", COSTS)
def test_the_store_serves_batches_in_turn_and_clients_side_by_side(
    cost: str, tmp_path: Path
) -> None:
    n, count = 3, len(KEYS)
    listed = keys_parsed(tcpstore.wait_request(NAMES))
    items = [(name, name[1:]) for name in NAMES]
    written = keys_parsed(tcpstore.multi_set_request(items), strings_per_key=2)
    expected_ms = {
        "parse": n * (written + 3 * listed),  # MULTI_SET; CHECK, WAIT and MULTI_GET
        "lookup": n * (written + 2 * count + listed),
        "client_send": 5 * count,
        "client_receive": count,
    }[cost]
    result = run_with(tmp_path, cost, np=n, program=f"{__name__}:write_and_read")
    assert result.total_s == pytest.approx(expected_ms / 1000, rel=0.01)


@pytest.mark.full
def test_single_keys_cost_nothing_more(tmp_path: Path) -> None:
    options = {"np": 2, "program": f"{__name__}:use_single_keys"}
    assert len({run_with(tmp_path, cost, **options).total_s for cost in (None, *COSTS)}) == 1


def test_plans_are_not_charged_for_their_batches(tmp_path: Path) -> None:
    options = {"np": 16, "plan": "pytorch", "roots": 4, "steps": 1}
    free, costly = (run_with(tmp_path, cost, **options) for cost in (None, "parse"))
    assert free.trace_hash == costly.trace_hash


@pytest.mark.parametrize("name", bundled_names("clusters"))
def test_a_file_without_the_section_has_the_measured_costs(name: str, tmp_path: Path) -> None:
    assert "[store]" not in WITHOUT_SECTION
    (file := tmp_path / "older.toml").write_text(WITHOUT_SECTION)
    bundled = find_cluster(name, 1)
    assert all(bundled.profile.values[f"store.{cost}"].source for cost in COSTS)
    default = find_cluster(str(file), 1).costs().batch
    assert vars(default) == pytest.approx(vars(bundled.costs().batch))


class ReadsAllKeys(TcpStoreRing):
    async def form(self, rank: Any, job: Any) -> Any:
        store = await StoreClient.open(rank, job)
        await store.set(b"mine", b"1")
        await store.multi_get((b"mine",) * 50, 1)
        store.close()
        return await super().form(rank, job)


class Unchanged(TcpStoreRing):
    pass


@pytest.mark.full
@pytest.mark.parametrize(("name", "lookups"), [("ReadsAllKeys", 8 * 2 * 49), ("Unchanged", 0)])
def test_the_store_looks_up_each_key_of_a_users_formation(
    name: str, lookups: int, tmp_path: Path
) -> None:
    """Each rank sends its keys in a WAIT and in a MULTI_GET. The AllGather's lookup stays free."""
    options = {"np": 8, "formation": f"{__name__}:{name}", "allgather": "recursive-doubling"}
    free, costly = (run_with(tmp_path, cost, **options).total_s for cost in (None, "lookup"))
    assert costly - free == pytest.approx(lookups * 1e-3, rel=0.01)


def read_large_values(store: Any, rank: int, world_size: int) -> None:
    keys = [f"key/{index:05}" for index in range(8192)]
    for key in keys:
        store.set(key, bytes(2328))
    began_s = time.monotonic()
    store.multi_get(keys)
    # PyTorch 2.13's store took 0.35 s. Without copies, the model gives less than half of that.
    assert 0.35 / 2 < time.monotonic() - began_s < 0.35 * 2


@pytest.mark.full
def test_a_long_multi_get_copies_its_values_again() -> None:
    result = run(spec(np=1, world="virtual", program=f"{__name__}:read_large_values"))
    assert result.ok, result.error


@pytest.mark.parametrize(("value_bytes", "real_s"), [(28, 0.05), (2328, 0.35), (8192, 2.8)])
def test_the_time_of_a_multi_get_is_near_that_of_the_real_store(
    value_bytes: int, real_s: float
) -> None:
    """The times were measured for 8,192 keys with PyTorch 2.13 on loopback."""
    request = Request(Op.MULTI_GET, tuple(b"/key/%07d" % index for index in range(8192)))
    batch = find_cluster("h100-roce-98k", 1).costs().batch
    assert real_s / 2 < batch.store_s(request, 8192 * value_bytes) < real_s * 2


class WakesOneByOne(TcpStoreRing):
    windowable = False

    async def form(self, rank: Any, job: Any) -> Any:
        store = await StoreClient.open(rank, job)
        if rank.rank:
            await store.wait((b"turn-%d" % (rank.rank - 1),))
        else:
            await rank.clock.sleep(0.4)  # until all others wait
        await store.set(b"turn-%d" % rank.rank, b"")
        store.close()
        return await super().form(rank, replace(job, keeps_store=True))  # so nothing else closes


@pytest.mark.full
def test_a_run_warns_of_the_real_stores_scan_at_each_close() -> None:
    def warnings(formation: str) -> dict[str, str]:
        result = run(spec(np=4096, world="virtual", formation=formation, allgather="none"))
        return {warning.code: warning.text for warning in result.warnings}

    assert "store-closes" not in warnings("tcpstore")
    # The real store took 0.19 s more.
    assert re.search(
        r"about 1[6-9]\d ms more", warnings(f"{__name__}:WakesOneByOne")["store-closes"]
    )
