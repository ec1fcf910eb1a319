"""`check` works in a checkout as it is, with files that git does not have."""

import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.command import Commands, Ended
from tests.repositories import commit, write
from tests.small_nccl import BUILD_COMMAND, SOURCES

pytestmark = [pytest.mark.timeout(300)]
RENDEZVOUS = """\
from mine import keys_pb2
from mine.generated.v1 import values


def join(store, rank, world_size):
    store.set(f"{keys_pb2.PREFIX}/{rank}", values.READY)
"""
IGNORED = {"mine/keys_pb2.py": "PREFIX = 'a'\n", "mine/generated/v1/values.py": "READY = '1'\n"}
DRIVER = {"driver.py": "from mine.rendezvous import join as main\n"}
CHECK_FILE = """
[[runs]]
np = 4
program = "mine.rendezvous:join"
world = "virtual"
cluster = "ethernet-64"

[[gates]]
exact = "ranks.requests"
"""


@pytest.fixture
def top(tmp_path: Path) -> Path:
    files = {"mine/__init__.py": "", "mine/rendezvous.py": RENDEZVOUS, "keys.proto": ""}
    files |= {".gitignore": "*_pb2.py\ngenerated/\n__pycache__\n", "check.toml": CHECK_FILE}
    commit(tmp_path / "repository", files | IGNORED)
    return tmp_path / "repository"


def check(emucoll: Commands, top: Path, *options: object) -> Ended:
    return emucoll("check", *options, "--base", "main", "--json", cwd=top)


@pytest.mark.full
def test_the_base_gets_generated_modules_whose_source_must_not_change(
    emucoll: Commands, top: Path
) -> None:
    ended = check(emucoll, top, "check.toml")
    assert ended.exit_code == 0, ended.error
    assert any("mine/keys_pb2.py" in sentence for sentence in ended.document["not_checked"])
    write(top, {"keys.proto": "message Key {}\n"})
    ended = check(emucoll, top, "check.toml")
    assert ended.exit_code == 4 and "keys.proto changed" in ended.error["evidence"]
    assert all((top / name).read_text() == text for name, text in IGNORED.items())


def test_the_base_neither_runs_nor_changes_the_working_trees_files(
    emucoll: Commands, top: Path
) -> None:
    overwrite = "    open('mine/generated/notes', 'w').close()\n"
    commit(top, {"mine/rendezvous.py": RENDEZVOUS + overwrite})
    (top / "mine/link_pb2.py").symlink_to("rendezvous.py")
    files = {"mine/rendezvous.py": f"{RENDEZVOUS}    store.add('more', 1)\n"}
    files["check.toml"] = CHECK_FILE.replace("rendezvous", "link_pb2")
    write(top, {**files, "mine/generated/notes": "mine"})
    gate = check(emucoll, top, "check.toml").document["gates"][0]
    assert (gate["verdict"], gate["candidate"] - gate["base"]) == ("fail", 4)
    assert (top / "mine/generated/notes").read_text() == "mine"


@pytest.mark.full
def test_the_command_of_a_failure_finds_a_package_in_src(emucoll: Commands, tmp_path: Path) -> None:
    join = "def join(store, rank, world_size):\n    store.add('count', 1)\n"
    files = {"pyproject.toml": "", "src/mine/__init__.py": "", **DRIVER}
    commit(top := tmp_path / "repository", {**files, "src/mine/rendezvous.py": join})
    write(top, {"src/mine/rendezvous.py": f"{join}    assert rank < 5\n"})
    gate = check(emucoll, top, "--program", "driver:main", "--max-np", 128).document["gates"][0]
    command = gate["command"].replace("emucoll run", f"{sys.executable} -m emucoll run")
    repeated = subprocess.run(command, shell=True, cwd=top, capture_output=True, text=True)
    assert repeated.returncode == 1 and "AssertionError" in repeated.stderr, repeated.stderr


@pytest.mark.full
def test_a_driver_need_not_be_committed(emucoll: Commands, top: Path) -> None:
    write(top, {**DRIVER, "mine/rendezvous.py": f"{RENDEZVOUS}    assert rank < 12\n"})
    ended = check(emucoll, top, "--program", "driver:main", "--max-np", 128)
    assert ended.exit_code == 1
    assert ended.document["gates"][0]["changed_line"] == "mine/rendezvous.py:7"
    assert "driver.py" in ended.document["loaded"]["base"]


@pytest.mark.full
@pytest.mark.parametrize("is_renamed", [False, True])
def test_new_code_is_not_compared_with_itself(
    emucoll: Commands, top: Path, is_renamed: bool
) -> None:
    if is_renamed:
        commit(top, DRIVER)
        (top / "driver.py").rename(top / "new.py")
    else:
        write(top, {"new.py": "def main(store, rank, world_size):\n    store.add('a', 1)\n"})
    ended = check(emucoll, top, "--program", "new:main", "--max-np", 128)
    assert (ended.exit_code, ended.error["code"]) == (4, "nothing-to-compare")


@pytest.mark.full
def test_a_base_is_built_once_by_an_ignored_script(emucoll: Commands, tmp_path: Path) -> None:
    top, log = tmp_path / "nccl", tmp_path / "builds"
    table = 'np = 2\nlibrary = "small.a"\nbuild = "sh build.sh"'
    files = {source.name: source.read_text() for source in SOURCES.glob("*.c")}
    files["check.toml"] = f'[[runs]]\n{table}\n[[gates]]\nexact = "library.gpu_calls"\n'
    commit(top, {**files, ".gitignore": "/build*\n*.[oa]\n"})

    def builds_of_base(script: str) -> int:
        write(top, {"build.sh": f"pwd >> {log}\n{script}"})
        log.write_text("")
        ended = check(emucoll, top, "check.toml")
        assert ended.exit_code == 0, ended.error
        return sum(folder != str(top) for folder in log.read_text().splitlines())

    scripts = [BUILD_COMMAND, BUILD_COMMAND, f"FLAGS=-O0\n{BUILD_COMMAND}"]
    assert list(map(builds_of_base, scripts)) == [1, 0, 1]


@pytest.mark.full
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("changed", "exit_code"),
    [("csrc/limits.inc", 4), ("setup.py", 4), ("tests/data.json", 0), ("pretrain.py", 0)],
)
def test_a_library_that_is_not_imported_may_be_built_from_any_file(
    emucoll: Commands, top: Path, changed: str, exit_code: int
) -> None:
    program = "def join(store, rank, world_size):\n    store.add('a', 1)\n"
    ignored = (top / ".gitignore").read_text()
    commit(top, {"mine/rendezvous.py": program, changed: "1\n", ".gitignore": f"{ignored}*.so\n"})
    (top / "mine/generated/loop").symlink_to("loop")
    write(top, {"mine/libkeys.so": "", changed: "2\n"})
    assert check(emucoll, top, "check.toml").exit_code == exit_code
