from pathlib import Path

import pytest


@pytest.fixture(autouse=True)
def job(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty working folder, and a state folder beside it."""
    (folder := tmp_path / "job").mkdir()
    monkeypatch.chdir(folder)
    monkeypatch.setenv("EMUCOLL_STATE", str(tmp_path / "state"))
    return folder
