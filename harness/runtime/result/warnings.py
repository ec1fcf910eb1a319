"""The warnings of a run: what a reader of its result must know before relying on the numbers."""

import re
from collections.abc import Iterator
from itertools import chain

from emucoll.formation import FORMATIONS
from emucoll.harness.formatting import join_words, pluralize, printable
from emucoll.harness.results.schema import GLOO_WARNING, NAMES_WARNING, RunWarning
from emucoll.harness.runtime.outcome import Outcome, Placement
from emucoll.harness.runtime.rpc.messages import Finished, ServerReport
from emucoll.harness.spec.group_members import first_uneven_kind
from emucoll.harness.spec.groups import PYTORCH_INITS, Mesh
from emucoll.harness.spec.job_settings import MEGATRON
from emucoll.harness.spec.layouts import short_sizes
from emucoll.harness.spec.library_plan import MAX_REACH, LibraryPlan
from emucoll.harness.spec.resolved import Resolved
from emucoll.harness.spec.run import Spec
from emucoll.plans.releases import substitution_text
from emucoll.wire.nccl import layout_of_size

MAX_BUSY_SHARE = 0.5
"""The share of the cores' time above which the hop delay no longer decides how long a run takes."""
MERGED_BLOCKS_NOTE = (
    "This AllGather sends many ranks' blocks in one message, whereas NCCL sends one block per "
    "step. Its time therefore leaves out NCCL's cost per step."
)
_Warnings = Iterator[tuple[str, str]]
"""The code and the text of each warning."""


def regime_warnings(resolved: Resolved, saturated: bool, busy: float) -> list[RunWarning]:
    """Return a warning if the machine's CPU hid what the run was meant to show: the effect of
    --hop-delay, or the gain of a bidirectional ring. `saturated` is True if the CPU limited the
    run, and `busy` is the share of the cores' time that it used or waited for.
    """
    spec = resolved.spec
    if spec.hop_delay_s and busy > MAX_BUSY_SHARE:
        text = (
            f"The cores were busy for {busy:.0%} of the time. Above {MAX_BUSY_SHARE:.0%}, the hop "
            "delay no longer decides how long the run takes. Use fewer ranks or a longer delay."
        )
        return [RunWarning(code="not-latency-bound", text=text)]
    # `knows` counts the records that a rank gets from the ranks below it and from those above. If
    # neither is 0, the AllGather goes both ways round the ring.
    gathers = [
        gather for gather in resolved.plan.gathers if all(gather.knows(spec.nranks, steps=None))
    ]
    both_ways = sorted({gather.schedule.name for gather in gathers})
    if both_ways and saturated and not spec.hop_delay_s:
        text = (
            f"With {join_words(both_ways)}, the ranks send in both directions around the ring, "
            "which halves the steps but not the work. That saves no time when the CPUs are the "
            "limit, so use few ranks and --hop-delay to see the gain."
        )
        return [RunWarning(code="saturated-both-ways", text=text)]
    return []


def collect_warnings(
    resolved: Resolved, placement: Placement, outcome: Outcome
) -> list[RunWarning]:
    """Return the warnings about how a run went, whether or not it was completed."""
    spec = resolved.spec
    codes_and_texts = chain(
        _coverage_warnings(resolved, placement, outcome),
        _unexpected_client_warnings(outcome),
        _process_warnings(resolved, outcome),
        _step_warnings(resolved),
    )
    warnings = [RunWarning(code=code, text=text) for code, text in codes_and_texts]
    return [
        *plan_warnings(spec.plan, spec.plan_file, spec.nranks),
        *group_warnings(spec),
        *warnings,
    ]


def _coverage_warnings(resolved: Resolved, placement: Placement, outcome: Outcome) -> _Warnings:
    """Yield the code and text of a warning wherever the run did less than a real job does, or did
    it in another way.
    """
    spec, gathers = resolved.spec, resolved.plan.gathers
    # An obstacle is the reason why a worker could not use the compiled engine.
    obstacles = (report.engine_obstacle for report in outcome.finished.values())
    if gathers and (obstacle := next(filter(None, obstacles), None)):
        yield "python-driver", f"The AllGathers ran in the slower Python driver. {obstacle}"
    if spec.skips_engine:
        text = (
            "The store and the AllGathers ran in Python, since compiling them would take longer "
            "than it saves in this run. The counts are the same. To compare times, use "
            "--driver compiled."
        )
        yield "not-compiled", text
    if gathers and spec.serve == "in-ring-order":
        text = (
            "The ranks were served in ring order, which lets the kernel merge their messages. The "
            "counts are valid for a cluster, but the CPU times are not."
        )
        yield "in-ring-order", text
    if not all(report.is_ring_checked for report in outcome.finished.values()):
        text = (
            "The formation returns objects of its own in place of connections, so emucoll could "
            "not check that each rank has the right neighbours."
        )
        yield "not-verified", text
    elif spec.external_ranks and not gathers and outcome.failure is None:
        yield "not-verified", "No AllGather ran, so the external ranks' neighbours are unchecked."
    if placement.window is not None:
        text = (
            f"Only {pluralize(placement.window, 'rank')} per worker joined the ring at any one "
            f"time, so the run does not show what happens when all {spec.nranks:,} ranks connect "
            "at once."
        )
        yield "start-window", text


