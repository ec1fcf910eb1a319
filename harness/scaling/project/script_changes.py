"""The changes that a user can make to the process groups of a script."""

from collections.abc import Iterator, Sequence
from functools import partial

from msgspec.structs import replace

from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.runtime.simulation.script_job import Connection, ScriptJob
from emucoll.harness.scaling.project.changes import Change
from emucoll.harness.spec.job_settings import WITHOUT_GLOO

_MAX_NAMES = 4
_MEGATRON_SUFFIX = "_GLOO"
"""Megatron describes its gloo groups with names such as DATA_PARALLEL_GROUP_GLOO."""
_LATER_USE = "Check first that your job does not use them later, as for a checkpoint."


def propose_script_changes(job: ScriptJob) -> list[Change]:
    """Return the changes that may shorten the time in which the script's groups connect."""
    return [*_without_unused_gloo(job), *_without_device(job), *_merged(job)]


def _name(connections: Sequence[Connection]) -> str:
    names = [connection.kind for connection in connections]
    if len(names) > _MAX_NAMES:
        names[_MAX_NAMES - 1 :] = [pluralize(len(names) - _MAX_NAMES + 1, "other kind")]
    return join_words(names)


def _without(dropped: Sequence[Connection], job: ScriptJob) -> ScriptJob:
    names = {(each.kind, each.how == "gloo") for each in dropped}
    kept = (each for each in job.connections if (each.kind, each.how == "gloo") not in names)
    return replace(job, connections=tuple(kept))


def _without_unused_gloo(job: ScriptJob) -> Iterator[Change]:
    if not (
        unused := [each for each in job.connections if each.how == "gloo" and not each.is_used]
    ):
        return
    how = f"do not create {_name(unused)} with the backend gloo"
    if all(each.kind.endswith(_MEGATRON_SUFFIX) for each in unused):
        how = WITHOUT_GLOO
    text = "leave out the gloo groups that the script has not used"
    yield Change("gloo", text, f"{how}\n{_LATER_USE}", {}, edit=partial(_without, unused))


def _without_device(job: ScriptJob) -> Iterator[Change]:
    if any(connection.splits for connection in job.connections):
        yield Change(
            "split",
            "connect each group at its first use, instead of splitting the default group",
            "no device_id in init_process_group, and new_group instead of split_group\n"
            "Groups that your job uses only later will then take their time later.",
            {},
            edit=lambda job: replace(job, connections=tuple(map(_at_first_use, job.connections))),
        )


def _at_first_use(connection: Connection) -> Connection:
    how = "nccl" if connection.how == "split" else connection.how
    return replace(connection, how=how if connection.is_used or how == "gloo" else "none", splits=0)


def _merged(job: ScriptJob) -> Iterator[Change]:
    firsts: dict[object, Connection] = {}
    repeats: dict[str, list[Connection]] = {}
    for connection in job.connections:
        if connection.how in ("default", "nccl", "split"):
            first = firsts.setdefault(replace(connection.groups, name=""), connection)
            if first is not connection and connection.how != "default":
                repeats.setdefault(first.kind, []).append(connection)
    if repeats:
        how = [f"Use {first} instead of {_name(others)}." for first, others in repeats.items()]
        how.append("Collectives of merged groups run in one order, so they can no longer overlap.")
        edit = partial(_without, [each for others in repeats.values() for each in others])
        text = "merge the process groups that have the same ranks"
        yield Change("unused", text, "\n".join(how), {}, edit=edit)
