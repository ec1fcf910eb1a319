"""Carries out a spec with `--script`."""

import ast
import os
import re
import resource
import secrets
import time
from collections.abc import Callable
from contextlib import ExitStack, closing, suppress
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from emucoll.errors import UsageError
from emucoll.harness.exit_codes import USAGE
from emucoll.harness.report.progress import Progress
from emucoll.harness.results.saving import lock_directory, try_save
from emucoll.harness.results.schema import RunResult
from emucoll.harness.results.stacks import Stacks
from emucoll.harness.results.storage import prepare_directory, save
from emucoll.harness.runtime.layer.coverage import without_system_paths
from emucoll.harness.runtime.layer.journal import Journal
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import (
    OVERLAY_ADVICE,
    explain_limit,
    explain_read_only,
    find_full_disk,
)
from emucoll.harness.runtime.layer.mounts import Namespace
from emucoll.harness.runtime.layer.names import shorten
from emucoll.harness.runtime.layer.opens import watching_opens
from emucoll.harness.runtime.layer.overlay import (
    confining,
    protect_from_kept_changes,
    watching_reads,
)
from emucoll.harness.runtime.layer.places import (
    direct_paths,
    mentioned_paths,
    paths_in_use,
)
from emucoll.harness.runtime.layer.view import Confinement
from emucoll.harness.runtime.layer.workspace import (
    DISCARD_VARIABLE,
    explaining_errors,
    private_files,
)
from emucoll.harness.runtime.processes.hash_seeds import choose_hash_seeds
from emucoll.harness.runtime.ranks.stack_dump import offer_stacks
from emucoll.harness.runtime.script.coordinator import Coordinator
from emucoll.harness.runtime.script.failure import (
    OutdatedFilesOpened,
    RankFailed,
    ScriptStopped,
    WriteRefused,
)
from emucoll.harness.runtime.script.fit.population import JobShape
from emucoll.harness.runtime.script.import_cache import CACHE_VARIABLE, INPUTS_JOURNAL
from emucoll.harness.runtime.script.messages import JobSettings, LayerSpec
from emucoll.harness.runtime.script.processes import ForkServer
from emucoll.harness.runtime.script.recording import Recording
from emucoll.harness.runtime.script.result import build_result
from emucoll.harness.runtime.script.roster import MAX_CHOSEN_RANKS, first_ranks, host_mates
from emucoll.harness.runtime.script.save_log import SaveLogSpec
from emucoll.harness.runtime.script.until_search import require_file, require_function
from emucoll.harness.runtime.script.written_files import WrittenFiles
from emucoll.harness.spec.profiles.clusters import find_cluster
from emucoll.harness.spec.run import Spec
from emucoll.harness.spec.script import installed_torch, parse_until, script_file
from emucoll.machine import free_memory, read_machine

_USABLE_SHARE_OF_MEMORY = 0.85
_MAX_NUMBERS = 16
_MAX_ATTEMPTS = 3
_NO_STACKS = "A script is running. When its deadline passes, the error says where its ranks are."


class Outcome(NamedTuple):
    """What the real ranks have done, and why they were stopped, if they were."""

    recording: Recording
    stopped: ScriptStopped | None


def run(spec: Spec, progress: Progress) -> RunResult:
    """Run the spec and return its result. Raises UsageError if the run is impossible; every other
    failure is described in the result.
    """
    stacks = offer_stacks(lambda answer: answer(Stacks(unavailable=_NO_STACKS)))
    with lock_directory(spec.out), stacks:
        if spec.out is not None:
            installed_torch()  # so that an impossible run leaves an earlier result alone
            prepare_directory(spec.out)
        with private_files(keeps=True) as files:
            outcome = record(spec, progress)
        result = build_result(spec, *outcome, progress)
        assert result.script is not None
        result.script = replace(result.script, file_changes=files.changes if files.keeps else None)
        result.warnings = [*files.warnings, *result.warnings]
        if (out := spec.out) is not None and not try_save(result, partial(save, result, {}, out)):
            result.exit_code = result.exit_code or USAGE
        return result


