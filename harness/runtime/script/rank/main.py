"""Runs the script in a newly forked rank, and reports how it ended."""

import atexit
import faulthandler
import os
import runpy
import signal
import sys
import threading
from contextlib import suppress
from functools import partial
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import NoReturn

import numpy as np
import torch

from emucoll.harness.runtime.script.lines import name_own_and_innermost
from emucoll.harness.runtime.script.messages import (
    DUMP_SIGNAL,
    LINE_BYTES,
    Failed,
    Finished,
    GpuUse,
    Stack,
)
from emucoll.harness.runtime.script.rank import (
    attention,
    branches,
    collectives,
    cuda,
    cuda_operators,
    environment,
    file_calls,
    groups,
    locks,
    objects,
    pauses,
    steps,
    store,
    tensor_files,
    tensors,
    transfers,
)
from emucoll.harness.runtime.script.rank.environment import OBSERVER
from emucoll.harness.runtime.script.rank.errors import describe_failure
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import Replacements, current_stack, transparent
from emucoll.harness.runtime.script.rank.generators import GPU_GENERATOR
from emucoll.harness.runtime.script.rank.kernels import enter_mode
from emucoll.harness.runtime.script.rank.link import LINK, exit_process
from emucoll.harness.runtime.script.rank.marks import GPU_MEMORY, PinnedBytes
from emucoll.harness.runtime.script.rank.meter import METER
from emucoll.harness.runtime.script.rank.overflows import OVERFLOWS
from emucoll.harness.runtime.script.rank.shared_imports import SHARED_IMPORTS
from emucoll.harness.runtime.script.rank.until import Breakpoint
from emucoll.harness.spec.script import script_file
from emucoll.source_files import loaded_files


def _install_host(replacements: Replacements) -> None:
    FILES.install_layer()
    gpu, storage = (cuda, tensors, cuda_operators, attention), (file_calls, tensor_files, locks)
    for module in (*gpu, pauses, *storage, steps):
        module.install(replacements)
    OBSERVER.install(replacements)


def install() -> None:
    """Replace the files, NCCL, gloo, the stores and CUDA. This is the same for all ranks."""
    replacements = Replacements()
    _install_host(replacements)
    for module in (groups, objects, store, transfers):
        module.install(replacements)
    collectives.install()
    replacements.apply()


def install_in_child() -> None:
    """Replace the files and CUDA in a spawned process, which cannot reach the coordinator."""
    replacements = Replacements()
    _install_host(replacements)
    environment.refuse_to_join_job()
    replacements.apply()
    cuda.GPU.start()
    enter_mode()


def run_rank(stop_at: Breakpoint | None, dump_descriptor: int, is_late: bool) -> NoReturn:
    """Run the script as the rank that `LINK` is connected as."""
    os.write(dump_descriptor, bytes(LINE_BYTES))
    # The last stack of a dump is taken as the place of a crash, so it must be that of Python.
    faulthandler.enable(dump_descriptor, all_threads=False, c_stack=False)
    faulthandler.register(DUMP_SIGNAL, dump_descriptor, all_threads=True)
    environment.set_variables()
    FILES.start(is_late)
    # Processes that are started one by one have different random numbers.
    torch.default_generator.seed()
    GPU_GENERATOR.seed()
    np.random.seed()
    LINK.stop, os._exit = _finish, _exit
    cuda.GPU.start()
    enter_mode()
    GPU_MEMORY.on_new_peak = METER.charge_gpu
    METER.on_progress = partial(_publish_line, dump_descriptor)
    METER.start(GPU_MEMORY.resident_bytes, LINK.job.locates_memory)
    try:
        _execute(stop_at)
    except BaseException as error:
        if not LINK.is_rank:
            raise
        _end_with(describe_failure(error))
    _finish(None)


def _publish_line(descriptor: int, stack: Stack) -> None:
    text = name_own_and_innermost(stack).encode(errors="replace")[:LINE_BYTES]
    os.pwrite(descriptor, text.ljust(LINE_BYTES, b"\0"), 0)


