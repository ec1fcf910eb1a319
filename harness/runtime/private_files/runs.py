"""Gives each run of the user's code a layer of its own, and reports what has happened to that."""

import os
import pickle
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path
from secrets import token_hex

from emucoll.harness.results.files import FILES_CHANGED, READ_ONLY
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.limits import explain_read_only, find_full_disk
from emucoll.harness.runtime.layer.overlay import confining
from emucoll.harness.runtime.layer.places import direct_paths
from emucoll.harness.runtime.layer.workspace import Workspace, explaining_errors
from emucoll.harness.runtime.outcome import FilesOfRun
from emucoll.harness.runtime.private_files.process import (
    ProcessFiles,
    SharedLayer,
    files_of_process,
    paths_in_modules,
)
from emucoll.harness.runtime.processes.file_protection import SHARED_LAYER_VARIABLE


@contextmanager
def simulating(
    report: FilesOfRun, has_crash_points: bool, replays_dry_run: bool = False
) -> Iterator[ProcessFiles | None]:
    """Enclose a run in this process, and fill in `report` at its end. With `has_crash_points`, a
    fault can strike before each change to a file. With `replays_dry_run`, an AllGather does not
    run again, so the changes of its dry run count. Raises UsageError.
    """
    files = files_of_process()
    if files is None or files.is_inside:  # a run may simulate a part of itself
        yield files
        return
    files.begin(replays_dry_run=replays_dry_run)
    files.calls.has_crash_points = has_crash_points
    with files.inside():
        yield files
        files.calls.end_processes()
    _finish(files.workspace, files.with_changes_of_imports(files.take_used_layer()), report)


@contextmanager
def sharing_layer(report: FilesOfRun) -> Iterator[str]:
    """Enclose a run whose workers start within the block, and fill in `report` at its end. Yield a
    real folder that these can all write to. Raises UsageError.
    """
    with ExitStack() as stack:
        if (files := files_of_process()) is not None:
            workspace = files.workspace
        else:
            workspace = stack.enter_context(closing(Workspace()))
            workspace.confine(paths_in_modules())
        direct = direct_paths(workspace.root, token_hex(8))
        layer = Layer(workspace.new_layer_folder(), workspace.kept, direct)
        with ExitStack() as running:
            with explaining_errors(workspace.root):
                namespace = running.enter_context(confining(layer, workspace.confinement))
                own = f"/proc/{os.readlink('/proc/self')}/fd"
                paths = None
                if namespace is not None:
                    user = None if namespace.user is None else f"{own}/{namespace.user}"
                    paths = user, f"{own}/{namespace.mounts}", f"{own}/{namespace.root}"
                inside = layer.confinement._replace(root="")
                repeats = files is not None and files.repeats_import
                shared = SharedLayer(layer.folder, workspace.kept, direct, inside, paths, repeats)
                Path(layer.folder, "shared").write_bytes(pickle.dumps(shared))
            os.environ[SHARED_LAYER_VARIABLE] = f"{layer.folder}/shared"
            running.callback(os.environ.pop, SHARED_LAYER_VARIABLE)
            yield layer.folder
        _finish(workspace, layer, report)


def _finish(workspace: Workspace, layer: Layer | None, report: FilesOfRun) -> None:
    report.confinement = workspace.confinement
    if layer is not None:
        report.full_disk = find_full_disk(layer.folder)
        with explaining_errors(workspace.root):
            has_started_program = any(entry.kind == "started" for entry in layer.journal.records())
        # Another program need not say why it has failed.
        if has_started_program:
            report.read_only = explain_read_only([os.getcwd()], workspace.confinement)
    workspace.warnings = [w for w in workspace.warnings if w.code not in (FILES_CHANGED, READ_ONLY)]
    if report.read_only is not None:
        workspace.warn(report.read_only, READ_ONLY)
    workspace.finish(layer)
    report.warnings = list(workspace.warnings)
    if workspace.changes is not None and workspace.changes.kept_apart is not None:
        report.changes = workspace.changes
