"""The process that imports PyTorch once, forks the real ranks, and cleans up after them.

It ends when its control socket closes, so nothing is left even if emucoll itself is killed.
"""

import atexit
import ctypes
import importlib
import multiprocessing
import os
import pickle
import socket
import sys
from contextlib import suppress
from importlib.machinery import SourceFileLoader
from types import CodeType, ModuleType
from typing import Any

import psutil

from emucoll import torch_checkout
from emucoll.harness.runtime.script.cleanup import remove_temporary_files
from emucoll.harness.runtime.script.import_cache import ImportCache
from emucoll.harness.runtime.script.messages import Fork, Reap
from emucoll.harness.runtime.script.rank.branches import instrument
from emucoll.harness.runtime.script.rank.frames import transparent
from emucoll.harness.runtime.script.rank.link import LINK, exit_process
from emucoll.harness.runtime.script.rank.shared_imports import SHARED_IMPORTS
from emucoll.harness.runtime.script.rank.until import Breakpoint
from emucoll.harness.spec.script import parse_until

_PR_SET_CHILD_SUBREAPER = 36
_EXTENSIONS = {
    "torch.distributed.checkpoint.default_planner": ("checkpoint_plans",),
    "torch.distributed.checkpoint.filesystem": ("checkpoint_writes", "checkpoint_reads"),
    **dict.fromkeys(("safetensors", "tokenizers", "pyarrow"), ("tensor_files",)),
}
"""The modules of this package whose function `extend` gets a module once that is imported."""


def _watch_imports(stop_at: Breakpoint | None, cache: ImportCache) -> None:
    get_code, exec_module = SourceFileLoader.get_code, SourceFileLoader.exec_module

    def get_instrumented_code(loader: Any, name: str) -> CodeType | None:
        return instrument(loader.path, name, stop_at, cache) or get_code(loader, name)

    @transparent
    def execute_and_extend(loader: Any, module: ModuleType) -> None:
        exec_module(loader, module)
        SHARED_IMPORTS.note(module)
        for name in _EXTENSIONS.get(module.__name__, ()):
            importlib.import_module(f"{__package__}.{name}").extend(module)

    SourceFileLoader.get_code = get_instrumented_code  # type: ignore[method-assign,assignment]
    SourceFileLoader.exec_module = execute_and_extend  # type: ignore[method-assign,assignment]


def _end_descendants() -> None:
    while descendants := psutil.Process().children(recursive=True):
        for process in descendants:
            with suppress(psutil.Error):
                process.kill()
        with suppress(ChildProcessError):
            os.wait()


def prepare_child(pickled: bytes) -> None:
    """Give a new interpreter of multiprocessing the GPUs and the files of its rank."""
    LINK.job, LINK.rank, folder, has_chosen_gpus = pickle.loads(pickled)
    _watch_imports(None, ImportCache(folder))
    torch_checkout.install()
    from emucoll.harness.runtime.script.rank import environment, main

    if not has_chosen_gpus:
        environment.show_emulated_gpus()
    main.install_in_child()


def serve() -> None:
    """Serve the coordinator's requests. The arguments are the descriptor of the socket, a
    temporary folder for multiprocessing, and the descriptor of a file with the job.
    """
    # Each process would otherwise make a folder, which only its exit handlers remove.
    folder = multiprocessing.current_process()._config["tempdir"] = sys.argv[2]  # type: ignore[attr-defined]
    control = socket.socket(fileno=int(sys.argv[1]))
    control.set_inheritable(False)
    # Processes that a rank has started become children of this one when the rank ends.
    ctypes.CDLL(None).prctl(_PR_SET_CHILD_SUBREAPER, 1, 0, 0, 0)
    with open(int(sys.argv[3]), "rb") as job_file:
        LINK.job = pickle.load(job_file)
    stop_at = None if LINK.job.until is None else Breakpoint(parse_until(LINK.job.until))
    if LINK.job.hash_seeds:
        del os.environ["PYTHONHASHSEED"]  # torchrun does not set it
    cache = ImportCache(folder)
    _watch_imports(stop_at, cache)
    torch_checkout.install()
    from emucoll.harness.runtime.script.rank import environment, main

    environment.show_emulated_gpus()
    main.install()
    atexit._clear()  # a rank runs the script's exit handlers, and none of these
    # Waiting for the first request would make the servers import these one after the other.
    SHARED_IMPORTS.load(cache.shared_modules(LINK.job.command))
    with suppress(ConnectionError):
        while (received := socket.recv_fds(control, 4096, 3))[0]:
            request: Fork | Reap = pickle.loads(received[0])
            if isinstance(request, Reap):
                _, status = os.waitpid(request.pid, 0)
                control.send(pickle.dumps(os.waitstatus_to_exitcode(status)))
                continue
            SHARED_IMPORTS.load(request.imports)
            link, output, dump = received[1]
            if (pid := os.fork()) == 0:
                control.close()
                for descriptor in received[1]:
                    os.set_inheritable(descriptor, False)
                for standard_stream in (1, 2):
                    os.dup2(output, standard_stream)
                LINK.connect(request.rank, link)
                main.run_rank(stop_at, dump, request.is_late)
            for descriptor in received[1]:
                os.close(descriptor)
            control.send(pickle.dumps(pid))
    _end_descendants()
    remove_temporary_files(folder)
    exit_process(0)
