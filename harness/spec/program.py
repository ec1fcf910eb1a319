"""The workload in which the ranks run a user's function (`--program`)."""

from typing import Any

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.faults import (
    FILE_OPERATIONS,
    HostDead,
    Outage,
    RankCorrupt,
    RankCrash,
    WorkerKill,
)
from emucoll.harness.spec.workload import RING_METRICS, Metrics, Workload
from emucoll.loading import find_invariant, find_program
from emucoll.plans.steps import Plan
from emucoll.programs.program import PROGRAM, Program

_REPLACED_FIELDS = (
    *("plan", "formation", "allgather", "record_bytes", "steps", "channels"),
    *("groups", "group_init", "group_callers", "group_barrier", "used_groups", "nvls"),
    *("root", "roots", "unique_id", "uid_stagger_rate", "uid_stagger_threshold", "serve"),
    *("start_window", "external_ranks", "restarts", "leave", "library", "real"),
)
"""The options that configure NCCL's initialization, which a program replaces."""

STOPPING_FAULTS = (Outage, RankCrash, HostDead)
"""The faults that stop a process, and from which a program is expected to recover."""


class ProgramWorkload(Workload):
    """Each rank calls the user's function."""

    kind, noun = "program", "a run with --program"
    metrics = Metrics(
        main="total_s",
        main_subject="The time",
        fitted=(
            *("total_s", "ranks.cpu_s", "store.cpu_s", "ranks.requests", "ranks.messages"),
            *("ranks.bytes", "ranks.connections", "store.requests", "store.bytes"),
            *("rss_bytes_per_rank", "peak_rss_bytes"),
        ),
    )
    forms_ring = False
    makes_own_calls = True
    survives_faults = True
    profile_sizes = (8, 16, 32, 64, 128)
    _refusals = dict.fromkeys(
        _REPLACED_FIELDS, "The ranks run only the program, without a ring, a root or an AllGather."
    )

    @classmethod
    def has_metric(cls, name: str) -> bool:
        return name not in RING_METRICS and super().has_metric(name)

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        fields["formation"] = PROGRAM
        outages = (fault for fault in fields.get("inject", ()) if isinstance(fault, Outage))
        if any(outage.local_operation in FILE_OPERATIONS for outage in outages):
            fields["private_files"] = True

    def load_plan(self) -> Plan:
        return self.load_program().plan

    def load_program(self) -> Program:
        return find_program(self.spec.label)

    def check(self) -> None:
        spec, name = self.spec, self.spec.label
        for fault in spec.inject:
            if isinstance(fault, RankCorrupt | WorkerKill):
                raise UsageError(
                    f"--inject {fault} does not apply to {self.noun}. This fault needs an "
                    "AllGather.",
                    error_code=ErrorCode.UNSUPPORTED_OPTION,
                )
        is_async = self.load_program().is_async
        if spec.invariant is not None:
            find_invariant(spec.invariant)
        for outage in spec.faults(Outage):
            if is_async and outage.rank is None:
                raise UsageError(
                    f"--inject {outage} does not apply to {name}: a coroutine gets no store.",
                    error_code=ErrorCode.UNSUPPORTED_OPTION,
                )
        if is_async and spec.launch is not None:
            raise UsageError(
                f"--launcher does not apply to {name}, which is a coroutine. Its ranks find each "
                "other through a local folder, so run it on one machine or with --world virtual.",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
        if is_async and spec.store != "builtin":
            raise UsageError(
                f"--store does not apply to {name}, because a coroutine gets no store.",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )

    def describe(self) -> str:
        return f"the program {self.spec.program}"
