"""`--param` passes keywords to the user's designs, and a sweep ranks their values."""

from pathlib import Path

import pytest

from emucoll import api
from emucoll.parameters import join_name, split_name
from tests.cli.command import Commands
from tests.repositories import commit, write

DESIGNS = """\
from emucoll.formation.tcpstore import TcpStoreRing
from emucoll.formation.base import Formation

async def kbruck(comm, radix=2):
    n, r = comm.nranks, comm.rank
    distance = 1
    while distance < n:
        hops = [j * distance for j in range(1, radix) if j * distance < n]
        for hop in hops:
            await comm.send((r - hop) % n, comm.wrap(range(r, r + min(distance, n - hop))))
        for hop in hops:
            await comm.recv((r + hop) % n)
        distance *= radix

async def needy(comm, *, radix):
    await kbruck(comm, radix)

class Plain(Formation):
    server = "store"

    async def form(self, rank, job):
        return await TcpStoreRing().form(rank, job)

class Wide(Plain):
    def __init__(self, radix, label="x"):
        self.radix = 12 // radix

    async def form(self, rank, job):
        assert self.radix == 4
        return await super().form(rank, job)

def writes(store, rank, world_size, keys=1):
    for key in range(keys):
        store.set(f"{rank}/{key}", "x")

async def typed(rank, world_size, **given):
    assert repr(given) == repr(dict(a=-3, b=0.5, c=True, d=None, e="x y,z", f="4", g="a.toml"))
"""
STATE = "\nCALLS = []\ndef note():\n    CALLS.append(1)\n"
VIRTUAL = "--world", "virtual"


@pytest.fixture
def folder(tmp_path: Path) -> Path:
    write(tmp_path / "work", {"tuned.py": DESIGNS, "copied.py": DESIGNS + STATE})
    return tmp_path / "work"


@pytest.mark.parametrize(
    "value", [4, -1.5, 1e22, False, None, "", "4", "none", "'a'", "a+b=%2C, c"]
)
def test_a_name_keeps_the_value_and_its_type(value: object) -> None:
    name = join_name("a.b:c", {"key": value})
    assert repr(split_name(name)) == repr(("a.b:c", {"key": value}))
    assert not set(name) & set(", '")


@pytest.mark.full
@pytest.mark.parametrize("module", ["tuned", "copied"])
@pytest.mark.parametrize("world", ["virtual", pytest.param("loopback", marks=pytest.mark.ci)])
def test_every_kind_of_design_gets_its_keyword(
    emucoll: Commands, folder: Path, module: str, world: str
) -> None:
    run = "run", "-np", 9, "--world", world, "--json"
    designs = "--formation", f"{module}:Wide", "--allgather", f"{module}:needy"
    ring = emucoll(*run, *designs, "--param", "radix=3", cwd=folder)
    assert ring.exit_code == 0
    assert ring.document["allgathers"][0]["steps"] == 2
    program = emucoll(*run, "--program", f"{module}:writes", "--param", "keys=5", cwd=folder)
    assert sum(call["calls"] for call in program.document["program"]["calls"]) == 9 * 5


def test_values_are_read_as_people_type_them(emucoll: Commands, folder: Path) -> None:
    settings = "g=a.toml", "a=-3", "b=.5", "c=true", "d=None", "e='x y,z'", 'f="4"'
    flags = [f"--param={setting}" for setting in settings]
    ended = emucoll("run", "-np", 2, *VIRTUAL, "--program", "tuned:typed", *flags, cwd=folder)
    assert ended.exit_code == 0


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("words", "message"),
    [
        ("run --allgather tuned:kbruck --param radx=2", "tuned:kbruck takes radix."),
        ("run --allgather tuned:kbruck+radx=2", "It takes radix."),
        ("sweep --formation tuned:Plain,tuned:Wide --param a=1", "Wide takes radix, label."),
        ("run --formation tuned:Plain --param a=1", "takes no parameters"),
        ("run --program tuned:writes --param rank=1", "takes keys."),
        ("run --param a=1", "Name your own"),
        ("run --plan nccl-2.27.7 --param a=1", "does not apply to a plan"),
        ("run --allgather tuned:needy", "add --param radix=VALUE"),
        ("run --formation tuned:Wide --param label=y", "add --param radix=VALUE"),
        ("run --formation tuned:Wide --param radix=0", "ZeroDivisionError"),
        ("run --allgather tuned:kbruck --param radix=2,4", "emucoll sweep"),
        ("profile --allgather tuned:kbruck --param radix=2,4", "emucoll sweep"),
        ("run --allgather tuned:kbruck --param radix", "NAME=VALUE"),
        ("sweep --allgather tuned:kbruck --param radix=[2,4]", "NAME=VALUE"),
        ("sweep --allgather tuned:kbruck --param radix=2,b=4", "of its own"),
        ("sweep --allgather tuned:kbruck --param radix=2 --param radix=4", "only once"),
    ],
)
def test_mistakes_are_refused(emucoll: Commands, folder: Path, words: str, message: str) -> None:
    ended = emucoll(*words.split(), "-np", 8, "--json", cwd=folder)
    assert ended.exit_code == 2
    assert message in ended.error["what"]