def _unexpected_client_warnings(outcome: Outcome) -> _Warnings:
    """Warn of unexpected clients that have connected to a rank, a server or the controller."""
    reports: list[Finished | ServerReport] = [*outcome.finished.values(), *outcome.servers.values()]
    if count := sum(report.dropped_count for report in reports):
        first = next(reason for report in reports for reason in report.dropped)
        text = f"The ranks and servers rejected {pluralize(count, 'unexpected client')}."
        yield "strangers-dropped", f"{text} The first reason was: {first}."
    store = outcome.servers.get("store")
    if store is not None and (count := store.unexpected_client_count):
        text = (
            f"The store served {pluralize(count, 'unexpected client')}, the first from "
            f"{store.unexpected_clients[0]}. The store's counts and times include "
            f"{pluralize(store.unexpected_client_requests, 'request')} from such clients, and the "
            "ranks may have read what they wrote."
        )
        yield "strangers-served", text
    if outcome.ignored_messages:
        messages = pluralize(outcome.ignored_messages, "message")
        yield "controller-strangers", f"The controller ignored {messages} from unexpected clients."
    if outcome.rejected_connections:
        connections = pluralize(outcome.rejected_connections, "connection")
        text = f"The controller rejected {connections} that did not have the run's keys."
        yield "controller-strangers", text


def _process_warnings(resolved: Resolved, outcome: Outcome) -> _Warnings:
    """Warn of processes that had to be killed, and of real servers that do not fit the spec."""
    if killed := join_words(outcome.killed):
        yield "killed", f"emucoll had to kill {killed}, which did not stop when asked to."
    if mismatch := _root_mismatch_text(resolved, outcome):
        yield "root-version", mismatch
    # Only real servers, unlike emucoll's own, report a version.
    programs = ", ".join(outcome.server_versions.values())
    if resolved.spec.hop_delay_s and programs:
        text = (
            f"Messages to {programs} were not delayed, because --hop-delay applies only to "
            "emucoll's own processes."
        )
        yield "hop-delay-real-server", text


def _step_warnings(resolved: Resolved) -> _Warnings:
    """Warn if --steps has cut the AllGathers short or asks for more steps than they have, and if
    the hosts' barrier was left out because too few steps were run.
    """
    spec, plan, steps = resolved.spec, resolved.plan, resolved.spec.steps
    limited = [gather for gather in plan.gathers if gather.limited]  # --steps applies to these
    rounds = max((gather.schedule.rounds(spec.nranks) for gather in limited), default=0)
    if steps is not None and steps < rounds:
        scope = " in each AllGather" if len(limited) > 1 else ""
        text = (
            f"Only {steps:,} of {rounds:,} steps ran{scope}. Nothing is extrapolated, so a whole "
            "initialization would take longer."
        )
        yield "steps", text
    elif steps is not None and steps > rounds > 0:
        text = f"--steps is {steps}, but the longest AllGather has only {rounds}, so all steps ran."
        yield "steps-above", text
    whole = [gather.schedule.name for gather in plan.gathers if gather.is_coroutine]
    if steps is not None and whole:
        yield "steps-unused", f"--steps does not apply to a coroutine, so all of {whole[0]} ran."
    if resolved.has_host_barrier and not plan.has_addresses(resolved.extent, steps):
        text = (
            "The barrier among the ranks of each host was skipped. It needs their addresses, but "
            f"the AllGather was stopped after {pluralize(steps or 0, 'step')}, before these had "
            "arrived."
        )
        yield "no-barrier", text


