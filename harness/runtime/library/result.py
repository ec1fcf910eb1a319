"""Turns what the controller has seen into the result of a run, and saves it with the logs."""

from collections import Counter
from collections.abc import Mapping
from statistics import fmean

import numpy as np
import numpy.typing as npt
from msgspec.structs import replace

from emucoll.harness.exit_codes import OK, USAGE
from emucoll.harness.formatting import join_words, pluralize, printable
from emucoll.harness.results import schema
from emucoll.harness.results.environment import read_environment
from emucoll.harness.results.library import Library, LibraryAllGather
from emucoll.harness.results.saving import try_save
from emucoll.harness.results.schema import RunResult, RunWarning
from emucoll.harness.results.storage import save, save_logs
from emucoll.harness.results.work import Work, sum_work
from emucoll.harness.runtime.library import logs
from emucoll.harness.runtime.library.build import NET_PLUGIN
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.runtime.library.events import ROOT, Usage, rank_name
from emucoll.harness.runtime.library.failure import explain
from emucoll.harness.runtime.library.layout import lay_out
from emucoll.harness.runtime.library.observation import Failure, Observation
from emucoll.harness.spec.library import ONLY_WITHIN_HOSTS, kinds_to_make
from emucoll.harness.spec.run import Spec
from emucoll.wire.nccl import version_text

RankTimes = dict[str, npt.NDArray[np.float64]]
_MAX_WARNINGS = 5
_MIN_ALLGATHERS = 3
"""NCCL gathers at least the ranks' addresses, their GPUs, and their rings and trees."""


def new_result(spec: Spec) -> RunResult:
    """Return the result of a run with a library, before its outcome is known."""
    is_simulated = spec.world == "virtual"
    return RunResult(
        kind="simulated" if is_simulated else "measured",
        spec=spec,
        environment=read_environment("virtual" if is_simulated else "asyncio"),
        seed=spec.seed,
        ok=False,
        exit_code=OK,
        nranks=spec.nranks,
    )


def build_result(
    spec: Spec, library_name: str, digest: str, seen: Observation, warnings: list[RunWarning]
) -> tuple[RunResult, RankTimes]:
    """Return the result, and each real rank's seconds by timer. A failed run has no figures."""
    result = new_result(spec)
    result.warnings = [*warnings, *_isolation_warnings(seen)]
    measured = lay_out(spec).measured
    if (failure := seen.failure or _check_impersonation(spec, seen, measured)) is not None:
        result.error, result.exit_code = explain(spec, seen, failure)
        return result, {}
    names = [rank_name(rank) for rank in measured]
    timers = [logs.read_timers(_timings_text(seen, name)) for name in names]
    times = _rank_times(spec.nranks, measured, timers)
    result.ok = True
    result.library = library = _describe_library(spec, library_name, digest, seen, names, times)
    result.warnings += _library_warnings(library, seen, spec)
    _add_times(result, library, seen, times)
    _add_counts(result, spec, library, seen, names)
    return result, times


def save_result(result: RunResult, times: RankTimes, seen: Observation, folder: str) -> None:
    """Save the result and the logs. If that fails, the result says so."""
    kept = seen.logs
    if result.ok and result.spec is not None:
        # The helpers take part in a job of three hosts, and their logs would mislead.
        helpers = lay_out(result.spec).helpers
        kept = {name: log for name, log in kept.items() if name not in helpers}
    save_with_logs(result, times, kept, folder)


def save_with_logs(
    result: RunResult, times: RankTimes, logs_by_name: Mapping[str, str], folder: str
) -> None:
    """Save the result and the logs of these processes. If that fails, the result says so."""

    def write() -> None:
        save_logs({name or "other": log for name, log in logs_by_name.items()}, folder)
        save(result, times, folder)

    if not try_save(result, write):
        result.exit_code = result.exit_code or USAGE


def _check_impersonation(spec: Spec, seen: Observation, measured: list[int]) -> Failure | None:
    """Return a failure if the library has ignored the impersonated ranks."""
    name = rank_name(measured[0])
    if spec.real == "one" and not seen.streamed:
        detail = "the library initialized without an AllGather with the impersonated ranks"
        return Failure(kind="not-impersonated", process=name, detail=detail)
    return None


def _timings_text(seen: Observation, name: str) -> str:
    """Return a text with the rank's timers: in full if the stand-in has seen them, else its log."""
    return seen.timers[name].line if name in seen.timers else seen.logs.get(name, "")


def _rank_times(nranks: int, measured: list[int], timers: list[dict[str, float]]) -> RankTimes:
    """Return an array by rank for each timer that all real ranks have. The others' entries are
    NaN.
    """
    times = {}
    for timer in timers[0]:
        if all(timer in own for own in timers):
            times[timer] = np.full(nranks, np.nan)
            times[timer][measured] = [own[timer] for own in timers]
    return times


