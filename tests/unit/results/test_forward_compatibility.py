"""Documents as a later release will write them: what is known in them is read, what is not is told;
what is a mistake stays one.
"""

import contextlib
import sqlite3
from pathlib import Path
from typing import Any

import msgspec
import pytest

from emucoll.errors import UsageError
from emucoll.harness.results.codec import decode, from_json, to_json
from emucoll.harness.results.forward_compatibility import NOT_KNOWN, unknown_keys, unknown_names
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.compare.operands import Pair, classify_operands
from emucoll.harness.scaling.compare.runs import compare_runs
from emucoll.harness.scaling.profile.schema import Finding, ProfileResult
from emucoll.harness.scaling.sweep.store import INDEX_FILE, RunLibrary
from emucoll.harness.spec.faults import (
    RankRaise,
)
from emucoll.harness.spec.run import Spec
from tests.unit.report.text.results import whole_run


def written(**changes: Any) -> bytes:
    """A run in which `a__b=value` stands for the key b of what is in a."""
    document = msgspec.json.decode(to_json(whole_run()))
    for path, value in changes.items():
        *outer, last = path.split("__")
        place = document
        for name in outer:
            place = place[int(name) if name.isdecimal() else name]
        place[last] = value
    return msgspec.json.encode(document)


@pytest.mark.parametrize(
    ("changes", "word"),
    [
        ({"phases__0__kind": "emulated"}, "emulated"),
        ({"spec__world": "cluster"}, "cluster"),
        ({"kind": "estimated"}, "estimated"),
        ({"spec__inject": [{"target": "switch", "switch": 3}]}, "switch"),
        ({"spec__start_skew": {"kind": "waves", "each_s": 1.0}}, "waves"),
        ({"spec__inject": [{"target": "rank", "rank": 3, "what": "forget"}]}, "forget"),
    ],
)
def test_an_unknown_value_gives_a_warning(changes: dict[str, Any], word: str) -> None:
    result = from_json(written(**changes))
    [warning] = [entry for entry in result.warnings if entry.code == NOT_KNOWN]
    assert repr(word) in warning.text
    result.warnings.remove(warning)
    before = whole_run()
    assert (result.total_s, result.work, len(result.phases)) == (
        before.total_s,
        before.work,
        len(before.phases),
    )


def test_known_values_beside_an_unknown_one_are_kept() -> None:
    faults = [{"target": "switch"}, {"target": "rank", "rank": 3, "what": "raise"}]
    result = from_json(written(spec__inject=faults))
    assert result.spec is not None
    assert result.spec.inject == (RankRaise(rank=3),)


def test_a_repeated_unknown_value_is_reported_once() -> None:
    finding = {
        "entity": "rank",
        "phase": "bootstrap",
        "resource": "power",
        "law": "n",
        "at_target": 1.0,
        "kind": "measured",
        "text": "it grows",
    }
    data = msgspec.json.encode(
        {"schema": "emucoll.profile/1", "ok": True, "verdict": finding, "findings": [finding] * 9}
    )
    result = decode(data, ProfileResult)
    assert isinstance(result.verdict, Finding)
    assert (result.verdict.resource, len(result.findings)) == ("power", 9)
    assert "'power' in verdict.resource and 9 more places." in result.warnings[0].text


@pytest.mark.parametrize(
    "changes",
    [{"nranks": "many"}, {"phases": [{"mean_s": 1.0}]}, {"phases__0__kind": 7}, {"phases": {}}],
)
def test_other_mismatches_are_still_errors(changes: dict[str, Any]) -> None:
    with pytest.raises(UsageError, match="not a result of emucoll"):
        from_json(written(**changes))


def test_names_and_keys_that_are_not_known() -> None:
    assert unknown_names(Spec(nranks=2)) == []
    assert unknown_names(Spec(nranks=2, plan="nccl-9.9")) == ["plan 'nccl-9.9'"]
    there = Spec(nranks=2, formation="swarm", allgather="mine:RING")
    assert unknown_names(there) == ["formation 'swarm'"]
    assert unknown_keys(written(racks=[{"name": "a"}], tunnels=[]), RunResult) == ["racks"]


def test_a_comparison_warns_of_unknown_values(tmp_path: Path) -> None:
    file = tmp_path / "newer.json"
    file.write_bytes(written(phases__0__kind="emulated"))
    pair = classify_operands([str(file), str(file)])
    assert isinstance(pair, Pair)
    told = [
        entry.text for entry in compare_runs(pair, force=False).warnings if entry.code == NOT_KNOWN
    ]
    assert len(told) == 1
    assert "'emulated'" in told[0]


def test_an_index_of_stored_runs_with_a_column_more(tmp_path: Path) -> None:
    library = RunLibrary(str(tmp_path))
    library.add_to_index({"one": (0, whole_run())})
    with contextlib.closing(sqlite3.connect(tmp_path / INDEX_FILE)) as index, index:
        index.execute("ALTER TABLE runs ADD COLUMN racks")
    library.add_to_index({"two": (1, whole_run())})
    found, count = library.find({})
    assert ([entry.id for entry in found], count) == (["one", "two"], 2)
