"""The evidence of real checks, in `recorded/NAME.json.xz`. To record some of `changes.CHANGES`:

python -m tests.unit.scaling.check.recorded NAME...

For any other case, run its check with _EMUCOLL_RECORD_EVIDENCE=FOLDER, and give the file to `save`.
"""

import lzma
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

import msgspec

from emucoll.harness.scaling.check.evidence import CheckEvidence
from emucoll.harness.scaling.check.run import RECORD_VARIABLE
from tests.repositories import commit, write
from tests.unit.scaling.check.changes import CHANGES

FOLDER = Path(__file__).with_suffix("")
_FOLDERS_OF_MACHINE = re.compile(r"""(?<![\w.})/])/(?:[\w.+-]+/)+""")


def load(name: str) -> CheckEvidence:
    text = lzma.decompress((FOLDER / f"{name}.json.xz").read_bytes())
    return msgspec.json.decode(text, type=CheckEvidence)


def save(file: str, name: str) -> None:
    text = _FOLDERS_OF_MACHINE.sub("/folder/", Path(file).read_text())
    (FOLDER / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))


def record(name: str) -> None:
    base, candidate, options = CHANGES[name]
    with tempfile.TemporaryDirectory() as folder:
        top = Path(folder, "repository")
        commit(top, {"mine.py": base})
        write(top, {"mine.py": candidate})
        command = [sys.executable, "-m", "emucoll", "check", *options.split(), "--base", "main"]
        subprocess.run(command, cwd=top, env={**os.environ, RECORD_VARIABLE: folder}, check=False)
        [file] = Path(folder).glob("*.json")
        save(str(file), name)


if __name__ == "__main__":
    for case in sys.argv[1:]:
        record(case)