def record(spec: Spec, progress: Progress, locates_memory: bool = False) -> Outcome:
    """Run the script on its real ranks. Raises UsageError if that is impossible."""
    assert spec.script is not None
    installed_torch()
    source = parse_script(spec)
    if spec.until and (until := parse_until(spec.until)).file:
        require_file(until.file, spec.script, source)
    elif spec.until and until.function:
        require_function(until.function, spec.script, source)
    numbers = _numbers_in(source, spec.script_args)
    paths, mark = paths_in_use(source, spec.script_args), secrets.token_hex(4)

    def attempt(spec: Spec, ranks: dict[int, str]) -> Outcome:
        direct = direct_paths(files.root, mark)
        layer = Layer(files.new_layer_folder(), files.kept, direct)
        layer_spec = LayerSpec(layer.folder, files.kept, direct, mark)
        with ExitStack() as stack:
            stack.callback(files.finish, layer)
            # The runs of a check overlap, and inotify does not say who has opened a file.
            opens = (
                None if DISCARD_VARIABLE in os.environ else stack.enter_context(watching_opens())
            )
            with explaining_errors(files.root):
                namespace = stack.enter_context(confining(layer, files.confinement, opens))
                protect_from_kept_changes(layer)
            # Mounting updates the status of kept files, which must count as older than the job.
            job = _make_job(spec, time.time(), layer_spec, locates_memory)
            # A profile makes many runs, and only asks what they cost.
            count = 1 if locates_memory or spec.nranks == 1 else 2
            job = job._replace(hash_seeds=choose_hash_seeds(spec.seed, count))
            outcome = _attempt(spec, job, ranks, numbers, layer, namespace, progress)
            _report_inputs(layer)
            return outcome

    with private_files() as files, files.watching(paths, paths_of_job(spec, source)):
        return _attempt_until_settled(spec, attempt, progress)


def _report_inputs(layer: Layer) -> None:
    """Tell the check that has started this run, if any, on which paths its result depends."""
    if folder := os.environ.get(CACHE_VARIABLE):
        inputs = Journal(os.path.join(folder, INPUTS_JOURNAL))
        with suppress(OSError):
            for entry in layer.journal.records():
                if entry.kind in ("read", "miss", "list"):
                    inputs.note(entry)


def paths_of_job(spec: Spec, source: ast.Module | None) -> list[str]:
    """Return the script's own file, and the paths that it or its arguments may mean."""
    own = [] if source is None else [os.path.abspath(spec.label)]
    return [*own, *mentioned_paths(source, spec.script_args)]


def record_saves(
    spec: Spec,
    search_folder: str,
    folder: str,
    below: str | None,
    log: SaveLogSpec,
    confinement: Confinement,
) -> tuple[Outcome, set[str]]:
    """Run the script for `ft fuzz`, silently and with a layer in `folder` that is never applied.
    Also return the files of the layer `below` that were read through an overlay.
    """
    source, mark = parse_script(spec), secrets.token_hex(4)
    direct = direct_paths(search_folder, mark)
    layer = Layer(f"{folder}/layer", below, direct)
    layer.create()
    layer_spec = LayerSpec(layer.folder, below, direct, mark)
    job = _make_job(spec, time.time(), layer_spec, locates_memory=False)._replace(save_log=log)
    numbers = _numbers_in(source, spec.script_args)
    with ExitStack() as stack:
        with explaining_errors(search_folder):
            namespace = stack.enter_context(confining(layer, confinement))
            reads = stack.enter_context(watching_reads(layer))
        silent = Progress(enabled=False)
        return _attempt(spec, job, first_ranks(spec), numbers, layer, namespace, silent), reads


def _attempt_until_settled(
    spec: Spec, attempt: Callable[[Spec, dict[int, str]], Outcome], progress: Progress
) -> Outcome:
    """Run the script again while other ranks may avoid its failure. Only the last layer stays."""
    began_at = time.monotonic()
    outcome = attempt(spec, first_ranks(spec))
    for number in range(2, _MAX_ATTEMPTS + 1):
        used_s, earlier = time.monotonic() - began_at, outcome
        ranks = _ranks_for_another_attempt(spec, earlier)
        if not ranks or 2 * used_s > spec.deadline_s:
            break
        assert isinstance(earlier.stopped, RankFailed)
        listed = ",".join(map(str, sorted(ranks)))
        progress.note(
            f"Rank {earlier.stopped.rank} may have failed because of the ranks that emucoll chose, "
            f"so the script runs again with ranks {listed} from the start."
        )
        outcome = attempt(replace(spec, deadline_s=spec.deadline_s - used_s), ranks)
        outcome.recording.attempts = number
        if outcome.stopped is None:
            break
        later = outcome.stopped
        if not isinstance(later, RankFailed):
            return earlier
        # Only child processes and C libraries can have left files from the earlier attempt.
        before = earlier.recording.ranks.get(later.rank)
        is_same_place = later.failed.stack == earlier.stopped.failed.stack
        if is_same_place and before and not before.is_late and later.rank != earlier.stopped.rank:
            return earlier  # this rank had got past that place, before there were any files
        if not is_same_place:
            later.add_undecided_reason(
                "The script ran twice, and may have met the files of its first run."
            )
    return outcome


def _make_job(spec: Spec, began_at: float, layer: LayerSpec, locates_memory: bool) -> JobSettings:
    assert spec.script and spec.cluster and isinstance(spec.ranks_per_host, int)
    return JobSettings(
        script=spec.script,
        arguments=spec.script_args,
        until=spec.until,
        nranks=spec.nranks,
        ranks_per_host=spec.ranks_per_host,
        uses_gloo=spec.real == "all",
        gpu_memory_bytes=int(find_cluster(spec.cluster, spec.nranks).gpu_memory_bytes),
        began_at=began_at,
        layer=layer,
        locates_memory=locates_memory,
    )


