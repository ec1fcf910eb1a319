"""Which modules the ranks may share. A wrong "yes" passes broken code, and a wrong "no" is slow."""

import itertools
import sys
from collections.abc import Callable
from importlib import import_module
from pathlib import Path

import pytest

from emucoll.imports.copies import UsersModules
from tests.planted.own_state import KINDS

_numbers = itertools.count()
TABLE = "TABLE = {'a': [1, 2]}\n"
CLASS = "class Node:\n    count = 0\n"
STATELESS = {
    "constants": "import re, struct\nA = 2**8\nB = re.compile('b')\nC = struct.Struct('<i')",
    "logger": "import logging\nlog = logging.getLogger(__name__)\ndef f():\n    log.info('')",
    "setting": "import os\nLIMIT = float(os.environ.get('MY_LIMIT', 5))",
    "table": TABLE + "def f(k):\n    return TABLE[k][0], len(TABLE), k in TABLE, max(TABLE.get(k))",
    "filled table": "T = []\nfor i in range(9):\n    T.append(i)\ndef f():\n    return sorted(T)",
    "computed table": "def g(i):\n    return i * i\nT = [g(i) for i in range(9)]\nf = lambda: T[3]",
    "array": "import numpy as np\nT = np.arange(6).reshape(2, 3)\ndef f():\n    return T[1][2]",
    "class": "import socket\nclass A:\n    def __init__(self):\n"
    "        self.host = socket.gethostname()\nclass B(A):\n    pass\n"
    "def f():\n    b = B()\n    b.port = 1",
    "dataclass": "from dataclasses import dataclass, field\n@dataclass\nclass A:\n    a: int = 1\n"
    "    b: list = field(default_factory=list)\n@dataclass(frozen=True)\nclass B:\n    b: int\n"
    "DEFAULT = B(3)",
    "instances in a list": CLASS + "def f() -> list[Node]:\n    nodes = [Node()]\n"
    "    nodes[0].count = 1\n    for node in nodes:\n        node.count += 1",
    "named tuple": "from typing import NamedTuple\nclass A(NamedTuple):\n    a: int = 1\nB = A()",
    "enumeration": "import enum\nclass Role(enum.Enum):\n    A = enum.auto()\n    B = 5",
    "local closure": "def f():\n    n = 0\n    def g():\n        nonlocal n\n        n += 1",
    "main guard": "import sys\nif __name__ == '__main__':\n    print(vars(sys), open('x'))",
    "future": "from __future__ import annotations\n__all__ = ['f']\ndef f(a: int | None): pass",
    "formation": "from emucoll.formation.base import Formation\nclass A(Formation):\n"
    "    server = 'store'\n    async def form(self, rank, job):\n        self.rank = rank",
}
STATEFUL = KINDS | {
    "row": TABLE + "def f():\n    TABLE['a'].append(3)",
    "alias of a row": TABLE + "def f():\n    row = TABLE.get('a')\n    row += [3]",
    "rows in a loop": TABLE + "def f():\n    for row in TABLE.values():\n        row.clear()",
    "shallow copy": TABLE + "def f():\n    dict(TABLE)['a'].clear()",
    "argument": TABLE + "def f(g):\n    g(TABLE)",
    "second name": TABLE + "ROW = TABLE['a']\ndef f():\n    ROW.pop()",
    "bound method": "T = []\nadd = T.append",
    "lambda": "T = []\nadd = lambda: T.append(1)",
    "in a tuple": "T = ([],)\ndef f():\n    T[0].append(1)",
    "view": "import numpy\nT = numpy.zeros(4)\ndef f():\n    part = T[1:]\n    part += 1",
    "whole view": "import numpy\nT = numpy.zeros(4)\ndef f():\n    T[...].fill(1)",
    "defaultdict": "from collections import defaultdict\nT = defaultdict(int)\nf = lambda: T[1]",
    "iterator": "import itertools\nIDS = itertools.count()",
    "generator": "IDS = (i for i in range(9))",
    "table of a class": "class A:\n    _seen = []\n    def f(self):\n        self._seen += [1]",
    "cls": CLASS + "    @classmethod\n    def f(cls):\n        cls.count += 1",
    "type of self": CLASS + "    def f(self):\n        type(self).count += 1",
    "alias of a class": CLASS + "def f():\n    kind = type(Node())\n    kind.count = 1",
    "class as an argument": CLASS + "def f(node):\n    node.count = 1\ndef g():\n    f(Node)",
    "class of an instance": CLASS + "def f(node):\n    kind = node.__class__\n    kind.count = 1",
    "attribute of a lambda": "T = (lambda: 0,)\ndef f():\n    g = T[0]\n    g.count = 1",
    "decorated": "def d(c):\n    def f():\n        c.count = 1\n    return f\n@d\nclass A: pass",
    "setattr": CLASS + "def f():\n    setattr(Node, 'count', 1)",
    "globals": "def f():\n    globals()['A'] = 1",
    "cached method": "import functools\nclass A:\n    @functools.cache\n    def __call__(_): pass",
    "factory": "import dataclasses as d, itertools\n@d.dataclass\nclass A:\n"
    "    a: int = d.field(default_factory=itertools.count().__next__)",
    "member": "import enum\nclass A(enum.Enum):\n    B = 1\n    def f(self):\n        self.n = 1",
    "frozen": "import dataclasses as d\n@d.dataclass(frozen=True)\nclass A:\n a: list\nB = A([])",
    "lock": "import threading\nLOCK = threading.Lock()",
    "rank": "import os\nRANK = os.getenv('LOCAL_RANK')",
    "whole environment": "from os import environ\nNAMES = tuple(environ)",
    "uuid": "import uuid\nID = uuid.uuid4().hex",
    "random": "import numpy as np\nID = float(np.random.rand())",
    "through a function": "import os\ndef f():\n    return g()\ndef g():\n    return os.getpid()\n"
    "ID = f()",
    "local import": "def f():\n    import time\n    return time.time()\nBEGAN = f()",
    "deleted import": "import time\nBEGAN = time.time()\ndel time",
    "default": "import socket\ndef f(host=socket.gethostname()): pass",
    "decorator": "import os\ndef go(f):\n    return f()\n@go\ndef pid():\n    return os.getpid()",
    "sleep": "import time\ntime.sleep(0)",
}


