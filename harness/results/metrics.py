"""Extracts from a result the named metrics by which runs are compared.

Metrics of kind "exact" count the protocol's own work and have no noise; all others are measured.
"""

from difflib import get_close_matches
from statistics import median_low
from typing import NamedTuple

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.results.library import Library
from emucoll.harness.results.schema import MetricKind, RunResult
from emucoll.harness.results.script import ScriptResult
from emucoll.harness.results.work import Work, sum_known
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.suggestions import suggest_name
from emucoll.harness.spec.user_text import quoted
from emucoll.harness.spec.workloads import workload_of

COUNTS = ("messages", "bytes", "connections", "requests")
"""Counts that every role (ranks, root, store) has."""
_OTHER_COUNTS = ("transfers", "rounds", "wrong", "descriptors_per_rank")
"""Counts that belong to the whole run."""
_ROLES = ("ranks", "root", "store")
_RUN_METRICS = (
    *("total_s", "formation_s", "transfers", "rounds", "wrong"),
    *("rss_bytes_per_rank", "peak_rss_bytes", "descriptors_per_rank"),
)
"""Metrics of the whole run, for all its roles together."""
_ROLE_METRICS = tuple(f"{role}.{name}" for role in _ROLES for name in (*COUNTS, "cpu_s"))
"""Metrics of one role, such as `store.requests`."""
TIMERS = "library.timers."
"""What precedes NCCL's own name for a timer. Which timers there are depends on its release."""
_TIMERS = (
    *("total", "kernels", "alloc", "bootstrap", "allgathers"),
    *("topo", "graphs", "connections", "rest"),
)
"""The timers of the releases that are known."""
WARNINGS = "library.warnings"
"""The number of different warnings that NCCL has logged. Each is also a metric, whose name
continues with its text, so that a gate on `library.warnings*` notices one in place of another.
"""
LIBRARY_COUNTS = (
    WARNINGS,
    *("library.channels", "library.allgathers", "library.record_bytes"),
    *("library.gpu_calls", "library.device_bytes", "library.chain", "library.root_descriptors"),
)
JOB_TOTALS = ("job.received_bytes", "job.same_path_changes", "job.store_s", "job.storage_s")
"""What all ranks of a script do together. The times are calculated from counts alone."""
SCRIPT_COUNTS = (
    "script.groups",
    "script.collectives",
    "script.collective_bytes",
    "script.overflows",
    "script.processes",
    "script.gpu_bytes",
    "storage.moved_bytes",
    "storage.calls",
    *JOB_TOTALS,
)
SCRIPT_METRICS = (
    *SCRIPT_COUNTS,
    "script.cpu_s",
    "script.lock_wait_s",
    "script.peak_rss_bytes",
    "job.typical_cpu_s",
    "job.typical_rss_bytes",
)
LIBRARY_METRICS = (*LIBRARY_COUNTS, "library.cpu_s", "library.peak_rss_bytes")


class Metric(NamedTuple):
    """The value of one metric in one run."""

    value: float
    unit: str
    kind: MetricKind


