"""The warnings of a run: what a reader of its result must know before relying on the numbers."""

import re

from emucoll.formation import FORMATIONS
from emucoll.harness.results.schema import (
    RunWarning,
)
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.rpc import messages as m
from emucoll.harness.spec.groups import PYTORCH_INITS, Mesh
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.plans.releases import substitution_text
from emucoll.wire.nccl import layout_of_size

MAX_BUSY_SHARE = 0.5
"""The share of the cores' time above which the hop delay no longer decides how long a run takes."""


def warnings_of_regime(resolved: Resolved, saturated: bool, busy: float) -> list[RunWarning]:
    """Return a warning if something else limited the run than its spec suggests. `busy` is the
    share of the cores' time that the run used or waited for.
    """
    spec = resolved.spec
    if spec.hop_delay_s and busy > MAX_BUSY_SHARE:
        text = (
            f"the cores were busy for {busy:.0%} of the time: above "
            f"{MAX_BUSY_SHARE:.0%} the hop delay no longer decides how long it takes; take fewer "
            "ranks or a longer delay"
        )
        return [RunWarning(code="not-latency-bound", text=text)]
    both_ways = sorted(
        {
            gather.schedule.name
            for gather in resolved.plan.gathers
            if min(gather.knows(spec.nranks, None)) > 0
        }
    )
    if both_ways and saturated and not spec.hop_delay_s:
        text = (
            f"{' and '.join(both_ways)} goes both ways, in half the steps, with the same work: on "
            "saturated cores that shows no gain; --hop-delay with few ranks does"
        )
        return [RunWarning(code="saturated-both-ways", text=text)]
    return []


def warnings_of(resolved: Resolved, placement: Placement, outcome: Outcome) -> list[RunWarning]:
    """Return the warnings about how the run went."""
    spec, plan = resolved.spec, resolved.plan
    warnings = [
        *plan_warnings(spec.plan),
        *group_warnings(spec),
        *_warnings_of_driver(resolved, outcome),
    ]
    if not plan.gathers and outcome.trouble is None:
        text = "no AllGather ran, so nothing has checked that each rank has the right neighbours"
        warnings.append(RunWarning(code="not-verified", text=text))
    if placement.window is not None:
        text = (
            f"{placement.window} ranks per worker were in formation at once; the connect storm of "
            f"{spec.nranks} ranks starting together was not emulated"
        )
        warnings.append(RunWarning(code="start-window", text=text))
    reports: list[m.Finished | m.ServerReport] = [
        *outcome.finished.values(),
        *outcome.servers.values(),
    ]
    count = sum(report.dropped_count for report in reports)
    if count:
        first = next(reason for report in reports for reason in report.dropped)
        strangers = "1 stranger was" if count == 1 else f"{count} strangers were"
        text = f"{strangers} turned away by ranks or servers: {first}"
        warnings.append(RunWarning(code="strangers-dropped", text=text))
    if (served := _foreign_clients_text(outcome)) is not None:
        warnings.append(RunWarning(code="strangers-served", text=served))
    if outcome.strangers:
        text = f"{outcome.strangers} messages from strangers came to the controller: ignored"
        warnings.append(RunWarning(code="controller-strangers", text=text))
    if outcome.turned_away:
        text = (
            "connections without the run's keys that the controller has turned away: "
            f"{outcome.turned_away}"
        )
        warnings.append(RunWarning(code="controller-strangers", text=text))
    if outcome.killed:
        text = f"{', '.join(outcome.killed)} did not stop when told to, and had to be killed"
        warnings.append(RunWarning(code="killed", text=text))
    other = _root_mismatch_text(resolved, outcome)
    if other is not None:
        warnings.append(RunWarning(code="root-version", text=other))
    real = ", ".join(outcome.server_versions.values())
    if spec.hop_delay_s and real:
        text = f"what {real} receives is not late: --hop-delay holds for emucoll's own processes"
        warnings.append(RunWarning(code="hop-delay-real-server", text=text))
    rounds = max(
        (each.schedule.rounds(spec.nranks) for each in plan.gathers if each.limited), default=0
    )
    if spec.steps is not None and spec.steps < rounds:
        of_each = " of each AllGather" if len(plan.gathers) > 1 and spec.plan else ""
        text = f"{spec.steps} of {rounds} steps{of_each} were run; nothing is extrapolated"
        warnings.append(RunWarning(code="steps", text=text))
    elif spec.steps is not None and spec.steps > rounds > 0:
        text = f"--steps is {spec.steps}, and the longest AllGather has {rounds}: all were run"
        warnings.append(RunWarning(code="steps-above", text=text))
    if resolved.asks_for_barrier and not plan.has_addresses(resolved.extent, spec.steps):
        text = (
            f"the barrier was left out: in {spec.steps} steps the addresses of a host's ranks "
            "do not come round"
        )
        warnings.append(RunWarning(code="no-barrier", text=text))
    return warnings


