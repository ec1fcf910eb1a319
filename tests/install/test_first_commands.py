"""emucoll in new virtual environments: with the oldest dependencies that pyproject.toml allows,
with another Python, and from sources that have lost their links.
"""

import json
import os
import re
import subprocess
import sys
import tomllib
from collections.abc import Iterable
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from emucoll.harness.runtime.library.debian import cache_folder
from tests.documented import follow, is_current
from tests.installed import CHECKOUT, Installed, build_wheel, copy_sources, new_environment

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900), pytest.mark.usefixtures("environment")]
PROJECT = tomllib.loads((CHECKOUT / "pyproject.toml").read_text())
OLDEST_PYTHON = PROJECT["project"]["requires-python"].removeprefix(">=")
OTHER_PYTHON = os.environ.get("EMUCOLL_OTHER_PYTHON", "")
PRINT_ALL_HELP = """
import click
from emucoll.harness.cli.commands import commands

def print_help(command, words):
    assert commands.main([*words, "--help"], "emucoll", standalone_mode=False) == 0
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            print_help(command.get_command(context, name), [*words, name])

print_help(commands, [])
"""
MORE_COMMANDS = (
    "report last --out report.html",
    "run -np 64 --plan nccl-2.27.7",
    "run -np 64 --world virtual --cluster ethernet-64",
    "sweep -np 4..64",
    "project --plan nccl-2.27.7 -np 1024 --cluster h100-roce-16k --draws 0",
    "ft run --replicas 2 --ranks-per-replica 2 --steps 3",
    "ett --profile h100-98k",
    f"diagnose {CHECKOUT}/examples/logs/late-node",
)


@pytest.fixture
def environment(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """pip has the Makefile's cache, and commands keep a history, as those of users do."""
    monkeypatch.setenv("PIP_CACHE_DIR", str(cache_folder() / "pip"))
    monkeypatch.setenv("EMUCOLL_STATE", str(tmp_path / "state"))
    monkeypatch.delenv("EMUCOLL_HISTORY")


def lowest_versions(requirements: Iterable[str]) -> dict[str, str]:
    """Return `name==version` by name, for the lower bound that each requirement must have."""
    pins = {}
    for requirement in map(Requirement, requirements):
        (bound,) = requirement.specifier
        assert bound.operator == ">=", requirement
        pins[requirement.name] = f"{requirement.name}=={bound.version}"
    return pins


def assert_starts(installed: Installed) -> None:
    """The README's first command, the help of every command, and a usage error."""
    first = re.search(r"^emucoll run [^#]*", (CHECKOUT / "README.md").read_text(), re.MULTILINE)
    assert first is not None
    result = json.loads(installed(*first[0].split(), "--json"))
    assert (result["ok"], result["wrong"]) == (True, 0)
    printed = installed("python", "-c", PRINT_ALL_HELP)
    assert all(f"Usage: emucoll {name} " in printed for name in ("run", "ft fuzz", "plans"))
    refusal = json.loads(installed("emucoll", "run", "-np", "many", "--json", exit_code=2))
    assert "-np" in refusal["error"]["what"]


def assert_works(installed: Installed) -> None:
    """It starts, compiles its code, and runs commands that need the other dependencies."""
    cache = {"XDG_CACHE_HOME": str(installed.folder / "cache")}
    result = json.loads(
        installed("emucoll", "run", "-np", "16", "--driver=compiled", "--json", **cache)
    )
    assert result["allgathers"][0]["driver"] == "compiled"
    assert_starts(installed)
    for command in MORE_COMMANDS:
        installed("emucoll", *command.split(), **cache)
    assert "plotly" in (installed.folder / "report.html").read_text()


@pytest.mark.full
def test_the_oldest_click(tmp_path: Path) -> None:
    pin = lowest_versions(PROJECT["project"]["dependencies"])["click"]
    installed = new_environment(tmp_path, borrow_packages=True)
    installed.install("--no-deps", pin, str(build_wheel(CHECKOUT, tmp_path)))
    imported = installed("python", "-c", "import click; print(click.__file__)")
    assert Path(imported.strip()).is_relative_to(installed.environment)
    assert_starts(installed)


@pytest.mark.full
@pytest.mark.skipif(
    not sys.version.startswith(f"{OLDEST_PYTHON}."),
    reason=f"the oldest releases have wheels for Python {OLDEST_PYTHON}",
)
def test_the_oldest_of_all_dependencies(tmp_path: Path) -> None:
    installed = new_environment(tmp_path, borrow_packages=False)
    installed.install(*lowest_versions(PROJECT["build-system"]["requires"]).values())
    pins = lowest_versions(PROJECT["project"]["dependencies"]).values()
    installed.install("--only-binary=numpy,scipy,llvmlite,numba", *pins)
    installed.install("--no-build-isolation", "--no-index", str(CHECKOUT))
    assert_works(installed)


@pytest.mark.full
@pytest.mark.skipif(not OTHER_PYTHON, reason="name an interpreter in EMUCOLL_OTHER_PYTHON")
def test_another_python(tmp_path: Path) -> None:
    installed = new_environment(tmp_path, borrow_packages=False, python=OTHER_PYTHON)
    installed("python", "-m", "ensurepip")  # this Python's pip may be too old for it
    installed("python", "-m", "pip", "install", "--no-compile", str(CHECKOUT))
    assert_works(installed)


@pytest.mark.full
@pytest.mark.parametrize("flags", [(), ("--editable",)], ids=["plain", "editable"])
def test_sources_without_links(tmp_path: Path, flags: tuple[str, ...]) -> None:
    sources = copy_sources(tmp_path / "sources", links_as_text=True)
    installed = new_environment(tmp_path, borrow_packages=True)
    installed.install(*flags, str(sources))
    assert_starts(installed)
    assert "0 OK" in installed._replace(folder=sources)(
        "python", "-m", "emucoll", "run", "-np", "8"
    )


@pytest.mark.full
def test_the_readme_works_after_installing_from_git(tmp_path: Path) -> None:
    """pip builds a wheel from the URL, and installs that."""
    installed = new_environment(tmp_path, borrow_packages=True)
    installed.install(f"git+file://{CHECKOUT}")
    assert_starts(installed)
    sections = (CHECKOUT / "README.md").read_text().split("\n## ")
    text = "\n".join(section for section in sections if "# needs a checkout" not in section)
    printed = list(follow(text, tmp_path, with_slow=True, installation=installed.environment))
    assert [example.arguments[0] for example, _ in printed] == ["sweep", "profile"]
    for example, screen in printed:
        assert is_current(example, screen), f"`{example.command}` printed:\n{screen.text}"


@pytest.mark.full
def test_the_commands_of_the_page_on_ci(tmp_path: Path) -> None:
    page = (CHECKOUT / "docs/guides/gate-pull-requests.md").read_text()
    (build,) = re.findall(r"^pip wheel .*", page, re.MULTILINE)
    (install,) = set(re.findall(r"- (?:run: )?(pip install vendor.*)", page))
    installed = new_environment(tmp_path, borrow_packages=True)
    script = f'pip() {{ python -m pip "$@"; }}; {build}; {install}'
    subprocess.run(
        ["sh", "-ec", script.replace("path/to/emucoll", str(CHECKOUT))],
        cwd=installed.folder,
        env=os.environ | {"PATH": f"{installed.environment}/bin:{os.environ['PATH']}"},
        check=True,
    )
    assert_starts(installed)