def _describe_library(
    spec: Spec,
    library_name: str,
    digest: str,
    seen: Observation,
    names: list[str],
    times: RankTimes,
) -> Library:
    assert seen.version is not None
    usage, first = seen.stages[0].usage, names[0]
    log = seen.logs.get(first, "")
    calls = Counter(usage[first].calls) - Counter(seen.idle_usage[first].calls)
    is_cpu = seen.timers[first].is_cpu if first in seen.timers else spec.real == "one"
    return Library(
        name=library_name,
        version=version_text(seen.version),
        digest=digest,
        real_ranks=len(names),
        channels=logs.read_channels(log),
        timers={timer: float(np.nanmean(seconds)) for timer, seconds in times.items()},
        clock="cpu" if is_cpu else "wall",
        timings_line=logs.timings_line(log),
        cpu_s=fmean(usage[name].cpu_s - seen.idle_usage[name].cpu_s for name in names),
        peak_rss_bytes=max(usage[name].peak_rss_bytes for name in names),
        device_bytes=usage[first].device_bytes,
        allgathers=seen.streamed or _counted_allgathers(spec, seen, usage[first]),
        largest_direct_bytes=usage[first].largest_direct_bytes,
        gpu_calls=dict(calls.most_common()),
        variables=users_variables(),
        left_out=_left_out(spec, seen),
        warnings=logs.distinct_warnings(seen.logs.values()),
    )


def _left_out(spec: Spec, seen: Observation) -> list[str]:
    """Return the parts of a real job that this run did not have."""
    was_real = {"network": spec.launch is not None, "root": ROOT in seen.pids, "GPU": False}
    return [part for part in was_real if not was_real[part]]


def _has_nccls_hello(spec: Spec, seen: Observation) -> bool:
    """Return whether the stand-in has recognized any connection of the bootstrap."""
    return spec.nranks == 1 or any(usage.messages for usage in seen.stages[-1].usage.values())


def _are_messages_counted(spec: Spec, seen: Observation) -> bool:
    is_framed = not any(usage.has_lost_framing for usage in seen.stages[-1].usage.values())
    return is_framed and _has_nccls_hello(spec, seen)


def _counted_allgathers(spec: Spec, seen: Observation, usage: Usage) -> list[LibraryAllGather]:
    """Return a rank's AllGathers; none if some of them seem not to have used the ring."""
    allgathers = _ring_allgathers(usage, spec.nranks)
    is_complete = len(allgathers) >= _MIN_ALLGATHERS and not usage.has_doubling_messages
    return allgathers if is_complete and _are_messages_counted(spec, seen) else []


def _ring_allgathers(usage: Usage, nranks: int) -> list[LibraryAllGather]:
    """Return the AllGathers that explain a rank's messages to its ring neighbours; none if they do
    not add up to whole AllGathers. In each, a rank sends n - 1 records: all of them forwards, or
    half of them in each direction.
    """
    backwards = list(usage.to_previous)
    allgathers = []
    for record_bytes, messages in usage.to_next:
        two_way = bool(backwards) and backwards[0][0] == record_bytes
        if two_way:
            messages += backwards.pop(0)[1]
        count, rest = divmod(messages, max(1, nranks - 1))
        if rest:
            return []
        allgathers += [LibraryAllGather(record_bytes=record_bytes, two_way=two_way)] * count
    return [] if backwards else allgathers


def _add_times(result: RunResult, library: Library, seen: Observation, times: RankTimes) -> None:
    result.total_s = sum(stage.seconds for stage in seen.stages)
    result.mean_total_s = library.timers.get("total")
    result.formation = schema.Formation(name="library", seconds=library.timers.get("bootstrap"))
    for timer, seconds in times.items():
        if timer != "total":
            p50_s, p99_s, max_s = map(float, np.nanpercentile(seconds, (50, 99, 100)))
            mean_s = library.timers[timer]
            cpu_s = mean_s if library.clock == "cpu" else None
            phase = schema.Phase(
                name=timer, mean_s=mean_s, p50_s=p50_s, p99_s=p99_s, max_s=max_s, cpu_s=cpu_s
            )
            result.phases.append(phase)


