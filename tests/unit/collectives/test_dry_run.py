"""The dry run accepts right AllGathers, and names the rank and the line of each mistake."""

import inspect
import math

import pytest

from emucoll.collectives import Comm, CoroutineAllGather, dry_run
from emucoll.collectives.comm import AllGatherFunction
from emucoll.collectives.doubling import hierarchical, recursive_doubling
from emucoll.collectives.dry_run import DryRun
from emucoll.collectives.script import Script, unpack_operations
from emucoll.errors import AlgorithmError, OverLimit, TooManyMessages
from emucoll.hosts import RanksPerHost
from examples import allgathers as examples
from tests.planted import allgathers as planted


def run(function: AllGatherFunction, n: int, ranks_per_host: RanksPerHost = 8) -> Script:
    return DryRun("mine", function, n, ranks_per_host).run()


def assert_each_block_arrives_once(script: Script) -> None:
    """Replay the packed operations with plain lists, apart from the dry run's own checks."""
    n = script.nranks
    for rank, packed in enumerate(script.pack(range(n))):
        have = [rank]
        for is_send, _, blocks, _ in unpack_operations(packed):
            if is_send:
                assert set(blocks) <= set(have)
            else:
                have += blocks
        assert sorted(have) == list(range(n))


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("function", "ranks_per_host"),
    [
        (recursive_doubling, 8),
        (hierarchical, 8),
        (hierarchical, (3, 1, 5)),
        (examples.hierarchical, (3, 1, 5)),
        (examples.pat, (3, 1, 5)),
    ],
)
def test_right_for_any_n(function: AllGatherFunction, ranks_per_host: RanksPerHost) -> None:
    for n in (*range(1, 71), 257):
        assert_each_block_arrives_once(run(function, n, ranks_per_host))


@pytest.mark.parametrize("function", [recursive_doubling, examples.recursive_doubling])
@pytest.mark.parametrize("n", [1, 2, 64])
def test_doubling_has_the_textbook_counts(function: AllGatherFunction, n: int) -> None:
    script, log_n = run(function, n), int(math.log2(n))
    assert script.rounds == log_n
    assert script.totals == (n * log_n, n * (n - 1))
    assert len(script.pairs) == n * log_n // 2


@pytest.mark.parametrize(("hosts", "gpus"), [(1, 8), (7, 1), (5, 3), (37, 8)])
def test_messages_between_hosts_stay_on_their_rail(hosts: int, gpus: int) -> None:
    script = run(examples.rail_aligned, hosts * gpus, gpus)
    assert_each_block_arrives_once(script)
    for sender, receiver in zip(script.senders, script.receivers, strict=True):
        assert sender // gpus == receiver // gpus or sender % gpus == receiver % gpus


async def passes_on_everything_far_first(comm: Comm) -> None:
    for power in reversed(range((comm.nranks - 1).bit_length())):
        before, after = ((comm.rank + way * 2**power) % comm.nranks for way in (-1, 1))
        await comm.sendrecv(before, comm.have, after)


async def rails_of_uneven_hosts(comm: Comm) -> None:
    """The first ranks of the hosts gather their own blocks, and only then everything else."""
    hosts, distance = len(comm.hosts), 1
    while comm.rank == comm.host_ranks[0] and distance < hosts:
        before, after = (comm.leaders[(comm.host + way * distance) % hosts] for way in (-1, 1))
        await comm.sendrecv(before, comm.have, after)
        distance *= 2
    await passes_on_everything_far_first(comm)


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("function", "n", "ranks_per_host", "most_ranges"),
    [
        (examples.pat, 768, 8, 2),
        (examples.pat, 777, 8, 2),
        (examples.rail_aligned, 776, 8, 2),
        (passes_on_everything_far_first, 777, 8, 32),
        (rails_of_uneven_hosts, 768, (8, 4), 32),
    ],
)
def test_blocks_with_a_step_stay_a_few_ranges(
    function: AllGatherFunction, n: int, ranks_per_host: RanksPerHost, most_ranges: int
) -> None:
    script = run(function, n, ranks_per_host)
    sent = [each.blocks for packed in script.pack(range(n)) for each in unpack_operations(packed)]
    assert max(len(blocks.stored_ranges) for blocks in sent) <= most_ranges
    assert sum(map(len, sent)) == 2 * script.totals[1]


