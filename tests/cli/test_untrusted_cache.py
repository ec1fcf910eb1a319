"""What commands and the API say about compiled code that another user could have written."""

from pathlib import Path

import pytest

from emucoll import api
from tests.cli.command import Commands


@pytest.fixture
def exposed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The first of two files in the user's cache that everybody may write."""
    folder = tmp_path / "cache" / "emucoll"
    folder.mkdir(parents=True)
    for name in ("a.machine", "b.machine"):
        (folder / name).touch()
        (folder / name).chmod(0o666)
    monkeypatch.setenv("XDG_CACHE_HOME", str(folder.parent))
    return folder / "a.machine"


@pytest.mark.ci
def test_a_command_of_many_runs_and_workers_warns_once(emucoll: Commands, exposed: Path) -> None:
    ended = emucoll("sweep", "-np", "8,16", "--workers", 2, "--json", cwd=exposed.parents[2])
    [warning] = [w for w in ended.document["warnings"] if w["code"] == "untrusted-cache"]
    assert ended.exit_code == 0
    assert f"{exposed} (and in 1 more) is ignored" in warning["text"]
    assert ended.err.count("untrusted-cache") == 1


def test_the_api_warns(exposed: Path) -> None:
    with pytest.warns(RuntimeWarning, match="a.machine") as caught:
        assert api.run(api.spec(np=4, world="virtual", cluster="ethernet-64")).ok
    assert len(caught) == 1