def _add_counts(
    result: RunResult, spec: Spec, library: Library, seen: Observation, names: list[str]
) -> None:
    last = seen.stages[-1].usage
    ranks = sum_work(_work(last[name], seen.idle_usage[name]) for name in names)
    root = _work(last[ROOT], seen.idle_usage[ROOT]) if ROOT in last else None
    unknown: dict[str, None] = {} if _are_messages_counted(spec, seen) else {"messages": None}
    if not _has_nccls_hello(spec, seen):  # a connection and its first bytes count after its hello
        unknown |= {"bytes": None, "connections": None}
    result.work = schema.WorkByRole(
        ranks=replace(ranks, **unknown), root=root and replace(root, **unknown)
    )
    assert ranks.peak_rss_bytes is not None
    result.memory = schema.Memory(
        rss_bytes_per_rank=ranks.peak_rss_bytes / len(names), peak_rss_bytes=ranks.peak_rss_bytes
    )
    # Only the impersonator knows what each record should be.
    result.wrong = 0 if seen.streamed else None
    for allgather in library.allgathers:
        steps = spec.nranks // 2 if allgather.two_way else spec.nranks - 1
        described = schema.AllGather(
            name="ring-bidir" if allgather.two_way else "ring",
            record_bytes=allgather.record_bytes,
            steps=steps,
            of_steps=steps,
            transfers=(spec.nranks - 1) * len(names),
            wrong=result.wrong,
        )
        result.allgathers.append(described)
    kinds = kinds_to_make(spec)
    for kind, before, stage in zip(kinds, seen.stages[:-1], seen.stages[1:], strict=True):
        connections = _connections(stage.usage, names) - _connections(before.usage, names)
        group = schema.Group(
            kind=kind.name,
            count=kind.count,
            size=kind.size,
            seconds=stage.seconds,
            connections=connections,
        )
        result.groups.append(group)


def _connections(usage: Mapping[str, Usage], names: list[str]) -> int:
    return sum(usage[name].connections for name in names)


def _work(usage: Usage, idle: Usage) -> Work:
    return Work(
        messages=usage.messages,
        bytes=usage.bytes,
        connections=usage.connections,
        cpu_s=usage.cpu_s - idle.cpu_s,
        peak_rss_bytes=usage.peak_rss_bytes,
        idle_rss_bytes=idle.peak_rss_bytes,
    )


def _isolation_warnings(seen: Observation) -> list[RunWarning]:
    if seen.isolation_failure is None:
        return []
    text = (
        "The ranks share this machine's loopback interface and /dev/shm, because this user cannot "
        f"create namespaces ({seen.isolation_failure}). emucoll removes their files afterwards."
    )
    return [RunWarning(code="not-isolated", text=text)]


def logged_warnings(logs_by_name: Mapping[str, str]) -> list[RunWarning]:
    """Return NCCL's own warnings, which it may log and still succeed."""
    senders: dict[str, list[str]] = {}
    for name, log in logs_by_name.items():
        for text in dict.fromkeys(logs.read_warnings(log)):
            senders.setdefault(text, []).append(name)
    warnings = []
    for text, names in list(senders.items())[:_MAX_WARNINGS]:
        who = names[0] if len(names) == 1 else pluralize(len(names), "process")
        warnings.append(
            RunWarning(code="nccl-warning", text=f"NCCL warned on {who}: {printable(text)}")
        )
    return warnings


def _library_warnings(library: Library, seen: Observation, spec: Spec) -> list[RunWarning]:
    """Return NCCL's own warnings, and what is missing."""
    warnings = logged_warnings(seen.logs)
    networks = {logs.read_network(log) for log in seen.logs.values()} - {None, NET_PLUGIN}
    for network in networks:
        text = (
            f"NCCL used the network {printable(str(network))} instead of emucoll's stand-in NICs. "
            "Its channels, and the work that grows with them, therefore differ from your "
            "cluster's. Unset NCCL_NET and NCCL_NET_PLUGIN."
        )
        warnings.append(RunWarning(code="other-network", text=text))
    if seen.has_other_trees:
        text = (
            "The links between hosts in the library's trees were not verified, because they differ "
            "from NCCL's double binary tree in small jobs, too. --real all verifies any tree."
        )
        warnings.append(RunWarning(code="other-trees", text=text))
    if not library.timers:
        text = "The library does not log `Init timings`. NCCL has logged them since release 2.22."
        warnings.append(RunWarning(code="no-timers", text=text))
    made = {kind.name for kind in kinds_to_make(spec)}
    unmade = [kind for kind in spec.groups if kind.name not in made]
    for backend, reason in (
        ("nccl", ONLY_WITHIN_HOSTS),
        ("gloo", "They use gloo, and --library runs only NCCL."),
        ("fake", "They use PyTorch's fake backend, which has no communicator."),
    ):
        if left_out := [kind.name for kind in unmade if kind.backend == backend]:
            text = f"The groups {join_words(left_out)} were not created. {reason}"
            warnings.append(RunWarning(code="groups-left-out", text=text))
    if not library.allgathers and spec.nranks > 1:
        text = "No AllGathers are listed, because not all of them look like NCCL's ring AllGathers."
        warnings.append(RunWarning(code="other-allgathers", text=text))
    if not _are_messages_counted(spec, seen):
        text = (
            "Some counts of the traffic are left out, because the library does not send NCCL's "
            "hello, or not each message after its length. --real bootstrap counts any protocol."
        )
        warnings.append(RunWarning(code="other-framing", text=text))
    return warnings
