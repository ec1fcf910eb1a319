"""Check files with a real library, and the warnings about a library that may be untested."""

import os
import time
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.scaling.check.checkouts.builds import BuildFailed
from emucoll.harness.scaling.check.checkouts.libraries import Libraries
from emucoll.harness.scaling.check.checkouts.worktrees import working_tree
from emucoll.harness.scaling.check.loader import read_check
from tests.repositories import commit

RUNS = '[[runs]]\nnp = "16..256"\nlibrary = "lib.so"\n'
EXACT = '[[gates]]\nexact = "messages"\n'


@pytest.mark.parametrize(
    ("text", "says"),
    [
        (f'[[runs]]\nnp = 2\nbuild = "make"\n{EXACT}', "build needs library"),
        (f'{RUNS}build = ["make"]\n{EXACT}', "expected a string"),
        (f'{RUNS}build = " "\n{EXACT}', "expected a shell command"),
        (f'{RUNS}[[gates]]\nexact = "library.chanels"', "did you mean 'library.channels'"),
        (f'{RUNS}[[gates]]\ntime = "library.timers.bootsrap"', "'library.timers.bootstrap'"),
        (f'{RUNS}[[gates]]\nexact = "library.timers.rest"', "Put it in a time gate"),
        ('[[runs]]\nnp = 2\n[[gates]]\ntime = "library.cpu_s"', "needs runs with a library"),
        (f'{RUNS}[[gates]]\nlaw = "library.cpu_s"\nat-most = "n"', 'real = "one"'),
    ],
)
def test_a_mistake_in_the_file_is_a_usage_error(tmp_path: Path, text: str, says: str) -> None:
    (tmp_path / "check.toml").write_text(text)
    with pytest.raises(UsageError, match=says):
        read_check(str(tmp_path / "check.toml"))


def test_bounds_have_the_metrics_units(tmp_path: Path) -> None:
    (tmp_path / "check.toml").write_text(
        f'{RUNS}[[gates]]\ntime = "library.timers.rest"\nat-most = "5ms"\n'
        '[[gates]]\nexact = "library.device_bytes"\nat-most = "1GiB"\n'
    )
    gates = read_check(str(tmp_path / "check.toml")).gates
    assert [gate.at_most for gate in gates] == [0.005, 2**30]


def test_a_library_that_is_older_than_a_source_gets_a_warning(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    commit(tmp_path, {"check.toml": RUNS + EXACT, "init.cc": ""})
    (tmp_path / "lib.so").touch()
    monkeypatch.chdir(tmp_path)

    def warnings() -> dict[str, str]:
        here = working_tree()
        libraries = Libraries(read_check("check.toml").runs, [here])
        libraries.prepare(here, lambda *_: None)
        return {warning.code: warning.text for warning in libraries.warnings()}

    assert warnings() == {}
    os.utime("init.cc", (time.time() + 60,) * 2)
    assert "older than init.cc" in warnings()["stale-library"]


def test_the_output_of_a_failed_build_stays_whole() -> None:
    output = f"c++ {'-Iinclude ' * 300}init.cc\nundefined reference to _Z{'N4nccl' * 100}"
    assert str(BuildFailed(working_tree(), "make", 2, output)).endswith(output)
