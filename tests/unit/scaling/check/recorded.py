"""The evidence of real checks, in `recorded/NAME.json.xz`. To add a case:

_EMUCOLL_RECORD_EVIDENCE=FOLDER emucoll check ...
python -m tests.unit.scaling.check.recorded FOLDER/FILE NAME
"""

import lzma
import re
import sys
from pathlib import Path

import msgspec

from emucoll.harness.scaling.check.evidence import CheckEvidence

FOLDER = Path(__file__).with_suffix("")
_FOLDERS_OF_MACHINE = re.compile(r"""(?<![\w.})/])/(?:[\w.+-]+/)+""")


def load(name: str) -> CheckEvidence:
    text = lzma.decompress((FOLDER / f"{name}.json.xz").read_bytes())
    return msgspec.json.decode(text, type=CheckEvidence)


def save(file: str, name: str) -> None:
    text = _FOLDERS_OF_MACHINE.sub("/folder/", Path(file).read_text())
    (FOLDER / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    save(*sys.argv[1:])