def extract_metrics(result: RunResult) -> dict[str, Metric]:
    """Return the metrics that a run has, by names such as `ranks.messages`, `store.cpu_s` or
    `bootstrap.ring.cpu_s`. Those without a value are left out. A metric's kind says how noisy it
    is: counts are "exact", while "time", "cpu" and "memory" are measured.
    """
    is_simulated = result.kind == "simulated"
    workload = workload_of(result.spec or Spec(nranks=1))
    is_exact = is_simulated and not workload.has_measured_cpu
    metrics: dict[str, Metric] = {}

    def add(name: str, value: float | None, unit: str = "", kind: MetricKind = "exact") -> None:
        """Add a metric to `metrics`, unless the run has no value for it."""
        if value is not None:
            metrics[name] = Metric(float(value), unit, "exact" if is_exact else kind)

    add("total_s", result.total_s, "s", "time")
    if result.script is not None:
        return metrics | _script_metrics(result.script) | _job_metrics(result.script)
    if workload.forms_ring:
        formation_s = None if result.formation is None else result.formation.seconds
        add("formation_s", formation_s, "s", "time")
        add("transfers", sum_known(allgather.transfers for allgather in result.allgathers))
        add("rounds", sum_known(allgather.steps for allgather in result.allgathers))
        add("wrong", result.wrong)
    add("rss_bytes_per_rank", result.memory.rss_bytes_per_rank, "B", "memory")
    add("peak_rss_bytes", result.memory.peak_rss_bytes, "B", "memory")
    add("descriptors_per_rank", result.descriptors.held_per_rank)
    for role in _ROLES:
        work = getattr(result.work, role) or Work()
        for count in COUNTS:
            add(f"{role}.{count}", getattr(work, count))
        add(f"{role}.cpu_s", work.cpu_s, "s", "cpu")
    if result.program is not None and result.program.kind == "asyncio":
        metrics.pop("ranks.requests", None)  # it has no store, and a 0 would pass every gate
    if result.library is not None:  # its phases are its timers
        return metrics | _library_metrics(result.library) | _warning_metrics(result.library)
    for phase in result.phases:
        add(f"{phase.name}.cpu_s", phase.cpu_s, "s", "cpu")
        if is_simulated:  # only then is a phase's wall time a metric
            add(f"{phase.name}.mean_s", phase.mean_s, "s", "time")
    return metrics


def _script_metrics(script: ScriptResult) -> dict[str, Metric]:
    if script.cpu_s is None:
        return {}
    collectives, shared = script.collectives, [row for row in script.storage if not row.is_local]
    counts = {
        "script.groups": (sum(groups.count for groups in script.groups), ""),
        "script.collectives": (sum(call.calls for call in collectives), ""),
        "script.collective_bytes": (sum(call.calls * call.bytes for call in collectives), "B"),
        "script.overflows": (sum(call.overflows for call in collectives), ""),
        "script.gpu_bytes": (script.peak_gpu_bytes or 0, "B"),
        "storage.moved_bytes": (sum(row.read_bytes + row.written_bytes for row in shared), "B"),
        "storage.calls": (sum(row.opens + row.metadata_calls for row in shared), ""),
        "store.requests": (sum(call.requests for call in script.store_calls), ""),
    }
    if script.processes is not None:
        counts["script.processes"] = sum(row.count for row in script.processes), ""
    return {
        "script.cpu_s": Metric(script.cpu_s, "s", "cpu"),
        "script.lock_wait_s": Metric(
            sum((lock.seconds for lock in script.locks), 0.0), "s", "time"
        ),
        "script.peak_rss_bytes": Metric(float(script.peak_rss_bytes or 0), "B", "memory"),
        **{name: Metric(float(value), unit, "exact") for name, (value, unit) in counts.items()},
    }


def _job_metrics(script: ScriptResult) -> dict[str, Metric]:
    """Return what shows when work moves from one rank to all, which the largest rank does not."""
    if script.cpu_s is None or script.typical_busy_lines is None:
        return {}
    received_bytes = sum(call.received_bytes for call in script.collectives)
    changes = sum(row.same_path_changes for row in script.storage)
    store_s = sum((call.seconds or 0.0 for call in script.store_calls), 0.0)
    storage_s = sum((row.seconds for row in script.storage), 0.0)
    rss_bytes = median_low(rank.peak_rss_bytes for rank in script.ranks)
    return {
        "job.received_bytes": Metric(float(received_bytes), "B", "exact"),
        "job.same_path_changes": Metric(float(changes), "", "exact"),
        "job.store_s": Metric(store_s, "s", "exact"),
        "job.storage_s": Metric(storage_s, "s", "exact"),
        "job.typical_cpu_s": Metric(median_low(rank.cpu_s for rank in script.ranks), "s", "cpu"),
        "job.typical_rss_bytes": Metric(float(rss_bytes), "B", "memory"),
    }


