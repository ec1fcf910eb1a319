"""Where downloads are kept, and that tests which need the same one make it only once."""

import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from emucoll.harness.runtime.library import debian
from tests.interop import fetch


def test_two_tests_that_need_pytorch_at_once_install_it_once(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    targets = []

    def slow_pip(*command: str | Path) -> None:
        targets.append(target := Path(command[-1]))
        (target / "torch").mkdir(parents=True)
        (target / "torch" / "__init__.py").touch()
        (target / "torch" / "distributed.py").touch()
        time.sleep(0.1)

    monkeypatch.setenv("EMUCOLL_CACHE", str(tmp_path))
    monkeypatch.setattr(fetch, "_run", slow_pip)
    with ThreadPoolExecutor() as pool:
        first, second = pool.map(lambda _: fetch.fetch_torch(), range(2))
    assert first == second and (first / "torch" / "distributed.py").is_file()
    assert len(targets) == 1


@pytest.mark.parametrize(
    ("variables", "folder"),
    [
        ((), "HOME/.cache/emucoll"),
        (("XDG_CACHE_HOME",), "XDG_CACHE_HOME/emucoll"),
        (("XDG_CACHE_HOME", "EMUCOLL_CACHE"), "EMUCOLL_CACHE"),
    ],
)
def test_nccl_is_kept_in_the_cache_that_the_user_has_chosen(
    variables: tuple[str, ...], folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in ("XDG_CACHE_HOME", "EMUCOLL_CACHE"):
        monkeypatch.delenv(name, raising=False)
    for name in ("HOME", *variables):
        monkeypatch.setenv(name, str(tmp_path / name))
    monkeypatch.setenv("PATH", "")  # without apt, a miss fails instead of downloading
    archive = tmp_path / folder / "debian" / "trixie" / "libnccl_static.a"
    archive.parent.mkdir(parents=True)
    archive.touch()
    assert debian.fetch() == archive
