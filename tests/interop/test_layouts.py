"""The layouts beside the frameworks' own code, and gloo groups beside real gloo."""

import json
import os
import socket
import subprocess
import sys
from collections import defaultdict
from functools import partial
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from emucoll.formation.store_client import StoreClient
from emucoll.harness.runtime.simulation import groups as projected_groups
from emucoll.harness.runtime.simulation.groups import GroupProjection
from emucoll.harness.runtime.simulation.run import run
from emucoll.harness.runtime.simulation.tasks import make_setting
from emucoll.harness.spec import frameworks
from emucoll.harness.spec.layouts import make_group_kinds, parse_grouping
from emucoll.harness.spec.options.grids import expand_options
from emucoll.harness.spec.profiles.clusters import find_cluster, sequential_hosts
from emucoll.harness.spec.resolved import resolve
from emucoll.sim.store_programs import Client, Program
from emucoll.sim.store_queue import Teams
from tests.agreement.commands import emucoll_run
from tests.interop.fetch import FRAMEWORKS, FetchError, fetch_framework, fetch_torch
from tests.interop.store_proxy import ADD, GET, SET, WAIT, recorded_requests
from tests.servers import serve_store

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

SCRIPT = Path(__file__).with_name("framework_groups.py")
SHAPES = [
    (8, {"tp": 2}),
    (16, {"tp": 2, "pp": 4}),
    (24, {"cp": 2, "pp": 3, "ep": 2}),
    (96, {"tp": 2, "cp": 2, "pp": 3, "ep": 4}),
]
OWN_SHAPES = {
    "megatron": [(4, {"tp": 1}), (48, {"tp": 4, "pp": 2, "ep": 3, "etp": 2, "gloo": 0})],
    "torchtitan": [
        (8, {"tp": 4, "pp": 2}),
        (144, {"tp": 2, "cp": 2, "pp": 2, "ep": 4, "dp_replicate": 3}),
    ],
}
WITHOUT_RELEASE = {"megatron": "megatron-0.18", "torchtitan": "torchtitan-0.2.2"}


def run_script(*arguments: object) -> str:
    try:
        environment = os.environ | {"PYTHONPATH": str(fetch_torch()), "GLOO_SOCKET_IFNAME": "lo"}
    except FetchError as error:
        pytest.skip(str(error))
    command = [sys.executable, SCRIPT, *map(str, arguments)]
    done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr.replace("[rank0]: ", "")
    return done.stdout


def module_of(layout: str) -> str:
    try:
        return str(fetch_framework(layout))
    except FetchError as error:
        pytest.skip(str(error))


def shapes_of(layout: str) -> list[tuple[int, dict[str, int]]]:
    return SHAPES + OWN_SHAPES[layout.partition("-")[0]]


def layout_text(layout: str, sizes: dict[str, int]) -> str:
    return f"{layout}:" + ",".join(f"{name}={size}" for name, size in sizes.items())


@pytest.fixture(scope="module")
def real_calls() -> dict[str, list]:
    """The calls of `new_group` in each release, for each of its shapes."""
    jobs = [(module_of(layout), *shape) for layout in FRAMEWORKS for shape in shapes_of(layout)]
    calls = iter(json.loads(run_script("calls", json.dumps(jobs))))
    return {layout: [next(calls) for _ in shapes_of(layout)] for layout in FRAMEWORKS}


def sort_into_kinds(calls: list) -> list[tuple[str, list[list[int]]]]:
    """Return the back end and the groups of each kind, in the order of their first calls. Megatron
    alternates between some kinds. In torchtitan a description returns with each mesh, and a kind
    begins with the group of rank 0.
    """
    kinds, latest = [], {}
    for description, backend, ranks in calls:
        if 0 in ranks:
            latest[description] = []
            kinds.append((backend, latest[description]))
        latest[description].append(ranks)
    return kinds


def test_every_layout_is_compared() -> None:
    assert frameworks.FRAMEWORKS.keys() == FRAMEWORKS.keys() | WITHOUT_RELEASE.keys()


@pytest.mark.parametrize("layout", frameworks.FRAMEWORKS)
def test_groups_equal_those_of_the_framework(layout: str, real_calls: dict[str, list]) -> None:
    release = WITHOUT_RELEASE.get(layout, layout)
    for (nranks, sizes), calls in zip(shapes_of(layout), real_calls[release], strict=True):
        expected = sort_into_kinds(calls)
        if layout in WITHOUT_RELEASE:
            expected = [kind for kind in expected if kind[0] == "nccl"]
        if layout == "torchtitan":
            expected = [(backend, groups) for backend, groups in expected if len(groups[0]) > 1]
        kinds = make_group_kinds(parse_grouping(layout_text(layout, sizes)), nranks)
        ours = [(kind.backend, list(map(kind.members, range(kind.count)))) for kind in kinds]
        assert ours == expected, sizes