@pytest.fixture
def copied_because(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., str | None]:
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def decide(source: str, helper: str = "") -> str | None:
        name = f"examined_{next(_numbers)}"
        (tmp_path / f"{name}_helper.py").write_text(helper)
        (tmp_path / f"{name}.py").write_text(source.replace("helper", f"{name}_helper"))
        import_module(name)
        reason = UsersModules(name, []).copied_because
        del sys.modules[name]
        return reason and reason.replace(name, "mine")

    return decide


@pytest.mark.parametrize("name", STATELESS)
def test_a_module_without_state_is_shared(name, copied_because) -> None:
    assert copied_because(STATELESS[name]) is None


@pytest.mark.parametrize("name", STATEFUL)
def test_a_module_that_may_have_state_is_copied(name, copied_because) -> None:
    assert copied_because(STATEFUL[name]) is not None


@pytest.mark.parametrize(
    "source",
    [
        "import helper\ndef f():\n    helper.TABLE.clear()",
        "import helper\ndef f():\n    helper.ROLE = 1",
        "from helper import TABLE as _T\ndef f():\n    _T.clear()",
        "import helper\ndef f():\n    from helper import TABLE as t\n    t.clear()",
        "from helper import pid as number\nID = number()",
    ],
)
def test_a_helper_is_copied_for_what_another_module_does(source, copied_because) -> None:
    helper = f"import os\n{TABLE}def pid():\n    return os.getpid()"
    assert copied_because("import helper\nf = lambda: helper.TABLE['a'][0]", helper) is None
    assert copied_because(source, helper) is not None


def test_the_reason_is_a_line_or_a_variable(copied_because) -> None:
    assert copied_because(STATEFUL["row"]) == "mine.py:3"
    assert copied_because(STATEFUL["iterator"]) == "mine.IDS"