def _library_metrics(library: Library) -> dict[str, Metric]:
    if (bootstrap := library.bootstrap) is not None:  # the CPU and memory are also emucoll's own
        return {
            "library.chain": Metric(float(bootstrap.chain), "", "exact"),
            "library.root_descriptors": Metric(float(bootstrap.root_descriptors), "", "exact"),
        }
    metrics = {
        "library.cpu_s": Metric(library.cpu_s, "s", "cpu"),
        "library.peak_rss_bytes": Metric(float(library.peak_rss_bytes), "B", "memory"),
        "library.gpu_calls": Metric(float(sum(library.gpu_calls.values())), "", "exact"),
        "library.device_bytes": Metric(float(library.device_bytes), "B", "exact"),
    }
    for timer, seconds in library.timers.items():
        metrics[TIMERS + timer] = Metric(seconds, "s", "cpu" if library.clock == "cpu" else "time")
    if library.channels is not None:
        metrics["library.channels"] = Metric(float(library.channels), "", "exact")
    # An empty list means that they were not recognized. As 0 they would pass every gate.
    if record_sizes := [allgather.record_bytes for allgather in library.allgathers]:
        metrics["library.allgathers"] = Metric(float(len(record_sizes)), "", "exact")
        metrics["library.record_bytes"] = Metric(float(sum(record_sizes)), "", "exact")
    return metrics


def _warning_metrics(library: Library) -> dict[str, Metric]:
    each = {f"{WARNINGS}: {text}": Metric(1.0, "", "exact") for text in library.warnings}
    return {WARNINGS: Metric(float(len(each)), "", "exact"), **each}


def is_count(name: str) -> bool:
    """Return whether a metric is a count, which has no noise."""
    is_of_library = name in LIBRARY_COUNTS or name.startswith(WARNINGS)
    return (
        is_of_library
        or name in SCRIPT_COUNTS
        or name.rpartition(".")[2] in (*COUNTS, *_OTHER_COUNTS)
    )


def is_zero_if_absent(name: str) -> bool:
    """Return whether the metric counts as 0 in a run that lacks it, and not as unknown. That holds
    for counts of work: a run without a store makes no requests to one.
    """
    is_warning = name.startswith(f"{WARNINGS}: ")
    return is_warning or name.rpartition(".")[2] in (*COUNTS, "transfers", "rounds")


def is_common_metric(name: str) -> bool:
    """Return whether any run can have this metric, independent of the names of its phases."""
    return name in _RUN_METRICS or name in _ROLE_METRICS


def expand_metric_name(name: str) -> list[str]:
    """Return the names of all metrics that `name` stands for. `messages` stands for that metric of
    every role; a phase's metric, or a pattern such as `*.mean_s`, is returned unchanged. Raises
    UsageError if no metric has this name.
    """
    prefix = name.partition(".")[0]
    # A phase may have any name, but one that resembles a role's is taken for a typo.
    resembles_role = bool(get_close_matches(prefix, _ROLES, cutoff=0.8))
    is_phase_metric = name.endswith((".cpu_s", ".mean_s")) and not resembles_role
    # So may a timer of a library. A typo that only its results reveal would cost two builds.
    timer = name.removeprefix(TIMERS)
    is_misspelled = timer not in _TIMERS and get_close_matches(timer, _TIMERS, cutoff=0.92)
    is_library_metric = name in LIBRARY_METRICS or (name.startswith(TIMERS) and not is_misspelled)
    is_workload_metric = is_library_metric or name in SCRIPT_METRICS
    if is_common_metric(name) or is_phase_metric or is_workload_metric or "*" in name:
        return [name]
    if name in (*COUNTS, "cpu_s"):
        return [f"{role}.{name}" for role in _ROLES]
    timers = (TIMERS + timer for timer in _TIMERS)
    known = (*_RUN_METRICS, *COUNTS, *_ROLE_METRICS, *LIBRARY_METRICS, *SCRIPT_METRICS, *timers)
    suggestion = suggest_name(name, known, suffix=".cpu_s")
    raise UsageError(
        f"no metric is called {quoted(name)}: {suggestion}", error_code=ErrorCode.UNKNOWN_NAME
    )
