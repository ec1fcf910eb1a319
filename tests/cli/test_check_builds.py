"""`emucoll check` with a library: what it refuses, and how it builds, before any NCCL is loaded."""

import signal
from pathlib import Path
from xml.etree import ElementTree

import pytest

from tests.cli.command import Commands, send
from tests.repositories import commit, write

CHECK = "check", "check.toml", "--base", "HEAD", "--json"
GATE = '[[gates]]\nexact = "messages"\n'
BROKEN = "echo 'init.cc:7: error: ``` <b>' >&2; exit 3"


def runs(library: object = "lib.so", build: str | None = "sh build.sh") -> str:
    table = f'[[runs]]\nnp = [2, 4]\nlibrary = "{library}"\n'
    return table if build is None else f'{table}build = "{build}"\n'


@pytest.fixture
def top(tmp_path: Path) -> Path:
    return tmp_path / "nccl"


def test_a_candidate_that_does_not_build_fails(emucoll: Commands, top: Path) -> None:
    commit(top, {"check.toml": runs() + GATE, "build.sh": "touch lib.so"})
    write(top, {"build.sh": BROKEN, "lib.so": "of an earlier build"})
    ended = emucoll(*CHECK, "--junit", "junit.xml", "--markdown", "check.md", cwd=top)
    assert (ended.exit_code, ended.document["verdict"]) == (1, "fail")
    assert "exit code 3" in ended.error["what"]
    assert ended.error["evidence"] == "init.cc:7: error: ``` <b>"
    assert "init.cc:7" in ElementTree.parse(top / "junit.xml").findtext("*/failure", "")
    assert "\n````\ninit.cc:7: error: ``` <b>\n````\n" in (top / "check.md").read_text()


def test_a_base_that_does_not_build_is_no_verdict(emucoll: Commands, top: Path) -> None:
    """Each side runs each distinct command once, in its own tree."""
    log = top.parent / "builds"
    tables = 2 * runs(build=f"pwd >> {log}") + runs()
    commit(top, {"check.toml": tables + GATE, "build.sh": BROKEN})
    write(top, {"build.sh": "touch lib.so"})
    ended = emucoll(*CHECK, cwd=top)
    assert (ended.exit_code, ended.document["verdict"]) == (2, None)
    assert ended.error["what"].startswith("HEAD (")
    assert "init.cc:7" in ended.error["evidence"]
    candidate, base = log.read_text().splitlines()
    assert candidate == str(top) != base


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("library", "build", "says"),
    [
        ("{outside}", "exit 1", "both sides would load the same library"),
        ("link.so", "ln -s {outside} link.so", "both sides would load the same library"),
        ("stale.so", "touch {outside}", "has no library stale.so: `build` has not written it"),
        ("stale.so", None, "has no library stale.so: the runs have no `build` command"),
    ],
)
def test_a_library_that_is_not_each_sides_own_is_refused(
    emucoll: Commands, top: Path, library: str, build: str | None, says: str
) -> None:
    outside = top.parent / "shared.so"
    outside.touch()
    commit(top, {"check.toml": runs(library, build).format(outside=outside) + GATE})
    write(top, {"stale.so": "of an earlier build"})
    refused = emucoll(*CHECK, cwd=top)
    assert refused.exit_code == 2
    assert says in refused.error["what"]


@pytest.mark.ci
def test_ctrl_c_ends_the_build_with_its_children(emucoll: Commands, top: Path) -> None:
    """`timeout` moves to a process group of its own. `end` fails if any process is left."""
    script = "timeout 300 sh -c 'touch started; sleep 300' & sleep 300"
    commit(top, {"check.toml": runs() + GATE, "build.sh": script})
    with emucoll.start(*CHECK, cwd=top) as running:
        running.until((top / "started").exists)
        send(running.process.pid, signal.SIGINT)
        assert running.end().exit_code == 130
