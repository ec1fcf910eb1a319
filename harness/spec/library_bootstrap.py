"""The workload in which all ranks of a real NCCL run its bootstrap (`--real bootstrap`)."""

from collections.abc import Collection, Mapping
from typing import Any

from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.spec.faults import RankCrash, RankNeverStart
from emucoll.harness.spec.library import LibraryWorkload, check_hosts
from emucoll.harness.spec.run import NO_ALLGATHER, Spec
from emucoll.harness.spec.workload import Metrics

DEFAULT_CLUSTER = "h100-roce-98k"
MAX_RANKS = 1 << 20
"""The most ranks, whose stacks take a fifth of the address space."""
_SIMULATED_FIELDS = ("allgather", "record_bytes", "world", "cluster", "start_skew")
_AFTER_BOOTSTRAP = "The ranks stop before they could create groups. Use --real all."
_ONE_PROCESS = "--real bootstrap runs in one process. Leave out --launcher."
_REFUSALS = {"groups": _AFTER_BOOTSTRAP, "group_init": _AFTER_BOOTSTRAP, "launch": _ONE_PROCESS}
_REFUSALS["exercise"] = "It needs --real all."
_REFUSALS["real_ranks"] = "All ranks are real here. It needs --real one."


class BootstrapWorkload(LibraryWorkload):
    """All ranks and roots call the library in one process, on a simulated cluster."""

    noun, worlds = "--real bootstrap", ("virtual",)
    metrics = Metrics(
        main="total_s",
        main_subject="The time of the bootstrap",
        fitted=(
            *("total_s", "formation_s", "library.chain", "library.root_descriptors", "root.cpu_s"),
            *("ranks.messages", "ranks.bytes", "ranks.connections", "root.connections"),
        ),
    )

    @classmethod
    def is_chosen(cls, options: Mapping[str, object]) -> bool:
        return super().is_chosen(options) and options.get("real") == "bootstrap"

    @classmethod
    def refusal(cls, field: str) -> str | None:
        if field in _SIMULATED_FIELDS:
            return None
        return _REFUSALS.get(field) or super().refusal(field)

    @classmethod
    def fill_in(cls, fields: dict[str, Any]) -> None:
        if fields["launch"] is not None:
            raise UsageError(_ONE_PROCESS)
        super().fill_in(fields)
        if (fields["allgather"] or "").lower() == NO_ALLGATHER:
            fields["allgather"] = NO_ALLGATHER

    def check(self) -> None:
        spec = self.spec
        check_hosts(spec)
        if spec.nranks > MAX_RANKS:
            raise UsageError(f"-np is {spec.nranks}: --real bootstrap takes at most {MAX_RANKS}")
        if spec.allgather not in (None, NO_ALLGATHER):
            raise UsageError(
                f"--allgather {spec.allgather} does not apply to a real library, which runs its "
                "own AllGather. Only --allgather none does, which stops when the ring has formed.",
                error_code=ErrorCode.UNSUPPORTED_OPTION,
            )
        if spec.allgather == NO_ALLGATHER and spec.record_bytes:
            raise UsageError("--record-bytes adds an AllGather, so leave out --allgather none")
        for fault in spec.inject:
            if not isinstance(fault, RankNeverStart | RankCrash):
                raise UsageError(
                    f"--inject {fault} does not apply to --real bootstrap. Its faults are "
                    "rank=R:never-start and rank=R:crash@T. To make a rank late, use --start-skew "
                    "ranks:R=60s.",
                    error_code=ErrorCode.UNSUPPORTED_OPTION,
                )

    def identity(self, others: Collection[Spec]) -> str:
        return super().identity(others) + " alone" * (self.spec.allgather == NO_ALLGATHER)
