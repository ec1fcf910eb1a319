"""Texts that the errors of all failed runs share: what the run was doing, and how far it had come.
This module is pure.
"""

from emucoll.harness.runtime.outcome import Outcome
from emucoll.harness.runtime.state_machine import Stage
from emucoll.harness.spec.run import Spec
from emucoll.spans import NO_PEER, PEER_ALL, PEER_ROOT, PEER_STORE

PEER_NAMES: dict[int, int | str | None] = {
    NO_PEER: None,
    PEER_ROOT: "root",
    PEER_STORE: "store",
    PEER_ALL: "all ranks",
}
"""The names that errors use for a peer that is not a single rank."""
_STAGES_AFTER_FORMATION = (Stage.RECORDS, Stage.GATHERING, Stage.CLOSING)


def worker_index(name: str) -> int:
    """Return 3 for the process name `worker 3`."""
    return int(name.removeprefix("worker "))


def describe_activity(outcome: Outcome) -> str:
    """Return what was going on when the run failed, as a clause that follows `while`."""
    if not outcome.forms_ring and outcome.stage in (Stage.FORMING, Stage.RECORDS, Stage.GATHERING):
        return "the program was running"
    return {
        Stage.LAUNCHING: "the processes were starting",
        Stage.PREPARING: "the processes were preparing",
        Stage.FORMING: "the ring was forming",
        Stage.RECORDS: "the workers were receiving the expected records",
        Stage.GATHERING: "the AllGather was running",
        Stage.CLOSING: "the run was shutting down",
    }.get(outcome.stage, outcome.stage.value)


def describe_progress(spec: Spec, outcome: Outcome) -> str:
    """Return how many ranks had formed and how many had finished, as a sentence."""
    formed = sum(progress.formed for progress in outcome.progress.values())
    if outcome.stage in _STAGES_AFTER_FORMATION:  # the workers' last reports may be older
        formed = spec.nranks
    gathered = sum(progress.gathered for progress in outcome.progress.values())
    if not outcome.forms_ring:
        return f"{gathered:,} of {spec.nranks:,} ranks had finished the program."
    return (
        f"{formed:,} of {spec.nranks:,} ranks had joined the ring, and {gathered:,} had finished."
    )
