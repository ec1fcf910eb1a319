"""What `--script` refuses before it starts a process."""

import sys
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.cli.in_process import refusal


@pytest.fixture(autouse=True)
def in_a_project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "train.py").write_text("def train_step(): pass\n")
    (tmp_path / "broken.py").write_text("def (\n")
    (tmp_path / "launch.sh").write_text("torchrun train.py\n")
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("options", "words"),
    [
        ("--script missing.py", "no such file"),
        ("--script no_such.module", "no such file or module"),
        ("--script ./", "a folder"),
        ("--script launch.sh", "the Python file"),
        ("--script train.py --until train.py", "expected a function or a line"),
        ("--script train.py --real-ranks 128", "no rank 128"),
        ("--script train.py --real-ranks 1-99", "The limit is 64"),
        ("--script train.py --real all", "The limit is 64"),
        ("--script train.py --real one", "--real all or --real-ranks"),
        ("--script train.py --groups tp=8", "its own groups"),
        ("--script train.py --ranks-per-host 7,8", "hosts of one size"),
        ("--script train.py --lr 0.1", "after `--`"),
        ("--script train.py --steps 4", "after `--`"),
        ("--script train.py 4096", "after `--`"),
        ("--until step", "It needs --script"),
    ],
)
def test_options_are_refused_with_the_cause(options: str, words: str) -> None:
    assert words in refusal("run", "-np", 128, *options.split())


def install_metadata(version: str, monkeypatch: pytest.MonkeyPatch) -> None:
    folder = Path("packages", f"torch-{version}.dist-info")
    folder.mkdir(parents=True)
    (folder / "METADATA").write_text(f"Name: torch\nVersion: {version}\n")
    monkeypatch.syspath_prepend(folder.parent.resolve())


@pytest.mark.parametrize(
    ("version", "options", "words"),
    [
        ("2.4.1", "--script train.py", "PyTorch 2.4.1"),
        ("2.130.0", "--script train.py", "PyTorch 2.130.0"),
        ("2.13.0", "--script train.py --until trian_step", "train_step"),
        ("2.13.0", "--script broken.py", "not valid Python"),
        ("2.13.0", "--script train.py --until train.py:9", "ends at line 1"),
    ],
)
def test_a_release_or_a_source_is_refused_by_name(
    version: str, options: str, words: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    install_metadata(version, monkeypatch)
    if "trian" in options:  # searching all installed packages for it would take seconds
        import_module("emucoll.harness.runtime.script.run")
        monkeypatch.setattr("sys.path", sys.path[:1])
    assert words in refusal("run", "-np", 128, *options.split())


@pytest.mark.skipif(find_spec("torch") is not None, reason="PyTorch is installed")
def test_a_missing_pytorch_is_named() -> None:
    assert "needs PyTorch" in refusal("run", "-np", 128, "--script", "train.py")
