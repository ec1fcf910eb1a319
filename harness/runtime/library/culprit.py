"""Finds out whether the library or the impersonation has made a run with `--real one` fail.

It looks for a small job that fails in the same mode, and repeats that job with all ranks real. If
it then works, only the impersonation can be at fault.

If no small job fails, the size is what matters. The real records of a late host then show whether
the extrapolation is still right that far from its sample. If it is, the library is at fault.
"""

from collections.abc import Callable
from typing import Literal, NamedTuple

from msgspec.structs import replace

from emucoll.errors import EmucollError
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime.library.bootstrap.run import run as run_bootstrap
from emucoll.harness.runtime.library.communicators import find_other_tree
from emucoll.harness.runtime.library.failure import explain, was_killed
from emucoll.harness.runtime.library.idleness import IDLE_S
from emucoll.harness.runtime.library.layout import SAMPLE_HOSTS, lay_out
from emucoll.harness.runtime.library.observation import Observation
from emucoll.harness.spec.groups import Grid
from emucoll.harness.spec.library import kinds_to_make
from emucoll.harness.spec.library_bootstrap import DEFAULT_CLUSTER
from emucoll.harness.spec.run import Spec

_THRESHOLDS = (64, 128, 256)
"""Jobs just above these sizes are tried, since a field such as rank / 64 first changes there."""
_DEADLINE_S = 120.0


class Finding(NamedTuple):
    """What the small runs have shown."""

    culprit: Literal["library", "impersonation", "unknown"]
    text: str


def may_be_impersonation(spec: Spec, seen: Observation) -> bool:
    """Return whether the run has failed in a way that the impersonation may have caused."""
    if spec.real != "one" or (failure := seen.failure) is None:
        return False
    if failure.kind == "wrong-data":
        # A first AllGather that was right shows that the impersonator knows the protocol. Real
        # ranks could not clear the library either, because they do not verify what they receive.
        return len(seen.streamed) <= 1
    has_begun = bool(seen.idle_usage)
    is_suspect = failure.kind in ("error", "exit", "deadline", "idle", "wrong-result")
    return has_begun and is_suspect and not was_killed(failure)


def find_culprit(spec: Spec, seen: Observation, observe: Callable[[Spec], Observation]) -> Finding:
    """Return who is at fault for the failure in `seen`. `observe` makes a run."""
    if not seen.stages:
        spec = replace(spec, groups=())  # the failure came before them
    if not (jobs := _small_jobs(spec)):
        return _unknown("the groups need a job of this size")
    harmless_fields: set[tuple[int, int]] = set()
    for small in jobs:
        try:
            one = seen if small.nranks == spec.nranks else observe(small)
            if one.failure is not None:
                return _compare_with_all_real(small, one, observe)
        except EmucollError as error:
            return _unknown(f"a run of {small.nranks} ranks could not be made ({error})")
        harmless_fields |= one.irregular_fields
    return _judge_large_job(spec, seen, harmless_fields, jobs[-1].nranks)


def _judge_large_job(
    spec: Spec, seen: Observation, harmless_fields: set[tuple[int, int]], working_size: int
) -> Finding:
    """Return who is at fault for a failure that no small job has. `harmless_fields` are irregular
    in those, too, as a field is that depends on the size of the job.
    """
    assert seen.failure is not None
    works = f"--real one works with up to {working_size} ranks"
    # A library may switch to another protocol in a large job, and then wait or fail in it.
    if seen.is_gathering or not seen.streamed or seen.failure.kind in ("deadline", "idle"):
        return _unknown(works)
    if not lay_out(spec).beyond_sample:
        return _unknown(f"{works}. With --real-ranks {spec.nranks - 1}, they may be able to")
    for allgather, offset in sorted(seen.irregular_fields - harmless_fields):
        return _unknown(
            f"{works}, and the field at byte {offset} of the records of AllGather {allgather} "
            "does not grow linearly beyond that"
        )
    text = (
        f"The impersonation is not the cause, because {works}, and it predicts the real records "
        f"of the host of rank {spec.real_ranks[0]} as well as it does there."
    )
    return Finding("library", text)


