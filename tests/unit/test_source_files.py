"""Sweeps, checks and scripts agree on which files are the user's own."""

import sys
from pathlib import Path
from types import ModuleType

import pytest

from emucoll.source_files import installed_path, loaded_files, own_modules


def test_only_installed_packages_are_left_out(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    files = {
        "my-packages/a_job.py": "def main():\n    import json, a_helper, a_library, a_target",
        "my-packages/a_helper.py": "",
        "site-packages/a_library.py": "",
        "target/a_target.py": "",
        "target/a_target-1.0.dist-info/RECORD": "",
    }
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text(text)
    for folder in tmp_path.iterdir():
        monkeypatch.syspath_prepend(folder)
    assert own_modules(["a_job"]).keys() == {"a_job", "a_helper"}
    assert own_modules(["a_library", "a_target"]).keys() == {"a_library", "a_target"}
    assert installed_path(str(tmp_path / "target/a_target.py")) == "a_target.py"


def test_loaded_files_are_read_without_running_a_lazy_module(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    class Lazy(ModuleType):
        def __getattribute__(self, name: str) -> object:
            raise ImportError(name)

    lazy = Lazy("lazy")
    lazy.__file__ = "lazy.py"
    entries = {"lazy": lazy, "blocked": None, "no_module": 7}
    with monkeypatch.context() as patch:
        for name, module in entries.items():
            patch.setitem(sys.modules, name, module)
        assert loaded_files([*entries, "never_imported"]) == {"lazy": "lazy.py"}