def plan_warnings(plan: str | None, content: LibraryPlan | None, nranks: int) -> list[RunWarning]:
    """Return warnings that say what a plan file's `content` rests on at `nranks` ranks, or that the
    named release has no plan, so that the nearest release's is used.
    """
    if content is not None:
        measured = (
            f"The plan {plan} (content {content.fingerprint}) has the CPU times of NCCL "
            f"{content.version} on {content.cpu_model}. They were fitted to runs of "
            f"{min(content.sizes):,} to {max(content.sizes):,} ranks, with "
            f"{content.ranks_per_host} ranks per host and {content.channels} channels. The ring is "
            f"assumed to form as in {content.based_on}."
        )
        warnings = [RunWarning(code="plan-file", text=printable(measured))]
        if nranks > MAX_REACH * (largest := max(content.sizes)):
            too_far = (
                f"{nranks:,} ranks are {nranks / largest:,.0f} times the largest size at which "
                f"{plan} was measured. The plan may lack a loop that dominates at this size, so "
                "profile the library at larger sizes."
            )
            warnings.append(RunWarning(code="far-target", text=printable(too_far)))
        return warnings
    text = substitution_text(plan or "")
    return [] if text is None else [RunWarning(code="nearest-plan", text=text)]


def group_warnings(spec: Spec) -> list[RunWarning]:
    """Return the warnings about where the groups differ from those of the real job."""
    return [*_name_warnings(spec), *_gloo_warnings(spec), *_single_rank_warnings(spec)]


def _name_warnings(spec: Spec) -> list[RunWarning]:
    """Warn if the real job would hang, because members give their group different names."""
    if spec.group_callers != "members":
        return []
    if (kind := first_uneven_kind(spec.groups, spec.nranks)) is None:
        return []
    text = (
        "With use_local_synchronization=True (--group-callers members), the real job would hang in "
        f"its {kind.name} groups. PyTorch names a group after the number of groups that the caller "
        "has joined, and that number differs between their members. The times assume that you "
        "have changed how PyTorch names groups."
    )
    return [RunWarning(code=NAMES_WARNING, text=text)]


def _gloo_warnings(spec: Spec) -> list[RunWarning]:
    """Warn of the layout `megatron:`, which has no gloo groups although Megatron has."""
    name, _, sizes = (spec.group_layout or "").partition(":")
    if name != MEGATRON or any(kind.backend == "gloo" for kind in spec.groups):
        return []
    text = (
        "The layout `megatron:` leaves out the gloo groups that Megatron creates by default, which "
        "can take far longer than all others. To include them, name your release, as in --groups "
        f"megatron-0.19:{short_sizes(sizes)}."
    )
    return [RunWarning(code=GLOO_WARNING, text=text)]


def _single_rank_warnings(spec: Spec) -> list[RunWarning]:
    kinds = [kind for kind in spec.groups if kind.backend == "nccl" and 1 in kind.sizes]
    if not kinds:
        return []
    consequence = (
        "get no communicator" if spec.group_init in PYTORCH_INITS else "connect to themselves"
    )
    # A Mesh is a kind that comes from a framework's parallelism, and not from a list of groups.
    names = {kind.name for kind in spec.groups}
    framework = "Megatron" if "embedding" in names else "torchtitan"
    advice = (
        f"{framework} creates them anyway, so their calls are counted."
        if isinstance(kinds[0], Mesh)
        else "Leave them out, unless your job creates them too."
    )
    text = (
        f"There are groups of a single rank in {join_words([kind.name for kind in kinds])}. Such "
        f"groups have no peers, so they {consequence}. {advice}"
    )
    return [RunWarning(code="group-of-one", text=text)]


def _root_mismatch_text(resolved: Resolved, outcome: Outcome) -> str | None:
    """Return a warning's text if a real root is of another NCCL release than the plan or the
    formation; None if they fit.
    """
    if outcome.check_in_bytes is None:  # no root has reported the size of its check-in message
        return None
    root_version = outcome.server_versions.get("root", "").removeprefix("NCCL ")
    content = resolved.spec.plan_file
    plan_name = resolved.spec.plan if content is None else f"nccl-{content.version}"
    plan_release = re.fullmatch(r"nccl-(.*?)(?:\+multiroot)?", plan_name or "")
    if root_version and plan_release is not None and plan_release[1] != root_version:
        return (
            f"The root is NCCL {root_version}, but the plan is for NCCL {plan_release[1]}. The "
            "check-in and its answer follow the root's release, and all else follows the plan."
        )
    # The size of the check-in reveals how the root behaves: whether it collects all check-ins
    # before it answers. The ranks' formation should be made for the same behaviour.
    plan_layout = resolved.plan.formation.check_in
    root_layout = layout_of_size(outcome.check_in_bytes)
    if root_layout.collects == plan_layout.collects:
        return None
    behaviour = (
        "only after all ranks have checked in" if root_layout.collects else "as soon as it can"
    )
    fitting = next(
        formation.name
        for formation in FORMATIONS.values()
        if formation.server == "root" and formation.check_in.collects == root_layout.collects
    )
    return (
        f"The root is {outcome.server_versions['root']}, which answers {behaviour}. The formation "
        f"{resolved.formation_name} staggers and retries as other releases do. The formation that "
        f"matches this root is {fitting}."
    )
