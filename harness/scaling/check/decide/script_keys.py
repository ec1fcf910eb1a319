"""Looks for keys of the store that a script's ranks overwrite only in a large job.

Only a few ranks of a script run, so they have to be the ones that would collide. A rank that is cut
to some bits, or taken modulo a number, equals the rank that is a power of two or that number below.
"""

from collections.abc import Iterable

from msgspec.structs import replace

from emucoll.harness.results.script import ScriptStoreCall
from emucoll.harness.scaling.check.decide.endings import failure_gate
from emucoll.harness.scaling.check.decide.findings import Findings
from emucoll.harness.scaling.check.decide.records import RunRecord
from emucoll.harness.scaling.check.evidence import Side
from emucoll.harness.scaling.check.schema import GateResult
from emucoll.harness.scaling.check.spec import Run
from emucoll.harness.spec.user_text import quoted


def judge_keys(found: Findings, small: RunRecord, divisors: list[int]) -> list[GateResult]:
    """Return a failed gate if ranks overwrite a key at the target, but neither at the size of
    `small` nor in the base. `divisors` are those of the changed code.
    """
    target = found.spec.target
    script = None if small.latest is None else small.latest.script
    if script is None or small.run.spec.real_ranks:
        return []
    if not any(call.op == "set" and call.requests > call.calls for call in script.store_calls):
        return []  # no line sets keys on several ranks

    large = _with_colliding_ranks(small.run.with_size(target), divisors)
    new = _overwriting_lines(found, large, "candidate")
    if new:
        shared = _overwriting_lines(found, _with_colliding_ranks(small.run, divisors), "candidate")
        new = [line for line in new if all(line.location != old.location for old in shared)]
    if new:
        in_base = _overwriting_lines(found, large, "base")
        new = [line for line in new if all(line.overwrite != old.overwrite for old in in_base)]
    if not new:
        return []

    line, overwrite = new[0], new[0].overwrite
    assert overwrite is not None
    first, second = overwrite.ranks
    note = (
        f"At {line.full_location}, ranks {first} and {second} set the key {quoted(overwrite.key)} "
        f"to different values. With {small.run.spec.nranks:,} ranks, each has a key of its own."
    )
    gate = failure_gate(small.series, target, note, line.location)
    return [replace(gate, command=f"{large.command()} --json")]


def _with_colliding_ranks(run: Run, divisors: Iterable[int]) -> Run:
    """Return a run of rank 1 and those that it may collide with. Rank 0 is often special."""
    nranks = run.spec.nranks
    distances = {0, 1, 1 << (max(1, nranks - 2).bit_length() - 1), *divisors}
    ranks = sorted(1 + distance for distance in distances if 1 + distance < nranks)
    return run.with_options("--real-ranks", ",".join(map(str, [0, *ranks])))


def _overwriting_lines(found: Findings, run: Run, side: Side) -> list[ScriptStoreCall]:
    # With so few ranks, the script may later stop on a guess. Its keys count all the same.
    script = found.result(side, run, "colliding keys").script
    return [] if script is None else [call for call in script.store_calls if call.overwrite]