def _load(stop_at: Breakpoint | None) -> tuple[CodeType, ModuleType]:
    """Return the script's code and its module, as `python FILE` or `python -m MODULE` would."""
    script, module = LINK.job.script, ModuleType("__main__")
    if (file := script_file(script)) is None:
        sys.path.insert(0, os.getcwd())
        name, spec, code = runpy._get_module_details(script)  # type: ignore[attr-defined]
        path, module.__spec__, module.__package__ = spec.origin, spec, spec.parent
        sys.argv = [path, *LINK.job.arguments]
    else:
        name, path = file.stem, os.path.abspath(file)
        sys.path.insert(0, os.path.dirname(os.path.realpath(path)))
        code = SourceFileLoader(name, path).source_to_code(file.read_bytes(), path)
        sys.argv = [script, *LINK.job.arguments]
    module.__file__ = path
    if stop_at is not None:
        stop_at.prefer(path)
    return branches.instrument(path, name, stop_at) or code, module


@transparent
def _execute(stop_at: Breakpoint | None) -> None:
    code, module = _load(stop_at)
    sys.modules["__main__"] = module
    SHARED_IMPORTS.start_script()
    try:
        exec(code, vars(module))
    except SystemExit as exit_request:
        if exit_request.code not in (None, 0):
            raise
    threading._shutdown()  # type: ignore[attr-defined]
    atexit._run_exitfuncs()
    if FILES.saves is not None:
        FILES.saves.record("end")


def _exit(status: int) -> NoReturn:
    """Replace `os._exit`, after which the rank could not report."""
    if not LINK.is_rank:
        exit_process(status)
    if status == 0:
        _finish(None)
    what, stack = f"os._exit({status})", current_stack()
    _end_with(Failed(blame="script", what=what, stack=stack, traceback=[], trust=LINK.trust))


def _gpus() -> dict[int, GpuUse]:
    """Return what the rank has needed, by the host's own numbers of its GPUs."""
    samples = METER.samples
    stack = max(samples, key=lambda stack: samples[stack].grown_gpu_bytes, default=())
    return {
        gpu: GpuUse(
            GPU_MEMORY.peak_on[index],
            GPU_MEMORY.connections_on[index],
            stack,
            GPU_MEMORY.allowed_shares.get(index, 1.0),
        )
        for index, gpu in enumerate(cuda.GPU.visible)
        if GPU_MEMORY.peak_on[index] or GPU_MEMORY.connections_on[index]
    }


def _finish(stopped_at: Stack | None) -> NoReturn:
    METER.stop()
    _end_with(
        Finished(
            elapsed=LINK.elapsed,
            import_cpu_s=METER.import_cpu_s,
            emulation_cpu_s=METER.emulation_cpu_s,
            peak_rss_bytes=max(METER.peak_rss_bytes, PinnedBytes.peak),
            peak_gpu_bytes=GPU_MEMORY.peak,
            gpus=_gpus(),
            samples=dict(METER.samples),
            pauses_s=dict(pauses.PAUSES.seconds),
            branches=branches.SEEN,
            splits=groups.GROUPS.splits,
            overflow=LINK.overflow,
            unnoticed_overflows=OVERFLOWS.unnoticed,
            placeholder_read=LINK.placeholder_read,
            groups=groups.GROUPS.created,
            file_uses=dict(FILES.uses),
            locks_s=dict(locks.LOCKS.held_s),
            new_files=FILES.new_files,
            guessed_file=FILES.absent.guessed_file,
            steps=steps.STEPS.summarize(),
            module_files=tuple(loaded_files(list(sys.modules)).values()),
            stopped_at=stopped_at,
            trust=LINK.trust,
            started_processes=OBSERVER.started_processes,
            commands=dict(OBSERVER.commands),
        )
    )


def _end_with(message: Finished | Failed) -> NoReturn:
    if not LINK.is_rank:
        exit_process(0)
    for stream in (sys.stdout, sys.stderr):
        with suppress(Exception):
            stream.flush()
    LINK.send(message)
    # Other ranks may still be receiving from this one's gloo.
    while LINK.job.uses_gloo:
        signal.pause()
    exit_process(0)
