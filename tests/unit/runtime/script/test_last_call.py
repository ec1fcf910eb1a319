"""Whether a script goes on after a barrier."""

from pathlib import Path

import pytest

from emucoll.harness.runtime.script.last_call import is_last_call
from emucoll.harness.runtime.script.messages import Frame

MAIN = "def main():\n    save()\n    barrier()  # here\n"
SCRIPTS = {
    "save()\nbarrier()  # here": True,
    "barrier()  # here\nif dist.get_rank() == 0: print(1)\ndist.destroy_process_group()": True,
    f"{MAIN}def other(): load()\nmain()  # here": True,
    f"{MAIN}main()  # here\nload()": False,
    f"{MAIN}    load()\nmain()  # here": False,
    "barrier(); load()  # here": False,
    "barrier()  # here\nprint(os.listdir())": False,
    "for step in steps:\n    barrier()  # here": False,
    "try:\n    barrier()  # here\nfinally:\n    load()": False,
    "barrier(  # here": False,
}


@pytest.mark.parametrize("source", SCRIPTS)
def test_only_a_call_that_nothing_follows_is_the_last(source: str, tmp_path: Path) -> None:
    (script := tmp_path / "train.py").write_text(source)
    lines = [number for number, text in enumerate(source.splitlines(), 1) if "# here" in text]
    stack = tuple(Frame(str(script), line, "") for line in lines)
    assert is_last_call(stack) == SCRIPTS[source]
