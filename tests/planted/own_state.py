"""Random designs that keep a rank's state outside of their functions, and the calls that they make
in a simulation and in fresh interpreters.
"""

import json
import os
import random
import subprocess
import sys
from itertools import product
from pathlib import Path

RANKS = 16
_GET_AND_PUT = "def get():\n    return {0}\ndef put(value):\n    {0} = value\n"
KINDS = {
    "global": "STATE = None\ndef get():\n    return STATE\n"
    "def put(value):\n    global STATE\n    STATE = value\n",
    "container": "STATE = {'slots': [None]}\n" + _GET_AND_PUT.format("STATE['slots'][0]"),
    "instance": "import dataclasses\n@dataclasses.dataclass\nclass Settings:\n"
    "    value: object = None\nSETTINGS = Settings()\n" + _GET_AND_PUT.format("SETTINGS.value"),
    "class attribute": "class Node:\n    value = None\n" + _GET_AND_PUT.format("Node.value"),
    "function attribute": "def node(): pass\nnode.value = None\n"
    + _GET_AND_PUT.format("node.value"),
    "cache": "import functools\n@functools.cache\ndef box():\n    return [None]\n"
    + _GET_AND_PUT.format("box()[0]"),
    "default argument": "def box(slots=[None]):\n    return slots\n"
    + _GET_AND_PUT.format("box()[0]"),
    "closure": "def make():\n    state = None\n    def get():\n        return state\n"
    "    def put(value):\n        nonlocal state\n        state = value\n"
    "    return get, put\nget, put = make()\n",
}
"""Modules with the functions `get` and `put`, for a value that is None at first."""
_USES = {
    "role": "put(rank % {k} == 0)\npause()\nif get():\n    store.set(f'leader/{{rank}}', 'here')",
    "flag": "for attempt in range({k}):\n    if not get():\n        put(True)\n"
    "        store.set(f'once/{{rank}}', str(attempt))\n    pause()",
    "counter": "for _ in range({k}):\n    put((get() or 0) + 1)\n    pause()\n"
    "    store.set(f'round/{{get()}}/{{rank}}', 'done')",
    "table": "for step in range({k}):\n    put({{**(get() or {{}}), rank + step: step}})\n"
    "    pause()\nstore.set(f'peers/{{rank}}', str(sorted(get())))",
    "restored flag": "if rank % {k} == 0:\n    put(True)\npause()\n"
    "store.set(f'busy/{{rank}}', str(get()))\npause()\nput(None)",
}
_PLACES = ("program", "helper", "package", "function")
"""Where the state is: the last is a module that the program imports inside its function."""
_COMBINATIONS = list(product(KINDS, _USES))

_IN_INTERPRETER = """
import json, sys, design
class Store:
    calls = []
    def set(self, key, value):
        self.calls.append([key, value])
design.main(Store(), int(sys.argv[1]), int(sys.argv[2]))
print(json.dumps(Store.calls))
"""
_IN_SIMULATION = """
import json, sys
from emucoll import api
from emucoll.harness.runtime.simulation.run import prepare
from emucoll.harness.runtime.simulation.simulator import VirtualRun
calls = [[] for _ in range(int(sys.argv[1]))]
run = VirtualRun(*prepare(api.spec(np=len(calls), world="virtual", program="design:main")))
def note(rank, request, _result):
    calls[rank].append([request.keys[0].decode().lstrip("/"), bytes(request.values[0]).decode()])
run.trace.on_store_request = note
assert run.run().failure is None
print(json.dumps(calls))
"""


def design(seed: int) -> dict[str, str]:
    """Return the source of each file. Any 40 seeds in a row have each use in each kind of state."""
    rng = random.Random(seed)
    # The step shares no factor with 40, so that the first few seeds differ in both.
    kind, use = _COMBINATIONS[seed * 11 % len(_COMBINATIONS)]
    place, files = rng.choice(_PLACES), {}
    header, body = "import time\n", _USES[use].format(k=rng.randrange(2, 6))
    if place == "program":
        header += KINDS[kind]
    elif place == "package":
        files["job/__init__.py"], files["job/state.py"] = "from .state import *\n", KINDS[kind]
        header += "from job import get, put\n"
    else:
        files["helper.py"] = KINDS[kind]
        if place == "helper":
            header += "from helper import get, put\n"
        else:
            body = f"from helper import get, put\n{body}"
    pause = f"def pause():\n    time.sleep({rng.uniform(0.001, 0.01):.4f})\n"
    main = "def main(store, rank, world_size):\n    " + body.replace("\n", "\n    ")
    return files | {"design.py": f"{header}{pause}{main}\n"}


def _output_of(script: str, folder: Path, *arguments: int) -> object:
    command = [sys.executable, "-c", script, *map(str, arguments)]
    environment = {**os.environ, "EMUCOLL_HISTORY": "off"}
    return json.loads(subprocess.check_output(command, cwd=folder, env=environment))


def has_same_calls(seed: str, folder: Path) -> dict[str, float]:
    """Return whether each simulated rank makes the calls that it makes in a process of its own."""
    for name, source in design(int(seed)).items():
        (folder / name).parent.mkdir(exist_ok=True)
        (folder / name).write_text(source)
    real = [_output_of(_IN_INTERPRETER, folder, rank, RANKS) for rank in range(RANKS)]
    assert any(real), "the design makes no call"
    return {"same calls": _output_of(_IN_SIMULATION, folder, RANKS) == real}
