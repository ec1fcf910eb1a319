"""`Round(torchft, limits)` decides as torchft's real lighthouse: the same members, the same epochs,
for the same replicas.
"""

import asyncio
import random
from collections.abc import Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from typing import NamedTuple

import pytest

from emucoll.faulttolerance.views import Limits
from emucoll.harness.runtime.external.torchft import Lighthouse, TorchftProcess, run_torchft_server
from tests.cases import in_full_tier
from tests.interop.fetch import TORCHFT, FetchError, fetch_torchft
from tests.interop.lighthouse_play import Deed, Issued, Move, Played, agrees, decide, play
from tests.worlds import default_world

# A real lighthouse keeps real time, so a stalled process would change what it decides.
pytestmark = [pytest.mark.ci, pytest.mark.alone, pytest.mark.timeout(900)]

TICK_S = 0.01
APART_S = 0.05
"""Between two drawn deeds: a lighthouse hears them in this order."""
AT_A_TIME = 12
"""Scripts that are played side by side: two cores have to keep their times."""
CORES = 2
SLOWNESS = (1, 2, 4)
"""Where a result is not the expected one, a script is played again, so many times slower: a busy
machine may have stalled for longer than lay between two deeds.
"""


class Script(NamedTuple):
    """What replicas do under one lighthouse."""

    moves: Sequence[Move]
    end_s: float
    limits: Limits = Limits(2, join_timeout_s=0.5, heartbeat_timeout_s=0.4)

    def slower(self, times: int) -> Script:
        """The same, with more time for everything."""
        return Script(
            [move._replace(at_s=move.at_s * times) for move in self.moves],
            self.end_s * times,
            Limits(
                self.limits.required,
                self.limits.join_timeout_s * times,
                self.limits.heartbeat_timeout_s * times,
            ),
        )


def moves(at_s: float, deed: Deed, replicas: str, **more: int) -> list[Move]:
    """Several replicas do the same, in this order."""
    return [Move(at_s, replica, deed, **more) for replica in replicas]


ABC = [*moves(0, "lives", "abc"), *moves(0.15, "asks", "abc")]
"""A first view of three."""
AB = [*moves(0, "lives", "ab"), *moves(0.15, "asks", "ab")]