@pytest.mark.full
def test_a_sweep_ranks_the_values_and_resumes(emucoll: Commands, folder: Path) -> None:
    sweep = "sweep", "-np", 8, *VIRTUAL, "--allgather", "tuned:kbruck,bruck", "--out", "o", "--json"
    emucoll(*sweep, "--no-project", "--param", "radix=4", cwd=folder)
    stored = {path: path.stat().st_mtime_ns for path in folder.glob("o/runs/*/*.json")}
    ended = emucoll(*sweep, "--target", 64, "--param", "radix=2..4", "--resume", cwd=folder)
    names = {"tcpstore bruck", *(f"tcpstore tuned:kbruck+radix={radix}" for radix in (2, 4))}
    assert {standing["of"] for standing in ended.document["ranking"]} == names
    assert stored and all(path.stat().st_mtime_ns == time for path, time in stored.items())
    assert all(name in (folder / "o/sweep.html").read_text() for name in names)


@pytest.mark.full
def test_python_takes_a_dictionary(folder: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    formations = ["tuned:Wide", "tcpstore"]
    grid = api.specs(np=4, formation=formations, allgather="tuned:kbruck", param={"radix": [2, 3]})
    assert [spec.label for spec in grid] == [
        "tuned:Wide+radix=2 tuned:kbruck+radix=2",
        "tuned:Wide+radix=3 tuned:kbruck+radix=3",
        "tcpstore tuned:kbruck+radix=2",
        "tcpstore tuned:kbruck+radix=3",
    ]
    spec = api.spec(np=9, world="virtual", allgather="tuned:kbruck", param={"radix": 3})
    assert api.run(spec).allgathers[0].steps == 2
    projected = api.project(np=16, allgather="tuned:kbruck", param="radix=2,4", draws=0)
    assert len({plan.name for plan in projected.plans}) == 2
    with pytest.raises(api.UsageError, match="sweep"):
        api.profile(allgather="tuned:kbruck", param={"radix": [2, 3]})


CHECK_FILE = """\
[[runs]]
np = 8
world = "virtual"
program = "tuned:writes"
param = { keys = 3 }
[[gates]]
exact = ["requests"]
"""


@pytest.mark.full
def test_a_check_gives_the_value_to_both_sides(emucoll: Commands, folder: Path) -> None:
    commit(folder, {"check.toml": CHECK_FILE})
    check = "check", "check.toml", "--base", "main", "--json"
    assert emucoll(*check, cwd=folder).document["verdict"] == "pass"
    write(folder, {"tuned.py": DESIGNS.replace("range(keys)", "range(keys * keys)")})
    ended = emucoll(*check, cwd=folder)
    assert ended.document["verdict"] == "fail"
    assert "tuned:writes+keys=3" in ended.document["gates"][0]["command"]
    write(folder, {"check.toml": CHECK_FILE.replace("= 3", "= [2, 3]")})
    assert "emucoll sweep" in emucoll(*check, cwd=folder).error["what"]


@pytest.mark.full
def test_a_base_without_the_parameter_decides_nothing(emucoll: Commands, folder: Path) -> None:
    commit(folder, {"tuned.py": DESIGNS.replace(", keys=1", "").replace("range(keys)", "[0]")})
    write(folder, {"tuned.py": DESIGNS})
    flags = "--program", "tuned:writes", "--param", "keys=3", "--max-np", 128
    ended = emucoll("check", *flags, "--base", "main", "--json", cwd=folder)
    assert (ended.exit_code, ended.error["code"]) == (4, "nothing-to-compare")
    # Another run that can be compared does not make it a pass.
    write(folder, {"check.toml": CHECK_FILE + '[[runs]]\nnp = 8\nworld = "virtual"\n'})
    ended = emucoll("check", "check.toml", "--base", "main", "--json", cwd=folder)
    assert ended.exit_code == 4
    assert "has no parameter keys" in ended.document["gates"][0]["note"]
