"""What real profiles have handed to `break_down`, in `recorded/NAME.json.xz`. To add a case:

python -m tests.unit.scaling.estimate.recorded NAME profile --program ...
"""

import lzma
import re
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple
from unittest.mock import patch

import msgspec

from emucoll.harness.cli.main import main
from emucoll.harness.scaling.estimate import conclude
from emucoll.harness.scaling.estimate.breakdown import Breakdown, break_down
from emucoll.harness.scaling.estimate.trial import Trial

FOLDER = Path(__file__).with_suffix("")
_FOLDERS_OF_MACHINE = re.compile(r'"/(?:[\w.+-]+/)+')
_UNUSED = {"path": [], "made_calls": [], "executed_statements": [], "store_content": None}


class Evidence(NamedTuple):
    """The arguments of `break_down`."""

    runs: Sequence[Trial]
    target: int
    surprise: Trial | None


def load(name: str) -> Evidence:
    text = lzma.decompress((FOLDER / f"{name}.json.xz").read_bytes())
    return msgspec.json.decode(text, type=Evidence)


def save(name: str, evidence: Evidence) -> None:
    runs = [msgspec.structs.replace(each, **_UNUSED) for each in evidence.runs]
    text = msgspec.json.encode(evidence._replace(runs=runs)).decode()
    text = _FOLDERS_OF_MACHINE.sub('"', text)
    (FOLDER / f"{name}.json.xz").write_bytes(lzma.compress(text.encode()))


if __name__ == "__main__":
    case = sys.argv.pop(1)

    def save_and_break_down(*arguments: object) -> Breakdown:
        save(case, evidence := Evidence(*arguments))  # type: ignore[arg-type]
        return break_down(*evidence)

    with patch.object(conclude, "break_down", save_and_break_down):
        main()
