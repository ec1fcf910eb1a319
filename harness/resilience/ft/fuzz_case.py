"""Test fault tolerance with random faults: simulate a job, check its history, and reduce a failing
job to the fewest faults that still violate an invariant.
"""

import random
from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from emucoll.harness.resilience.ft.invariants import BrokenRule
from emucoll.harness.resilience.ft.result import all_violations, job_intervals
from emucoll.harness.resilience.ft.simulator import simulate_to_end
from emucoll.harness.resilience.ft.spec import FaultKind, FtSpec, ReplicaFault
from emucoll.harness.spec.profiles.clusters import find_cluster

MAX_FAULTS = 3
"""The largest number of faults in one job."""
_KINDS: tuple[FaultKind, ...] = ("kill", "kill", "kill", "pause", "deaf", "mute")
"""The kinds of faults to choose from. Half of all faults are kills."""
_PERMANENT_KILL_SHARE = 0.2
"""The share of kills after which the replica does not return."""
_EXCHANGE_S = 0.002
"""Approximate seconds per step in which ranks exchange messages."""


def with_random_faults(job: FtSpec, seed: int) -> FtSpec:
    """Return `job` with one to MAX_FAULTS random faults.

    Half of the faults happen while ranks exchange something: a view, a state, gradients or votes.
    Times sampled uniformly would nearly always fall into the computation.
    """
    rng = random.Random(f"fuzz {seed}")
    length_s = job.steps * job.step_time_s
    faults = []
    for _ in range(rng.randint(1, MAX_FAULTS)):
        at_s = rng.uniform(0.0, length_s)
        if rng.random() < 0.5:  # move the fault to the start of its step, where ranks communicate
            step_start_s = at_s // job.step_time_s * job.step_time_s
            at_s = step_start_s + rng.uniform(0.0, _EXCHANGE_S)
        kind = rng.choice(_KINDS)
        is_permanent = kind == "kill" and rng.random() < _PERMANENT_KILL_SHARE
        faults.append(
            ReplicaFault(
                replica=rng.randrange(job.replicas),
                what=kind,
                # Whole microseconds keep the command line that reproduces the job short.
                at_s=round(at_s, 6),
                back_s=None if is_permanent else round(rng.uniform(0.0, length_s / 2), 6),
            )
        )
    faults.sort(key=lambda fault: fault.at_s or 0.0)
    return replace(job, inject=tuple(faults), seed=seed)


def make_fuzz_job(options: dict[str, Any]) -> FtSpec:
    """Return a small job with short timeouts, so that thousands of such jobs can be simulated.
    `options` are further fields of the spec.
    """
    return FtSpec(
        step_time_s=0.2,
        join_timeout_s=2.0,
        heartbeat_timeout_s=1.0,
        collective_timeout_s=3.0,
        gradient_elements=7,
        world="virtual",
        cluster="ethernet-64",
        deadline_s=120.0,
        **options,
    )


class Finding(NamedTuple):
    """The first invariant that a job violates."""

    broken: BrokenRule
    policy_hung: bool
    """True if the user's policy did not return. Each further job would wait for it as long."""


def first_finding(spec: FtSpec) -> Finding | None:
    """Simulate the job and return the first invariant that it violates, or None."""
    ranks = spec.replicas * spec.ranks_per_replica
    history = simulate_to_end(spec, find_cluster(spec.cluster, ranks))
    violations = all_violations(spec, history, job_intervals(spec, history))
    return Finding(violations[0], history.policy_hung) if violations else None


def first_violation(spec: FtSpec) -> BrokenRule | None:
    """Simulate the job and return the first violated invariant, or None."""
    finding = first_finding(spec)
    return None if finding is None else finding.broken


def fails_the_same_way(spec: FtSpec, like: BrokenRule) -> bool:
    """Simulate the job and return whether its first violation is of the same kind as `like`."""
    broken = first_violation(spec)
    return broken is not None and broken.kind == like.kind


def shrink_faults(spec: FtSpec, fails: Callable[[FtSpec], bool]) -> FtSpec:
    """Return the job with the fewest injected faults, and with their times rounded as far as
    possible, for which `fails` still returns True.
    """
    for index in range(len(spec.inject)):
        fewer = replace(spec, inject=spec.inject[:index] + spec.inject[index + 1 :])
        if fails(fewer):
            return shrink_faults(fewer, fails)
    # No fault can be left out. Round the times of each, as coarsely as still fails: a time that was
    # rounded to fewer digits stays as it is in the later passes.
    for digits in (1, 2, 3):
        for index, fault in enumerate(spec.inject):
            at_s = None if fault.at_s is None else round(fault.at_s, digits)
            back_s = None if fault.back_s is None else round(fault.back_s, digits)
            rounded = replace(fault, at_s=at_s, back_s=back_s)
            faults = (*spec.inject[:index], rounded, *spec.inject[index + 1 :])
            candidate = replace(spec, inject=faults)
            if rounded != fault and fails(candidate):
                spec = candidate
    return spec