def has_usual_trees(spec: Spec, observe: Callable[[Spec], Observation]) -> bool:
    """Return whether smaller jobs work, and link their hosts as NCCL's releases do."""
    for small in _small_jobs(replace(spec, groups=())):
        if small.nranks == spec.nranks:
            return False
        seen = observe(small)
        if seen.failure is not None or find_other_tree(small, seen) is not None:
            return False
    return True


def _small_jobs(spec: Spec) -> list[Spec]:
    """Return the jobs to try, which are none if the groups cannot be made in a small one."""
    small = replace(spec, out=None, deadline_s=min(spec.deadline_s, _DEADLINE_S))
    kinds = kinds_to_make(spec)
    grid = [kind for kind in kinds if isinstance(kind, Grid)]
    if len(grid) < len(kinds):  # other groups are made for one size of the job
        return [small] if spec.nranks <= 2 * _THRESHOLDS[-1] else []
    jobs = []
    for nranks in _small_sizes(spec):
        groups = tuple(replace(kind, count=nranks // kind.size) for kind in grid)
        jobs.append(
            replace(small, nranks=nranks, real_ranks=_ranks_like(spec, nranks), groups=groups)
        )
    return jobs


def _small_sizes(spec: Spec) -> list[int]:
    """Return the sizes to try. The first has one host of which no rank is a process."""
    gpus = spec.host_map.most
    hosts = {SAMPLE_HOSTS + 1, *(max(SAMPLE_HOSTS, ranks // gpus) + 1 for ranks in _THRESHOLDS)}
    return sorted({min(spec.nranks, count * gpus) for count in hosts})


def _ranks_like(spec: Spec, nranks: int) -> tuple[int, ...]:
    """Return the real rank for a smaller job: the same one, or else its GPU on the last host."""
    gpus = spec.host_map.most
    return tuple(min(rank, nranks - gpus + rank % gpus) for rank in spec.real_ranks)


def _compare_with_all_real(
    spec: Spec, one: Observation, observe: Callable[[Spec], Observation]
) -> Finding:
    """Repeat the job of `spec`, which has failed with one real rank, with all ranks real."""
    assert one.failure is not None
    error = explain(spec, one, one.failure)[0]
    if not may_be_impersonation(spec, one) and one.failure.kind != "not-impersonated":
        return _unknown(f"a run of {spec.nranks} ranks failed in another way ({error.what})")
    all_real = replace(spec, real="all", real_ranks=())
    seen = observe(all_real)
    if (failure := seen.failure) is None:
        detail = f" ({error.cause})" if error.cause and one.failure.kind != "exit" else ""
        text = (
            f"the library initializes with {spec.nranks} real ranks, but with as many ranks and "
            f"--real one, {error.what}{detail}"
        )
        return Finding("impersonation", text)
    if not one.streamed and _uses_store(spec):
        text = "the library forms its ring through a TCPStore, which only --real bootstrap provides"
        return Finding("impersonation", text)
    if failure.kind == "idle":
        return _unknown(f"{spec.nranks} real ranks also wait or sleep for more than {IDLE_S} s")
    what = explain(all_real, seen, failure)[0].what
    if failure.kind not in ("error", "exit", "wrong-result") or was_killed(failure):
        return _unknown(f"a run of {spec.nranks} real ranks did not finish either ({what})")
    text = f"The impersonation is not the cause, because with --real all -np {spec.nranks}, {what}."
    return Finding("library", text)


def _uses_store(spec: Spec) -> bool:
    """Return whether the library's bootstrap succeeds with the help of a store."""
    small = replace(spec, real="bootstrap", world="virtual", cluster=DEFAULT_CLUSTER)
    small = replace(small, groups=(), real_ranks=())
    try:
        result = run_bootstrap(small, Silent())
    except EmucollError:  # for example, the library is not an archive
        return False
    return bool(result.ok and result.work and result.work.store and result.work.store.bytes)


def _unknown(reason: str) -> Finding:
    text = "Small runs cannot tell whether the library or the impersonation is at fault, because"
    return Finding("unknown", f"{text} {reason}.")
