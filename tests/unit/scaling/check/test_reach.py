"""Which changes may take a shortcut. The job really runs, with the hook of a check."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from emucoll.harness.runtime.layer.opens import watching_opens
from emucoll.harness.scaling.check.checkouts.borrowed_files import BorrowedFiles
from emucoll.harness.scaling.check.checkouts.diff import read_diff
from emucoll.harness.scaling.check.checkouts.worktrees import (
    SideBySide,
    temporary_worktree,
    working_tree,
)
from emucoll.harness.scaling.check.collect.change_watch import ChangeWatch
from emucoll.harness.scaling.check.spec import CheckSpec
from tests.repositories import commit, write

JOB = """\
def main(size):
    delay = size
    delay = min(delay, 5)
    if size < 0:
        print(1)
"""
FILES = {
    "README.md": "one",
    "tests/test_sum.py": "x = 1\n",
    "tools/plot.py": "x = 1\n",
    "large.py": "from tests import test_sum\n",
    "settings.yaml": "a: 1",
    "tuning.md": "one",
    "requirements.txt": "torch==2.12",
}
PROSE, TEST = {"README.md": "two"}, {"tests/test_sum.py": "x = 2\n"}


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("line", "change", "reach"),
    [
        ("pass  # see README.md", PROSE | TEST, "none"),
        ("pass", PROSE | {"report.xml": ""}, "none"),
        ("pass", {"tools/plot.py": "x = 2\n"}, "not-executed"),
        ("pass", {"settings.yaml": "a: 2"}, "executed"),
        ("pass", PROSE | {"requirements.txt": "torch==2.13"}, "executed"),
        ("pass", {}, "executed"),
        ("import os; os.system('cat R*')", PROSE, "executed"),
        ("if size > 4096: open('README.md')", PROSE, "executed"),
        ("if size > 4096: open(f'{name}.md')", PROSE, "executed"),
        ("if size > 4096: import large", TEST, "executed"),
        ("if size > 4096: __import__(f'tests.{name}')", TEST, "executed"),
        ("if size > 4096: open('local.json')", PROSE | {"local.json": "{}"}, "executed"),
        ("if size > 4096: open(environ['TUNING'])", {"tuning.md": "two"}, "executed"),
        ("exec(open('tools/plot.py').read())", {"tools/plot.py": "x = 2\n"}, "executed"),
        ("", {"job.py": JOB.replace("print(1)", "print(2)  # more")}, "not-executed"),
        ("", {"job.py": JOB.replace("print(1)", "yield")}, "executed"),
        ("", {"job.py": JOB.replace("    delay = min(delay, 5)\n", "")}, "executed"),
        ("", {"job.py": JOB.replace("size < 0", "size < -1")}, "executed"),
        (
            "",
            {
                "job.py": JOB.replace("    delay = min(delay, 5)\n", "")
                + "    delay = min(delay, 5)\n"
            },
            "executed",
        ),
    ],
)
def test_reach_of_a_change(
    line: str, change: dict[str, str], reach: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("TUNING", "tuning.md")
    commit(tmp_path, {**FILES, "job.py": f"{JOB}    {line}\n"})
    write(tmp_path, change)
    here, spec = working_tree(), CheckSpec(file="check.toml", runs=(), gates=())
    with (
        temporary_worktree(here, "main") as base,
        SideBySide(here, [base, here]) as trees,
        watching_opens() as inotify,
    ):
        borrowed = BorrowedFiles(spec, here, base, read_diff(base.top, "main", here.top))
        watch = ChangeWatch(spec, trees, borrowed, inotify)
        watch.facts()  # a check asks before its first run, too
        environment = {**os.environ, "PYTHONPATH": str(trees.hook_folder(here))}
        command = sys.executable, "-c", "import job; job.main(8)"
        subprocess.run(command, env=environment, check=True)
        trees.imports[here].read_logs(trees.hook_folder(here))
        assert watch.facts().reach == reach
