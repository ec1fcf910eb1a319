"""Which statements ranks may skip. `# slow` marks the running line, and `# skip` the answer."""

import runpy
import sys
import textwrap
from pathlib import Path
from types import FrameType, SimpleNamespace
from typing import Any

import pytest
from greenlet import greenlet

from emucoll.harness.scaling.profile.causes.measure.sampled.skip_search import find_skippable

HELPERS = """\
import dataclasses, functools, hashlib, json, logging, os, random
import numpy

SEEN = []

@dataclasses.dataclass
class Gpu:
    rank: int

    @property
    def rack(self):
        return self.rank // 72

def twice(number):
    return 2 * number

def append_to(items, item):
    items.append(item)

def remember(item):
    SEEN.append(item)

@functools.cache
def cached(number):
    return [number]

def main(store, rank, n):
"""
SKIPPED = {
    "an unused result": """
        sum(twice(peer) for peer in range(n))  # slow # skip
        store.set("done", rank)
    """,
    "an assertion": """
        text = json.dumps([Gpu(peer).rack for peer in range(n)])  # slow # skip
        digest = hashlib.sha256(text.encode()).hexdigest()  # skip
        assert digest  # skip
        store.set("done", rank)
    """,
    "a list that is only logged": """
        clashes = []  # skip
        for peer in range(n):  # skip
            append_to(clashes, peer)  # slow # skip
        logging.getLogger("mine").debug("%s", clashes)  # skip
        store.set("done", rank)
    """,
    "a loop whose variable has the name of another's": """
        for peer in range(n):  # skip
            twice(peer)  # slow
        for peer in range(2):
            store.set(peer, rank)
    """,
    "a total that begins beside the key of a message": """
        key, total = "done", 0
        total += sum(range(n))  # slow # skip
        store.set(key, rank)
    """,
}
REFUSED = {
    "an alias that is made beside a constant": """
        found = []
        same, total = found, 0
        same.append(sum(range(n)))  # slow
        store.set("found", len(found))
    """,
    "the value of a message": """
        total = sum(range(n))  # slow
        store.set("total", total)
    """,
    "a list that is empty in small jobs": """
        partners = []
        for peer in range(n):
            partners += [peer] * (peer > 5000)  # slow
        for partner in partners:
            store.set(partner, rank)
    """,
    "a condition": """
        total = sum(range(n))  # slow
        if total > 10**9:
            store.set("large", rank)
    """,
    "an early return": """
        total = sum(range(n))  # slow
        if total > 10**9:
            return
        store.set("small", rank)
    """,
    "a change by a helper": """
        found = []
        append_to(found, sum(range(n)))  # slow
        store.set("found", len(found))
    """,
    "a change through an alias": """
        state = {"found": []}
        found = state["found"]
        found.append(sum(range(n)))  # slow
        store.set("found", len(state["found"]))
    """,
    "a change of a global": """
        remember(sum(range(n)))  # slow
        store.set("seen", len(SEEN))
    """,
    "a change of a cached object": """
        cached(0).append(sum(range(n)))  # slow
        store.set("seen", len(cached(0)))
    """,
    "a closure": """
        def publish():
            store.set("total", total)
        total = sum(range(n))  # slow
        publish()
    """,
    "an iterator that is used up": """
        peers = iter(range(n))
        sum(peers)  # slow
        store.set("left", len(list(peers)))
    """,
    "an exception that is caught": """
        try:
            assert sum(range(n)) < 10**9  # slow
        except AssertionError:
            store.set("large", rank)
    """,
    "the last value of a loop's variable": """
        for peer in range(n):
            if peer > 5000: break  # slow
        store.set("last", peer)
    """,
    "the state of random": """
        [random.random() for _ in range(n)]  # slow
        store.set("nonce", random.random())
    """,
    "a message in the statement": "[store.set(peer, rank) for peer in range(n)]  # slow",
    "a file": "open(os.devnull, 'w').close()  # slow",
    "native code": "numpy.arange(n).sum()  # slow",
}


def skippable_lines(body: str, file: Path) -> set[str]:
    """Run a program, and return the lines that may be skipped when it comes to the slow one."""
    file.write_text(HELPERS + textwrap.indent(textwrap.dedent(body), "    "))
    lines, answers = ["", *file.read_text().splitlines()], []

    def trace(frame: FrameType, event: str, _: object) -> Any:
        is_at_line = event == "line" and frame.f_code.co_filename == str(file)
        if is_at_line and "# slow" in lines[frame.f_lineno] and not answers:
            answers.append(find_skippable(frame))
        return trace

    main, earlier = runpy.run_path(str(file), run_name="mine")["main"], sys.gettrace()
    messages: dict[object, object] = {}
    sys.settrace(trace)
    try:
        # Like a rank's, this stack has no caller that might catch an exception.
        greenlet(main).switch(SimpleNamespace(set=messages.__setitem__), 3, 8)
    finally:
        sys.settrace(earlier)
    [statements] = answers
    return {lines[each.line].strip() for each in statements if each.file == str(file)}


@pytest.mark.parametrize("name", SKIPPED)
def test_a_computation_is_skipped_with_all_that_it_reaches(name: str, tmp_path: Path) -> None:
    marked = {line.strip() for line in SKIPPED[name].splitlines() if "# skip" in line}
    assert skippable_lines(SKIPPED[name], tmp_path / "mine.py") == marked


@pytest.mark.parametrize("name", REFUSED)
def test_nothing_is_skipped_that_may_reach_a_message(name: str, tmp_path: Path) -> None:
    assert skippable_lines(REFUSED[name], tmp_path / "mine.py") == set()
