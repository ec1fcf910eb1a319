from pathlib import Path

import pytest

from tests.namespaces import require_overlays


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


@pytest.fixture(params=["unconfined", pytest.param("confined", marks=pytest.mark.ci)])
def either_way(request: pytest.FixtureRequest) -> str:
    """What Python does with files does not depend on overlays."""
    request.getfixturevalue(request.param)
    return str(request.param)
