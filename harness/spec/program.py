"""What a spec may ask of a user's program (`--program`)."""

from emucoll.errors import UsageError
from emucoll.harness.spec.faults import RankCorrupt, WorkerKill
from emucoll.harness.spec.run import Spec
from emucoll.loading import find_program

UNSUPPORTED_FIELDS = frozenset(
    {
        *("plan", "formation", "allgather", "record_bytes", "steps", "channels", "plan_revision"),
        *("groups", "group_init", "group_callers", "group_barrier", "used_groups", "nvls"),
        *("root", "roots", "unique_id", "uid_stagger_rate", "uid_stagger_threshold", "serve"),
        *("start_window", "external_ranks", "restarts", "leave", "library", "real"),
    }
)
"""The options that configure NCCL's initialization, which a program replaces."""


def check_program(spec: Spec) -> None:
    """Raise UsageError if the program cannot be loaded, or cannot run with these options."""
    assert spec.program is not None
    for fault in spec.inject:
        if isinstance(fault, RankCorrupt | WorkerKill):
            raise UsageError(f"--program and --inject {fault}: that fault needs an AllGather")
    is_async = find_program(spec.program).is_async
    if is_async and spec.launch is not None:
        raise UsageError(
            f"--launcher: {spec.program} is a coroutine, whose ranks find each other's servers in "
            "a folder of one machine; run it there, or with --world virtual"
        )
    if is_async and spec.store != "builtin":
        raise UsageError(f"--store {spec.store}: {spec.program} is a coroutine, and gets no store")
