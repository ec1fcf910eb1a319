from functools import partialmethod
from pathlib import Path

import pytest

from emucoll.harness.runtime.layer.workspace import Workspace
from tests.namespaces import require_landlock, require_overlays


@pytest.fixture(autouse=True)
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working folder, and a state folder beside it."""
    (folder := tmp_path / "job").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("EMUCOLL_STATE", str(tmp_path / "state"))
    return folder


@pytest.fixture
def unconfined(monkeypatch: pytest.MonkeyPatch) -> None:
    """Nothing is mounted."""
    monkeypatch.setenv("EMUCOLL_CONFINE", "off")


@pytest.fixture
def confined(tmp_path: Path) -> None:
    """The machine allows overlays."""
    require_overlays(tmp_path)


@pytest.fixture
def landlocked(monkeypatch: pytest.MonkeyPatch) -> None:
    """The command has a reason to mount nothing, and the kernel has Landlock."""
    require_landlock()
    monkeypatch.setattr(Workspace, "confine", partialmethod(Workspace.confine, obstacle="a test"))


@pytest.fixture(
    params=[
        "landlocked",
        pytest.param("confined", marks=pytest.mark.ci),
        pytest.param("unconfined", marks=pytest.mark.full),
    ]
)
def either_way(request: pytest.FixtureRequest) -> str:
    """What Python does with files does not depend on overlays."""
    request.getfixturevalue(request.param)
    return str(request.param)
