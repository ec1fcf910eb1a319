"""emucoll as users install it, beside folders of their own that are called as ours are."""

import re
import subprocess
from pathlib import Path

import pytest

from tests.documented import file_in
from tests.installed import CHECKOUT, Installed, build_wheel, copy_sources, new_environment
from tests.repositories import write

pytestmark = pytest.mark.ci
TAKEN_NAMES = ("harness", "profiles", "tests")
FORMATION = """
from emucoll.formation.tcpstore import TcpStoreRing


class Mine(TcpStoreRing):
    pass
"""
TEST = """
import harness, profiles, tests
from harness.bootstrap import Mine


def test_each_name_is_the_users_own(emucoll):
    assert all("users" in each.__file__ for each in (harness, profiles, tests))
    assert emucoll.run(np=4, formation="harness.bootstrap:Mine", steps=1).ok
"""
CHECK = """
[[runs]]
np = [8]
formation = "mine:Backward"

[[gates]]
exact = "store.requests"
"""


def as_repository(folder: Path) -> str:
    """The address of a git repository of the checkout as it is, changes and all."""
    git = ["git", "-c", "user.name=test", "-c", "user.email=test@localhost"]
    copy_sources(folder)
    for command in (["init", "--quiet"], ["add", "."], ["commit", "--quiet", "-m", "as it is"]):
        subprocess.run([*git, *command], cwd=folder, check=True)
    return f"git+file://{folder}"


@pytest.fixture(scope="module", params=["folder", pytest.param("git-url", marks=pytest.mark.full)])
def installed(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Installed:
    """What emucoll needs comes from this Python's own packages, emucoll itself from its wheel."""
    top = tmp_path_factory.mktemp("installed")
    source = str(CHECKOUT) if request.param == "folder" else as_repository(top / "repository")
    installed = new_environment(top, borrow_packages=True)
    installed.install("--no-deps", str(build_wheel(source, top)))
    folder = installed.folder
    for name in TAKEN_NAMES:
        (folder / name).mkdir(parents=True)
        (folder / name / "__init__.py").touch()
    (folder / "harness" / "bootstrap.py").write_text(FORMATION)
    (folder / "tests" / "test_mine.py").write_text(TEST)
    return installed


@pytest.mark.full
def test_users_tests_find_the_users_own_modules(installed: Installed) -> None:
    assert "1 passed" in installed("python", "-m", "pytest", "-q", "-p", "no:cacheprovider")


@pytest.mark.full
@pytest.mark.parametrize("variables", [{}, {"PYTHONPATH": "."}])
def test_a_formation_of_a_harness_of_ones_own(
    installed: Installed, variables: dict[str, str]
) -> None:
    words = ("run", "-np", "64", "--formation", "harness.bootstrap:Mine", "--quiet")
    assert "using the harness.bootstrap:Mine" in installed("emucoll", *words, **variables)


@pytest.mark.full
def test_a_formation_is_found_in_a_harness_without_init(
    installed: Installed, tmp_path: Path
) -> None:
    write(tmp_path, {"harness/bootstrap.py": FORMATION})
    words = ("run", "-np", "4", "--formation", "harness.bootstrap:Mine", "--quiet")
    assert "using the harness.bootstrap:Mine" in installed._replace(folder=tmp_path)(
        "emucoll", *words
    )


def test_other_programs_get_no_module_and_no_import_hook(installed: Installed) -> None:
    program = "import sys; print(list(sys.modules), sys.meta_path)"
    assert "emucoll" not in installed("python", "-c", program).lower()


@pytest.mark.full
@pytest.mark.parametrize("installed", ["folder"], indirect=True)
def test_the_first_hour(installed: Installed, tmp_path: Path, state: Path) -> None:
    """With nothing but the wheel, the guide's formation, and a check file."""
    user = installed._replace(folder=tmp_path)
    assert "0 OK" in user("python", "-m", "emucoll", "run", "-np", "256", "--live")
    assert (state / "live-report.html").exists()

    source = file_in("guides/write-a-formation.md", "backward.py")
    (tmp_path / "mine.py").write_text(source)
    mine = ("--formation", "mine:Backward")
    assert "0 OK" in user("emucoll", "run", "-np", "8", *mine, "--out", "good")

    dial = "prev = await connect_bootstrap(rank, address, job)"
    (tmp_path / "stuck.py").write_text(source.replace(dial, "prev = await listener.accept()"))
    stuck = ("--formation", "stuck:Backward", "--deadline", "2s")
    told = user("emucoll", "run", "-np", "8", *stuck, exit_code=3)
    line = source[: source.index(dial)].count("\n") + 1
    assert "ranks 0 to 7 deadlocked" in " ".join(told.replace("#", "").split())
    assert f"stuck.py:{line}" in told

    user("emucoll", "report", "good", "last", "--out", "both.html")
    assert f"stuck.py:{line}" in (tmp_path / "both.html").read_text()
    assert re.search(r"store\.requests +n ", user("emucoll", "sweep", "-np", "4..64", *mine))

    (tmp_path / "checks").mkdir()
    (tmp_path / "checks" / "mine.toml").write_text(CHECK)
    user("emucoll", "check", "checks/mine.toml", "--update")
    (tmp_path / "mine.py").write_text(source.replace("store.close()", "await store.add(b'n', 1)"))
    assert "store.requests" in user("emucoll", "check", "checks/mine.toml", exit_code=1)
    assert len(list((state / "runs").iterdir())) == 3, "sweeps and checks keep nothing there"