SCENARIOS: Mapping[str, tuple[Script, set[str]]] = {
    "three ask, again, and in another order": (
        Script([*ABC, *moves(0.3, "asks", "abc"), *moves(0.45, "asks", "cba")], 0.6),
        {"1 abc, 1 abc, 1 abc"},
    ),
    "one is killed": (
        Script([*ABC, *moves(0.3, "dies", "c"), *moves(0.3, "asks", "ab"),
                *moves(0.9, "asks", "ab")], 1.1),
        {"1 abc, 2 ab, 2 ab"},
    ),
    "one is late": (
        Script([*ABC, *moves(0.3, "asks", "ab"), *moves(0.6, "asks", "c")], 0.9),
        {"1 abc, 1 abc"},
    ),
    "one lives and never asks": (
        Script([*ABC, *moves(0.3, "asks", "ab")], 1.0),
        {"1 abc, 2 ab"},
    ),
    "one returns, and all ask at once": (
        Script([*ABC, *moves(0.3, "dies", "c"), *moves(0.3, "asks", "ab"),
                *moves(0.9, "lives", "c"), *moves(1.1, "asks", "abc")], 1.3),
        {"1 abc, 2 ab, 2 ab", "1 abc, 2 ab, 3 abc"},
    ),
    "a newcomer has waited longer than the join timeout": (
        Script([*AB, *moves(0.3, "lives", "c"), *moves(0.35, "asks", "c"),
                *moves(1.05, "asks", "ab")], 1.3),
        {"1 ab, 2 ac", "1 ab, 2 bc"},
    ),
    "one restarts at once, under its id": (
        Script([*ABC, *moves(0.3, "dies", "c"), *moves(0.35, "lives", "c"),
                *moves(0.5, "asks", "abc")], 0.7),
        {"1 abc, 1 abc"},
    ),
    "one restarts at once, under a new id": (
        Script([*ABC, *moves(0.3, "dies", "c"), *moves(0.35, "lives", "d"),
                *moves(0.45, "asks", "abd")], 1.0),
        {"1 abc, 2 abd"},
    ),
    "half of those who live ask": (
        Script([*moves(0, "lives", "abcd"), *moves(0.15, "asks", "ab")], 1.0),
        {""},
    ),
    "three of four who live ask": (
        Script([*moves(0, "lives", "abcd"), *moves(0.15, "asks", "abc")], 1.0),
        {"1 abc"},
    ),
    "a round that only shrinks, while one waits": (
        Script([*AB, *moves(0.3, "lives", "c"), *moves(0.35, "asks", "c"),
                *moves(0.45, "asks", "ab", shrink_only=True), *moves(0.6, "asks", "ab")], 0.8),
        {"1 ab, 1 ab, 2 abc"},
    ),
    "one survives, and two are required": (
        Script([*AB, *moves(0.3, "dies", "b"), *moves(0.4, "asks", "a")], 1.4),
        {"1 ab"},
    ),
    "one has given up waiting": (
        Script([*ABC, *moves(0.3, "asks", "a"), *moves(0.5, "gives up", "a"),
                *moves(0.6, "asks", "bc")], 0.9),
        {"1 abc, 1 abc for bc"},
    ),
    "one gives up and asks again, and the join timeout counts from there": (
        Script([*ABC, *moves(0.3, "asks", "a"), *moves(0.5, "gives up", "a"),
                *moves(0.55, "asks", "ab"), *moves(0.93, "asks", "c")], 1.2),
        {"1 abc, 1 abc"},
    ),
    "one waits and is not heard of": (
        Script([*ABC, *moves(0.3, "asks", "a"), *moves(0.35, "falls silent", "a"),
                *moves(0.9, "asks", "bc")], 1.1),
        {"1 abc, 2 bc"},
    ),
    "all are replaced, and the new ones only shrink": (
        Script([*AB, *moves(0.3, "dies", "ab"), *moves(0.3, "lives", "cd"),
                *moves(0.9, "asks", "cd", shrink_only=True), *moves(1.1, "gives up", "cd"),
                *moves(1.3, "asks", "c")], 1.5),
        {"1 ab, 3 c"},
    ),
    "the join timeout is shorter than a step, and another pair trains each time": (
        Script([*ABC, *moves(0.3, "asks", "ab"), *moves(0.55, "asks", "c"),
                *moves(0.8, "asks", "a"), *moves(0.85, "asks", "b"), *moves(1.1, "asks", "c"),
                *moves(1.15, "asks", "a"), *moves(1.4, "asks", "b")], 1.5, Limits(2, 0.15, 0.4)),
        {"1 abc, 2 ab, 3 ac, 4 bc, 5 ab"},
    ),
    "a step failed": (
        Script([*ABC, *moves(0.3, "asks", "abc", failures=2), *moves(0.45, "asks", "abc")], 0.6),
        {"1 abc, 2 abc, 2 abc"},
    ),
    "the lighthouse was restarted, and one is gone": (Script(AB, 0.4), {"1 ab"}),
    "another lighthouse leads two others": (
        Script([*moves(0, "lives", "cd"), *moves(0.15, "asks", "cd")], 0.4), {"1 cd"},
    ),
}  # fmt: skip
"""What real lighthouses issue. Two results are a race between those who ask at once: repeated 36
times, a lighthouse gave each of them at least once. Replicas that train by themselves with a join
timeout below their step are left out: each step is such a race, and no two runs are equal.
"""


@pytest.fixture(scope="module", params=[TORCHFT[0], *in_full_tier(*TORCHFT[1:])])
def torchft(request: pytest.FixtureRequest) -> str:
    """Where a release is."""
    try:
        return str(fetch_torchft(request.param))
    except FetchError as error:
        pytest.skip(str(error))


def compare(
    torchft: str, scripts: Mapping[str, Script], expected: Mapping[str, set[str]] | None = None
) -> list[Played]:
    """What the real lighthouse made of the scripts, which has to be what ours does, and what is
    expected.
    """
    found: dict[str, Played] = {}
    left = dict(scripts)
    for times in SLOWNESS:
        wrong = {}
        for at in range(0, len(left), AT_A_TIME):
            some = {name: left[name].slower(times) for name in list(left)[at : at + AT_A_TIME]}
            for name, played in zip(some, _played(torchft, list(some.values())), strict=True):
                found[name] = played
                real = _text(played.issued)
                if not agrees(played, some[name].limits):
                    wrong[name] = f"{real}; ours: {_text(decide(played, some[name].limits))}"
                elif expected is not None and real not in expected[name]:
                    wrong[name] = f"{real}; expected: {expected[name]}"
        left = {name: scripts[name] for name in wrong}
    assert wrong == {}
    return list(found.values())


