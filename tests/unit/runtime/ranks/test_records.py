"""Records of 28 bytes are the addresses that the workers published, in rank order."""

import asyncio
from types import SimpleNamespace

import numpy as np
import pytest

from emucoll.collectives.table import RecordTable
from emucoll.harness.runtime.outcome import Placement
from emucoll.harness.runtime.rpc.messages import Records, RingReport
from emucoll.harness.runtime.tcp.controller import Controller
from emucoll.harness.spec.resolved import resolve
from emucoll.harness.spec.run import Spec

SHARES = tuple(range(2 * index, 2 * index + 2) for index in range(12))


@pytest.mark.parametrize("record_bytes", [27, 28, 29])
def test_addresses_are_records(record_bytes: int) -> None:
    resolved = resolve(Spec(nranks=24, record_bytes=record_bytes))

    async def main() -> bytes | None:
        controller = Controller(resolved, Placement(SHARES, None), lambda _: None, lambda _: None)
        for index in reversed(range(12)):  # in whatever order they came
            report = RingReport(addresses=b"%02d" % index, unmatched_ends=[])
            controller._ring_reports[f"worker {index}"] = report
        return controller._published_addresses()

    expected = b"".join(b"%02d" % index for index in range(12))
    assert asyncio.run(main()) == (expected if record_bytes == 28 else None)


@pytest.mark.parametrize(("allgather", "steps"), [("ring", 1), ("ring-bidir", 2)])
def test_after_few_steps_a_worker_gets_the_addresses_that_it_needs(
    allgather: str, steps: int
) -> None:
    n, shares = 60, (range(20), range(20, 41), range(41, 60))
    resolved = resolve(Spec(nranks=n, allgather=allgather, steps=steps))
    addresses = [b"%28d" % rank for rank in range(n)]
    sent: dict[str, Records] = {}

    async def main() -> None:
        controller = Controller(resolved, Placement(shares, None), lambda _: None, lambda _: None)
        controller._site = SimpleNamespace(rpc=SimpleNamespace(send=sent.__setitem__))
        for index, share in enumerate(shares):
            report = RingReport(addresses=b"".join(addresses[r] for r in share), unmatched_ends=[])
            controller._ring_reports[f"worker {index}"] = report
        controller._send_records()

    asyncio.run(main())
    below, above = reach = resolved.plan.gathers[0].knows(n, steps)
    for share, records in zip(shares, sent.values(), strict=True):
        columns = np.frombuffer(records.addresses, np.uint8).reshape(-1, 28)
        assert len(columns) <= len(share) + 2 * steps
        table = RecordTable.derived(n, 28, 1, 0, share, reach)
        table.lay_over(columns, 0, records.first_rank)
        for rank in range(share.start - below, share.stop + above):
            assert table.record(rank % n) == addresses[rank % n]
