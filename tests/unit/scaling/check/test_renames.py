"""Which changes leave the executed code the same."""

from pathlib import Path

import pytest

from emucoll.harness.scaling.check.collect.renames import differ_only_in_names

BASE = """\
import json
from math import floor

LIMIT = 4

def build(nranks: int, per_host=8):
    host_of = {rank: rank // per_host for rank in range(nranks)}
    return sorted(host_of)[:LIMIT]

def flexible(size, **options):
    return json.dumps(floor(size))

def reflect(value):
    return locals()

class Ring(dict):
    def form(self, job):
        return build(job, per_host=2)
"""


def is_same(tmp_path: Path, *replacements: tuple[str, str]) -> bool:
    changed = BASE
    for old, new in replacements:
        assert old in changed
        changed = changed.replace(old, new)
    (tmp_path / "old.py").write_text(BASE)
    (tmp_path / "new.py").write_text(changed)
    return differ_only_in_names([(tmp_path / "old.py", tmp_path / "new.py")])


@pytest.mark.parametrize(
    "replacement",
    [
        ("host_of", "table"),
        ("nranks", "world_size"),
        ("build", "make_table"),
        ("LIMIT", "MAX_PEERS"),
        ("    return sorted(host_of)", "    # The first few.\n\n    return sorted(\n  host_of)"),
    ],
    ids=lambda replacement: replacement[0].strip(),
)
def test_another_name_or_layout_is_the_same_code(
    tmp_path: Path, replacement: tuple[str, str]
) -> None:
    assert is_same(tmp_path, replacement)


@pytest.mark.parametrize(
    "replacements",
    [
        [("sorted", "list")],
        [("dumps", "loads")],
        [("floor", "ceil")],
        [("json", "pickle")],
        [("form", "formed")],
        [("= 4", "= 4.0")],
        [("range(nranks)", "range(per_host)")],
        [("build", "sum")],
        [("def build", "def make_table")],
        [("size", "count")],
        [("value", "other")],
        [
            ("nranks", "_"),
            ("rank // per_host", "rank // nranks"),
            ("per_host=8", "nranks=8"),
            ("(_", "(per_host"),
        ],
        [("return sorted", "return sorted(")],
    ],
    ids=lambda replacements: replacements[0][1],
)
def test_anything_that_could_run_differently_is_not(
    tmp_path: Path, replacements: list[tuple[str, str]]
) -> None:
    assert not is_same(tmp_path, *replacements)