def gloo_requests_by_rank(requests: list[bytes], host_name: str) -> list[list[tuple]]:
    """Return each connection's requests for gloo: the operation, the key, and for SET the length of
    the value without the host's name.
    """
    connections: list[list[tuple]] = []
    for request in requests:
        if request[0] == ADD and b"init/" in request:  # every rank's first request
            connections.append([])
        elif b"//cpu//" in request:
            arguments = request[9:] if request[0] == WAIT else request[1:]
            key_end = 8 + int.from_bytes(arguments[:8], "little")
            value_bytes = len(arguments) - key_end - 8 - len(host_name) if request[0] == SET else 0
            connections[-1].append((request[0], arguments[8:key_end], value_bytes))
    return sorted(connections)


def spy_on(client_type: type, monkeypatch: pytest.MonkeyPatch) -> dict[object, list[tuple]]:
    """Return a dictionary that fills with the requests for gloo of each client of this type."""
    requests = defaultdict(list)

    def spy(name: str, operation: int) -> None:
        method = getattr(client_type, name)

        async def record(client: object, key: Any, *arguments: Any) -> Any:
            answer = await method(client, key, *arguments)  # `get` sends its WAIT first
            key = key[0] if operation == WAIT else key
            if b"//cpu//" in key:
                value_bytes = len(arguments[0]) - len("emulated") if operation == SET else 0
                requests[client].append((operation, key, value_bytes))
            return answer

        monkeypatch.setattr(client_type, name, record)

    for name, operation in (("set", SET), ("wait", WAIT), ("get", GET)):
        spy(name, operation)
    return requests


def record_every_rank(monkeypatch: pytest.MonkeyPatch) -> dict[Client, int]:
    """Make projections record each group's own programs, with its own keys. Return a dictionary
    that fills with the rank that each recording client stands for.
    """
    ranks = {}

    class NotedTeams(Teams):
        def __new__(cls, members: np.ndarray, program: Any, *others: Any) -> Teams:
            (team,) = members
            return Teams(members, partial(note_rank, team, program), *others)

    def note_rank(team: np.ndarray, program: Any, client: Client, position: int) -> Program:
        ranks[client] = int(team[position])
        return program(client, position)

    def single_rows(names: np.ndarray, _numbers: np.ndarray) -> np.ndarray:
        return np.arange(len(names))[:, None]

    monkeypatch.setattr(projected_groups, "Teams", NotedTeams)
    monkeypatch.setattr(projected_groups, "_rows_with_equal_keys", single_rows)
    return ranks


@pytest.mark.parametrize("sizes", [{"ep": 2}, {"tp": 2, "cp": 2, "ep": 4}], ids=str)
def test_store_requests_equal_those_of_real_gloo(
    sizes: dict[str, int], monkeypatch: pytest.MonkeyPatch
) -> None:
    module = module_of("megatron-0.19")
    with serve_store() as (store, _), recorded_requests(store.port) as (port, requests):
        lines = run_script("gloo", module, port, json.dumps(sizes)).splitlines()
    real = gloo_requests_by_rank(requests, socket.gethostname())
    assert len(real) == 8
    assert sum(map(len, real)) == len(requests) - 8, "all requests but the ADDs of init/"
    real_sockets = sum(int(line.split()[1]) for line in lines if line.startswith("sockets "))

    groups = layout_text("megatron-0.19", sizes)
    with serve_store() as (store, _), recorded_requests(store.port) as (port, requests):
        flags = ("--plan", "pytorch-2.13", "--groups", groups, "--store", f"127.0.0.1:{port}")
        over_sockets = emucoll_run("-np", 8, *flags)
    assert gloo_requests_by_rank(requests, "emulated") == real

    options = {"np": 8, "plan": "pytorch-2.13", "groups": groups}
    (spec,) = expand_options(options | {"world": "virtual", "cluster": "ethernet-64"})
    setting = make_setting(find_cluster("ethernet-64", 1), sequential_hosts(8, 8))
    projected_s, projected = GroupProjection(resolve(spec), setting).run()
    in_virtual_time, in_recordings = spy_on(StoreClient, monkeypatch), spy_on(Client, monkeypatch)
    virtual, ranks = run(spec), record_every_rank(monkeypatch)
    assert GroupProjection(resolve(spec), setting).run() == (projected_s, projected)
    in_projection = defaultdict(list)
    for client, its_requests in in_recordings.items():
        in_projection[ranks[client]] += its_requests
    assert sorted(in_virtual_time.values()) == sorted(in_projection.values()) == real

    for kinds in (over_sockets.groups, virtual.groups, projected):
        gloo_kinds = [kind for kind in kinds if kind.kind.endswith("-gloo")]
        assert sum(kind.requests for kind in gloo_kinds) == sum(map(len, real))
        assert sum(kind.descriptors for kind in gloo_kinds) == real_sockets
