"""What real profiles have handed to `decide`, in `recorded/NAME.json.xz`. To add a case:

python -m tests.unit.scaling.profile.recorded NAME profile --program ...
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
from emucoll.harness.scaling.profile.causes import run
from emucoll.harness.scaling.profile.causes.decide.decision import Breakdown, decide
from emucoll.harness.scaling.profile.causes.measure.observation import Observation

FOLDER = Path(__file__).with_suffix("")
_FOLDERS_OF_MACHINE = re.compile(r'"/(?:[\w.+-]+/)+')
_UNUSED = {"path": [], "made_calls": [], "executed_statements": [], "store_content": None}


class Evidence(NamedTuple):
    """The arguments of `decide`."""

    runs: Sequence[Observation]
    target: int
    surprise: Observation | None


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

    def save_and_decide(*arguments: object) -> Breakdown:
        save(case, evidence := Evidence(*arguments))  # type: ignore[arg-type]
        return decide(*evidence)

    with patch.object(run, "decide", save_and_decide):
        main()