def _attempt(
    spec: Spec,
    job: JobSettings,
    ranks: dict[int, str],
    numbers: tuple[int, ...],
    layer: Layer,
    namespace: Namespace | None,
    progress: Progress,
) -> Outcome:
    job = job._replace(layer=job.layer._replace(confinement=layer.confinement._replace(root="")))
    recording = Recording(spec.nranks, installed_torch())
    shape = JobShape(spec.nranks, job.ranks_per_host, numbers)
    files, server = WrittenFiles(recording, shape, job.began_at, layer), ForkServer(job, namespace)
    stopped = None
    try:
        with closing(server):
            Coordinator(spec, server, recording, shape, memory_limit(), files, progress).run(ranks)
    except ScriptStopped as reason:
        stopped = reason
    finally:
        files.finish()
    stopped = _consider_confinement(stopped, recording, layer)
    if paths := layer.exposed.opened_while_outdated():
        outdated = OutdatedFilesOpened([*map(shorten, paths)])
        stopped = stopped or outdated
        stopped.add_undecided_reason(outdated.cause, outdated.advice)
    return Outcome(recording, stopped)


def _consider_confinement(
    stopped: ScriptStopped | None, recording: Recording, layer: Layer
) -> ScriptStopped | None:
    """Make a run undecided if the confinement has refused a write, or may have caused a failure."""
    own = stopped.failed.lines_with_limits if isinstance(stopped, RankFailed) else ()
    lines = [*own, *recording.lines_with_limits]
    limit = explain_limit(lines, layer.confinement, has_failed=stopped is not None)
    limit = limit or find_full_disk(layer.folder)
    if stopped is None:
        return None if limit is None else WriteRefused(limit)
    # Another program need not say why it has failed, or may say so in another language.
    given = without_system_paths(r.path for r in layer.journal.records() if r.kind == "given")
    limit = limit or explain_read_only(given, layer.confinement)
    if limit is not None:
        stopped.add_undecided_reason(limit, OVERLAY_ADVICE)
    return stopped


def _ranks_for_another_attempt(spec: Spec, outcome: Outcome) -> dict[int, str]:
    """Return the ranks that should start together, if that may avoid a rank's failure."""
    recording, stopped = outcome
    if spec.real or spec.real_ranks or not isinstance(stopped, RankFailed):
        return {}
    hosts = spec.host_map
    if stopped.failed.misses_hosts_file and set(hosts.beside(stopped.rank)) - {*recording.ranks}:
        mates = host_mates(hosts, (0, stopped.rank, spec.nranks - 1))
        return dict.fromkeys(mates[:MAX_CHOSEN_RANKS], "shares files with its host")
    if stopped.may_come_from_late_start(recording):
        return {rank: record.why for rank, record in recording.ranks.items()}
    return {}


def parse_script(spec: Spec) -> ast.Module | None:
    """Return the syntax tree of a file, after checking that it has the line of `--until`."""
    if (file := script_file(spec.label)) is None:
        return None
    try:
        tree = ast.parse(file.read_bytes(), str(file))
    except OSError as error:
        raise UsageError(f"--script {file}: {error.strerror}") from None
    except (SyntaxError, ValueError) as error:
        raise UsageError(f"--script {file} is not valid Python: {error}") from None
    until = parse_until(spec.until) if spec.until else None
    if until and until.line and until.file in (None, file.name, str(file)):
        last_line = tree.body[-1].end_lineno or 0 if tree.body else 0
        if until.line > last_line:
            raise UsageError(f"--until {spec.until}: the code of {file} ends at line {last_line}")
    return tree


def _numbers_in(source: ast.Module | None, arguments: tuple[str, ...]) -> tuple[int, ...]:
    """Return the larger integers that the user has written, which rules may then contain."""
    numbers = [int(digits) for digits in re.findall(r"\d{1,12}", " ".join(arguments))]
    nodes = ast.walk(source) if source else ()
    numbers += [n.value for n in nodes if isinstance(n, ast.Constant) and type(n.value) is int]
    return tuple(dict.fromkeys(number for number in numbers if 1 < number < 2**48))[:_MAX_NUMBERS]


def memory_limit() -> int:
    """Return the bytes that the real ranks may use. Linux ignores `ulimit -m`, so it can serve to
    give them less than is free.
    """
    limits = [2**62]
    if (free_bytes := free_memory(read_machine())) is not None:
        limits.append(int(free_bytes * _USABLE_SHARE_OF_MEMORY))
    with suppress(OSError):
        if (soft_limit := resource.getrlimit(resource.RLIMIT_RSS)[0]) > 0:
            limits.append(soft_limit)
    return min(limits)
