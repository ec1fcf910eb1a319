"""The generated pages of the manual are current, and its site builds without a warning."""

import subprocess
import sys
from pathlib import Path

import pytest

from docs.tools.python_reference import SECTIONS
from docs.tools.reference import GENERATED_PAGES
from emucoll import api


@pytest.mark.parametrize("page", GENERATED_PAGES, ids=lambda page: page.name)
def test_the_reference_is_current(page: Path) -> None:
    assert page.read_text() == GENERATED_PAGES[page](), "run `make reference`"


def test_the_reference_has_every_function_of_the_api() -> None:
    described = {path for entries in SECTIONS.values() for path in entries}
    assert {f"emucoll.api:{name}" for name in api.__all__ if name.islower()} <= described


@pytest.mark.ci
def test_the_site_builds_in_strict_mode(repository: Path, tmp_path: Path) -> None:
    """MkDocs also checks every link and every anchor."""
    built = subprocess.run(
        [sys.executable, "-m", "mkdocs", "build", "--strict", "--site-dir", tmp_path],
        cwd=repository,
        capture_output=True,
        text=True,
    )
    assert built.returncode == 0, built.stderr
    assert "emucoll run" in (tmp_path / "index.html").read_text()
    assert "class Tree" in (tmp_path / "repository/examples/tree.py.html").read_text()


def test_the_python_reference_has_the_hosts_of_a_job() -> None:
    text = next(page for page in GENERATED_PAGES if page.name == "python.md").read_text()
    section = text.partition("### Job\n")[2].partition("\n### ")[0]
    assert all(f"- `{name}" in section for name in ("hosts:", "leaders:", "host(", "host_ranks("))