def _text(issued: Sequence[Issued]) -> str:
    return ", ".join(map(str, issued))


def _played(torchft: str, scripts: Sequence[Script]) -> list[Played]:
    """Each on a lighthouse of its own, all at a time."""

    def start(limits: Limits) -> TorchftProcess:
        asked = Lighthouse(
            limits.required, limits.join_timeout_s, limits.heartbeat_timeout_s, TICK_S
        )
        return stack.enter_context(run_torchft_server(torchft, asked))

    async def main() -> list[Played]:
        network = world.network()
        return await asyncio.gather(
            *(
                play(network, lighthouse.address, script.moves, script.end_s)
                for lighthouse, script in zip(lighthouses, scripts, strict=True)
            )
        )

    with ExitStack() as stack:
        with ThreadPoolExecutor(CORES) as pool:
            lighthouses = list(pool.map(start, [script.limits for script in scripts]))
        world = default_world()
        return world.run(main())


def drawn(seed: int) -> Script:
    """Four rounds of two to five replicas, of whom some are late, give up, die or return."""
    draw = random.Random(seed)
    names = "abcde"[: draw.randint(2, 5)]
    required = draw.randint(1, (len(names) + 1) // 2)
    limits = Limits(required, draw.choice((0.12, 0.35)), heartbeat_timeout_s=0.3)
    living = set(names[: draw.randint(1, len(names))])
    script = moves(0, "lives", "".join(sorted(living)))
    at_s = 0.1
    for _ in range(4):
        for name in draw.sample(names, len(names)):
            at_s += APART_S
            if name not in living:
                if draw.random() < 0.5:
                    living.add(name)
                    script += moves(at_s, "lives", name)
                continue
            deeds: list[Deed] = ["asks", "dies", "gives up", "falls silent"]
            [deed] = draw.choices(deeds, (85, 7, 5, 3))
            if deed == "dies":
                living.remove(name)
            shrinks, failed = draw.random() < 0.04, draw.random() < 0.1
            script.append(Move(at_s, name, deed, shrinks, failures=int(failed)))
        at_s += draw.choice((0.0, 0.1, 0.3))
    return Script(script, at_s + 0.5, limits)


@pytest.mark.full
def test_scenarios(torchft: str) -> None:
    scripts = {name: script for name, (script, _) in SCENARIOS.items()}
    compare(torchft, scripts, {name: views for name, (_, views) in SCENARIOS.items()})


def training(join_timeout_s: float) -> Script:
    """Three replicas train, in steps of 60 ms; one is killed and returns."""
    limits = Limits(2, join_timeout_s, heartbeat_timeout_s=0.4)
    script = [*moves(0, "lives", "abc"), *moves(0.15, "trains", "abc"), *moves(1.0, "dies", "c")]
    script += [*moves(2.0, "lives", "c"), *moves(2.05, "trains", "c"), *moves(2.8, "rests", "abc")]
    return Script(script, 3.0, limits)


@pytest.mark.full
def test_training(torchft: str) -> None:
    """Each replica asks again after each step."""
    # The steps keep their length, so enough of them fit into the script on a busy machine too.
    for result in compare(torchft, {str(s): training(s).slower(3) for s in (0.5, 3.0)}):
        assert len(result.issued) > 20
        assert 3 <= result.issued[-1].epoch <= 5


def assert_random_scripts_agree(torchft: str, first_seed: int) -> None:
    seeds = range(first_seed, first_seed + AT_A_TIME)
    found = compare(torchft, {str(seed): drawn(seed) for seed in seeds})
    assert sum(len(played.issued) for played in found) > 2 * len(seeds)


@pytest.mark.full
def test_random_scripts_give_the_views_of_the_real_lighthouse(torchft: str) -> None:
    """These are the first samples of the study `torchft-views`."""
    assert_random_scripts_agree(torchft, first_seed=0)