def test_a_step_may_exceed_32_bits() -> None:
    async def exchange(comm: Comm) -> None:
        await comm.sendrecv(1 - comm.rank, range(comm.rank, 2, 2**40))

    assert_each_block_arrives_once(run(exchange, 2))


def test_only_leaders_leave_their_host() -> None:
    script = run(hierarchical, 64)
    pairs = [divmod(pair, 64) for pair in script.pairs.tolist()]
    between_hosts = [pair for pair in pairs if pair[0] // 8 != pair[1] // 8]
    assert len(between_hosts) == 8 * 3 // 2
    assert all(rank % 8 == 0 for pair in between_hosts for rank in pair)


MISTAKES = [
    (planted.omits_a_block, 1, "returns without block 4"),
    (planted.forgets_its_own_block, 1, "returns without block 0"),
    (planted.sends_too_early, 2, "sends block 3, which it does not have: it has block 2"),
    (planted.receives_first, 5, "deadlock: 3 ranks wait for each other"),
    (planted.waits_for_a_finished_rank, 3, "waits for rank 4, which has returned"),
    (planted.sends_one_too_many, 6, "to rank 0, which never receives"),
    (planted.raises, 3, "raised ZeroDivisionError"),
    (planted.exits, 0, "raised SystemExit"),
    (planted.names_no_rank, 7, "names the peer 8: expected a rank from 0 to 7"),
    (planted.names_a_fraction, 0, "names the peer 4.0"),
    (planted.names_itself, 0, "names itself"),
    (planted.sends_beyond_the_last, 0, "sends block 8, but there are only blocks 0-7"),
    (planted.sends_bytes, 0, "sends something that is not a block"),
    (planted.forgets_await, 0, "does not await a call"),
    (planted.forgets_the_last_await, 0, "does not await a call"),
    (planted.forgets_to_await_a_helper, 0, "does not await the coroutine 'recursive_doubling'"),
    (planted.awaits_asyncio, 0, "awaits something other than"),
    (planted.sends_for_ever, 0, "seems to be in an endless loop"),
]


def marked_line(function: AllGatherFunction) -> str:
    lines, first = inspect.getsourcelines(function)
    [line] = [first + index for index, code in enumerate(lines) if "# here" in code]
    return f"allgathers.py:{line}"


def assert_is_reported(function: AllGatherFunction, rank: int, text: str) -> None:
    with pytest.raises(AlgorithmError) as raised:
        run(function, 8)
    assert text in raised.value.what
    assert raised.value.rank == rank
    assert raised.value.line.endswith(marked_line(function))


@pytest.mark.parametrize(("function", "rank", "text"), MISTAKES)
def test_a_mistake_has_its_rank_and_line(function: AllGatherFunction, rank: int, text: str) -> None:
    assert_is_reported(function, rank, text)


@pytest.mark.ci
@pytest.mark.parametrize(("function", "rank"), [(planted.spins, 2), (planted.sleeps, 0)])
def test_a_rank_that_never_yields_is_interrupted(
    monkeypatch: pytest.MonkeyPatch, function: AllGatherFunction, rank: int
) -> None:
    monkeypatch.setattr(dry_run, "STUCK_S", 0.5)
    with pytest.raises(OverLimit, match=f"in rank {rank} of 8 without sending") as raised:
        run(function, 8)
    assert raised.value.line.endswith(marked_line(function))


@pytest.mark.full
def test_a_hopeless_size_is_refused_by_an_estimate() -> None:
    with pytest.raises(TooManyMessages, match="about 10,000,000,000"):
        CoroutineAllGather.of(planted.ring).script(98_304)


def test_the_limit_of_messages_ends_a_dry_run(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dry_run, "MAX_MESSAGES", 8 * 7)
    assert run(planted.ring, 8).totals == (56, 56)
    with pytest.raises(TooManyMessages):
        run(planted.ring, 9)
