"""Describes the options that were in effect in a run."""

import shlex

from emucoll.harness.results.schema import RunResult
from emucoll.harness.spec.groups import NEW_GROUP_INITS, format_groups
from emucoll.harness.spec.layouts import describe_release
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.skew import format_skew
from emucoll.harness.spec.workloads import workload_of
from emucoll.hosts import host_sizes

_MAX_EXTERNAL_RANKS_SHOWN = 32


def describe_options(result: RunResult, spec: Spec) -> str:
    """Return the flags of `emucoll run` that shaped the result, with the values that emucoll chose
    where the user gave none. The verdict says what ran, and in which world.
    """
    local_s = spec.intra_host_delay_s
    within_host = "" if local_s is None else f",intra-host={local_s:g}s"
    calls_new_group = spec.group_init in NEW_GROUP_INITS
    values: dict[str, object] = {
        "ranks-per-host": ",".join(map(str, host_sizes(spec.ranks_per_host))),
        "workers": result.workers if workload_of(spec).uses_workers else None,
        "start-window": result.start_window,
        "record-bytes": spec.record_bytes,
        "channels": spec.channels,
        "root": None if spec.root == "builtin" else spec.root,
        "store": None if spec.store == "builtin" else spec.store,
        "ip": None if spec.ip == "4" else spec.ip,
        "driver": _used_drivers(result),
        "serve": spec.serve if spec.serve == "in-ring-order" else None,
        "hop-delay": f"{spec.hop_delay_s:g}s{within_host}" if spec.hop_delay_s else None,
        "start-skew": spec.start_skew and format_skew(spec.start_skew),
        "groups": spec.group_layout or format_groups(spec.groups) if spec.groups else None,
        "group-init": spec.group_init,
        "group-callers": spec.group_callers if calls_new_group else None,
        "group-barrier": spec.group_barrier if calls_new_group else None,
        "external-ranks": ",".join(map(str, spec.external_ranks[:_MAX_EXTERNAL_RANKS_SHOWN])),
        "real-ranks": ",".join(map(str, spec.real_ranks)),
        "until": spec.until,
        "invariant": spec.invariant,
        "seed": spec.seed,
        "deadline": f"{spec.deadline_s:g}s",
    }
    flags = [f"--{name} {value}" for name, value in values.items() if value not in (None, "")]
    flags += [f"--inject {fault}" for fault in spec.inject]
    flags += ["--no-nvls"] * (not spec.nvls) + ["--charge-cpu"] * spec.charge_cpu
    flags += ["--exercise"] * spec.exercise + ["--private-files"] * spec.private_files
    flags += ["--barriers"] * spec.barriers
    flags += ["--", shlex.join(spec.script_args)] if spec.script_args else []
    return " ".join([f"Options: {' '.join(flags)}.", *describe_release(spec.group_layout or "")])


def _used_drivers(result: RunResult) -> str | None:
    """Return which loop ran the AllGathers' steps. The compiled one leaves some to Python."""
    drivers = {gather.driver for gather in result.allgathers if gather.driver}
    if len(drivers) > 1 or "both" in drivers:
        return "compiled (in part python)"
    return drivers.pop() if drivers else None
