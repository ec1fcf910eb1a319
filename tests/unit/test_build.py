"""A wheel has the same files, whatever has become of the links in the sources."""

import re
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest

from tests.installed import CHECKOUT, LINKS, build_wheel, copy_sources, source_files


@pytest.fixture
def sources(tmp_path: Path) -> Path:
    """The sources, with text files in place of the links."""
    return copy_sources(tmp_path / "sources", links_as_text=True)


def build(sources: Path, kind: str) -> subprocess.CompletedProcess[str]:
    """Call the build backend as pip does. `kind` is wheel, editable or sdist."""
    program = f"import hatchling.build; hatchling.build.build_{kind}('dist')"
    return subprocess.run(
        [sys.executable, "-c", program], cwd=sources, capture_output=True, text=True
    )


def assert_is_complete(wheel: Path) -> None:
    expected = [
        name if name.startswith("emucoll/") else f"emucoll/{name}"
        for name in source_files()
        if name.startswith(("emucoll/", "harness/", "profiles/")) and name not in LINKS
    ]
    with zipfile.ZipFile(wheel) as archive:
        names = [name for name in archive.namelist() if ".dist-info/" not in name]
    assert sorted(names) == sorted(expected)


@pytest.mark.full
def test_a_wheel_from_a_zip_archive(sources: Path, tmp_path: Path) -> None:
    for private in ("profiles/hosts/local.toml", "harness/__pycache__/loop.machine"):
        (sources / private).parent.mkdir()
        (sources / private).touch()
    archive = shutil.make_archive(str(tmp_path / "emucoll"), "zip", tmp_path, "sources")
    assert_is_complete(build_wheel(archive, tmp_path))


@pytest.mark.full
def test_a_wheel_from_the_sdist(tmp_path: Path) -> None:
    sources = copy_sources(tmp_path / "sources")
    assert build(sources, "sdist").returncode == 0
    (sdist,) = sources.glob("dist/*.tar.gz")
    assert_is_complete(build_wheel(sdist, tmp_path))


@pytest.mark.ci
def test_an_editable_installation_restores_the_links(sources: Path) -> None:
    (sources / "emucoll/profiles").unlink()
    assert build(sources, "editable").returncode == 0
    assert [(sources / link).resolve() for link in LINKS] == [
        sources / "harness",
        sources / "profiles",
    ]


@pytest.mark.full
def test_only_an_editable_installation_needs_the_links(sources: Path) -> None:
    (sources / "emucoll/harness").write_text("not ours to replace")
    refused = build(sources, "editable")
    assert refused.returncode != 0 and "needs emucoll/harness to be a symbolic" in refused.stderr
    assert build(sources, "wheel").returncode == 0
    assert_is_complete(*sources.glob("dist/*.whl"))
    assert (sources / "emucoll/harness").read_text() == "not ours to replace"


@pytest.mark.ci
def test_incomplete_sources_are_refused(sources: Path) -> None:
    shutil.rmtree(sources / "harness")
    refused = build(sources, "wheel")
    assert refused.returncode != 0 and "harness/__init__.py is missing" in refused.stderr


def test_nothing_tells_users_to_install_emucoll_by_its_name() -> None:
    """It is on no package index, so the name could lead to somebody else's package."""
    by_name = re.compile(rb"pip3? install( -\S+)* ['\"]?emucoll(?![\w/-])")
    files = [name for name in source_files() if name not in (*LINKS, "CHANGELOG.md")]
    assert [name for name in files if by_name.search((CHECKOUT / name).read_bytes())] == []