def plan_warnings(plan: str | None) -> list[RunWarning]:
    """Return a warning if another release's plan stands for this one."""
    text = substitution_text(plan or "")
    return [] if text is None else [RunWarning(code="nearest-plan", text=text)]


def group_warnings(spec: Spec) -> list[RunWarning]:
    """Return a warning if any process group has a single rank."""
    kinds = [kind for kind in spec.groups if 1 in kind.sizes]
    if not kinds:
        return []
    what = "get no communicator" if spec.group_init in PYTORCH_INITS else "connect to themselves"
    advice = (
        "Megatron makes them all the same, so their calls count"
        if isinstance(kinds[0], Mesh)
        else "leave them out, unless your job makes them too"
    )
    text = (
        f"{', '.join(kind.name for kind in kinds)}: groups of one rank have nobody to reach, and "
        f"here they {what}; {advice}"
    )
    return [RunWarning(code="group-of-one", text=text)]


def _warnings_of_driver(resolved: Resolved, outcome: Outcome) -> list[RunWarning]:
    """Return the warnings about what has stepped the AllGathers, and in which order."""
    warnings, gathers = [], resolved.plan.gathers
    obstacles = (report.engine_obstacle for report in outcome.finished.values())
    if gathers and (obstacle := next(filter(None, obstacles), None)):
        text = f"the AllGathers ran in the slower Python driver, as {obstacle}"
        warnings.append(RunWarning(code="python-driver", text=text))
    if gathers and resolved.spec.serve == "in-ring-order":
        text = (
            "ranks were served in ring order and ran ahead, so the kernel merged their messages "
            "into fewer segments: counts hold, but CPU seconds do not carry over to a cluster"
        )
        warnings.append(RunWarning(code="in-ring-order", text=text))
    return warnings


def _foreign_clients_text(outcome: Outcome) -> str | None:
    """Return a text about clients that spoke the store's protocol and were answered but are no
    ranks of this run; None if there were none.
    """
    report = outcome.servers.get("store")
    if report is None or not report.stranger_count:
        return None
    count, requests = report.stranger_count, report.stranger_requests
    clients = "1 client that is no rank" if count == 1 else f"{count} clients that are no ranks"
    made = "1 request" if requests == 1 else f"{requests} requests"
    return (
        f"the store has served {clients} of this run, the first at {report.strangers[0]}: {made}, "
        "which its work and times include; ranks may have read what was written so"
    )


def _root_mismatch_text(resolved: Resolved, outcome: Outcome) -> str | None:
    """Return a text that says that a real root is of another NCCL release than the plan or the
    formation; None if they fit.
    """
    if outcome.check_in_bytes is None:
        return None
    version = outcome.server_versions.get("root", "").removeprefix("NCCL ")
    release = re.fullmatch(r"nccl-(.*?)(?:\+multiroot)?", resolved.spec.plan or "")
    if version and release is not None and release[1] != version:
        return (
            f"the root is NCCL {version}, and the plan NCCL {release[1]}'s: the check-in and its "
            f"answer are those of the root, all else is the plan's"
        )
    plan_layout = resolved.plan.formation.check_in
    root_layout = layout_of_size(outcome.check_in_bytes)
    if root_layout.collects == plan_layout.collects:
        return None
    how = "answers nobody before everybody has come" if root_layout.collects else "answers eagerly"
    fitting = next(
        each.name
        for each in FORMATIONS.values()
        if each.server == "root" and each.check_in.collects == root_layout.collects
    )
    return (
        f"the root is {outcome.server_versions['root']}, which {how}, while the ranks stagger and "
        f"retry as formation {resolved.formation_name} does, like those of other releases: "
        f"formation {fitting} goes with this root"
    )
