"""Decides whether an exception is the script's fault, or a limit of the emulation."""

import errno
import linecache
import os
import re
import subprocess
import traceback
from collections.abc import Iterator
from types import ModuleType
from typing import Literal

import torch.distributed as dist

from emucoll.guard import is_refused_allocation
from emucoll.harness.runtime.layer.layer import TooLarge
from emucoll.harness.runtime.layer.limits import lines_with_limits
from emucoll.harness.runtime.layer.names import without_numbers
from emucoll.harness.runtime.layer.places import DIRECT_VARIABLE
from emucoll.harness.runtime.layer.real_files import entries_of
from emucoll.harness.runtime.script.lines import OWN_FOLDERS, is_worth_naming
from emucoll.harness.runtime.script.messages import Failed, Frame, Stack, Trust
from emucoll.harness.runtime.script.rank import backends, cuda, cuda_memory, generators, tensors
from emucoll.harness.runtime.script.rank.environment import OBSERVER
from emucoll.harness.runtime.script.rank.file_calls import absolute
from emucoll.harness.runtime.script.rank.files import FILES
from emucoll.harness.runtime.script.rank.frames import TRANSPARENT, NotEmulated, is_own
from emucoll.harness.runtime.script.rank.groups import GROUPS
from emucoll.harness.runtime.script.rank.link import LINK, OWN_RANKS
from emucoll.harness.runtime.script.rank.rules import is_refusal

_NEEDS_GPU = re.compile(
    r"not compiled with CUDA|not linked with support for cuda|\b_(cuda|nccl)_\w+|libcuda"
    r"|NVIDIA driver|CUDA (error|driver|runtime|backend|environment)|CUDA_HOME|'CUDA' backend"
    r"|no CUDA GPUs|active drivers|dummy base class|access accelerator|ATen_cuda|cudaError"
    r"|SymmetricMemory|Storage device not recognized|nvcc|cpu tensor\?"
    r"|libnvidia|NVML|only available on CUDA|cufft_",
    re.IGNORECASE,
)
_NATIVE_DEVICE_CHECK = re.compile(
    r"must be (an? |on )(CUDA|GPU)\b|is_cuda\(\)|device type cuda does not match"
)
"""C++ code sees every tensor on the CPU, so such a check fails whatever the script has done."""
_FAKE_BACKEND = re.compile(
    r"FakeProcessGroup|Backend fake does not|does not support shrinking|pure virtual function"
)
_WRONG_CALL = re.compile(r"(\w+)\.[\w.<>]+\(\) (?:got an unexpected|takes) ")
_DISK_FULL = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)
_FAILED_WRITE = re.compile(
    r"No space left on device|PytorchStreamWriter failed writing|unexpected pos|iostream error"
)
_NO_FILE = re.compile(r"No such file|(unable|failed) to (open|create)|cannot open", re.IGNORECASE)
_QUOTED_MISSING_FILE = re.compile(r"No such file or directory: '([^'\0]+)'")
_WRONG_ARGUMENTS = re.compile(
    r"(?P<name>\w+)\(\) (got an unexpected keyword|got multiple values|missing \d+ required)"
)
_LOST_CHILD = re.compile(
    r"^(EOF|BrokenPipe|ConnectionReset)Error|BrokenProcessPool|DataLoader worker"
)
_NO_MAIN_GUARD = (
    'The script has no `if __name__ == "__main__":`, so a process that it spawned has run all of '
    "it again."
)
_MAX_TRACEBACK_LINES, _MAX_LINE = 60, 500


def _chain(error: BaseException) -> Iterator[BaseException]:
    """Yield an exception and its causes, including those that a checkpoint has gathered."""
    pending, seen = [error], set()
    while pending:
        if id(each := pending.pop()) not in seen:
            seen.add(id(each))
            yield each
            pending += filter(None, (each.__cause__, each.__context__))
            if type(each).__name__ == "CheckpointException":
                pending += [wrapped for wrapped, _ in each.failures.values()]  # type: ignore[attr-defined]


def _summary(error: BaseException) -> str:
    if isinstance(error, SystemExit):
        return f"sys.exit({error.code!r})"
    if type(error).__name__ == "CheckpointException" and error.failures:  # type: ignore[attr-defined]
        first, _ = next(iter(error.failures.values()))  # type: ignore[attr-defined]
        return f"CheckpointException, due to {_summary(first)}"
    first_line = next(iter(str(error).strip().splitlines()), "")[:500]
    return f"{type(error).__name__}: {first_line}".removesuffix(": ")


def _is_wrong_call_of_stand_in(error: BaseException) -> bool:
    """A stand-in may take fewer arguments than the original. Python then names the function, but
    the traceback has no frame of it.
    """
    found = _WRONG_CALL.match(str(error)) if isinstance(error, TypeError) else None
    return found is not None and any(
        getattr(vars(module).get(found[1]), "__module__", None) == module.__name__
        for module in (backends, cuda, cuda_memory, generators, tensors)
    )


def _blame(
    error: BaseException,
) -> tuple[Literal["script", "emulation", "environment", "memory", "disk"], str]:
    for each in _chain(error):
        if cuda.BAD_FORK in str(each):  # a data loader passes on only the text of a worker's error
            return "script", f"RuntimeError: {cuda.BAD_FORK}"
        if is_refusal(each):
            return "script", _summary(each)
        if isinstance(each, NotEmulated):
            return "emulation", str(each)
        if isinstance(each, TooLarge):
            return "emulation", f"{each.strerror}."
        if is_refused_allocation(each):
            return "memory", _summary(each)
        if getattr(each, "errno", None) in _DISK_FULL or _FAILED_WRITE.search(str(each)):
            return "disk", _summary(each)
        lacking = getattr(each, "obj", None) if isinstance(each, AttributeError) else None
        module = (lacking if isinstance(lacking, type) else type(lacking)).__module__
        is_lacking = module.startswith(__package__) or _FAKE_BACKEND.search(str(each))
        if is_lacking or _is_wrong_call_of_stand_in(each):
            return "emulation", f"emucoll's stand-in lacks what the script uses. {_summary(each)}"
        if isinstance(each, ImportError):
            return "environment", _summary(each)
        is_device_check = isinstance(each, RuntimeError) and _NATIVE_DEVICE_CHECK.search(str(each))
        if is_device_check or _NEEDS_GPU.search(str(each)):
            return "emulation", f"The script needs a real GPU. {_summary(each)}"
    if OBSERVER.started_processes and not GROUPS.created:
        return "emulation", OWN_RANKS
    return "script", _summary(error)


def _comes_from_socket(error: BaseException) -> bool:
    """A script also raises TimeoutError itself, when it is tired of waiting for a file."""
    is_timeout = isinstance(error, TimeoutError) and (error.errno or str(error) == "timed out")
    return bool(is_timeout or isinstance(error, ConnectionError) or "Address already" in str(error))


def _is_among_real_files(path: str) -> bool:
    """Return whether a real job has left files whose names differ only in their numbers."""
    folder, name = os.path.split(FILES.layer.now.real_location(path))
    return any(without_numbers(e.name) == without_numbers(name) for e in entries_of(folder))


def _misses_hosts_file(error: BaseException) -> bool:
    """The name of a host's or a rank's own file has a number in it."""
    for cause in _chain(error):
        if isinstance(cause, FileNotFoundError):
            if _is_among_real_files(os.path.abspath(str(cause.filename))):
                return False
            folder, name = os.path.split(str(cause.filename))
            if OBSERVER.misses_shared_memory or re.search(r"\d", os.path.basename(folder) + name):
                return True
    return False


def _files_known_missing(error: BaseException) -> list[str]:
    """Return the files that an error quotes, if the layer confirms that none of them exists. A
    library may pass on only the text of an error, or the error of another rank.
    """
    paths = list(map(os.path.abspath, _QUOTED_MISSING_FILE.findall(str(error))))
    # Without its folder, a file may have been removed while the error was on its way up.
    has_folders = all(os.path.isdir(os.path.dirname(path)) for path in paths)
    return paths if has_folders and not any(map(os.path.lexists, paths)) else []


def _may_miss_private_file(error: BaseException) -> bool:
    frames = [frame for frame, _ in traceback.walk_tb(error.__traceback__)]
    if frames and frames[-1].f_code.co_filename.startswith(OWN_FOLDERS):
        return False  # the call has gone through the layer
    is_native = isinstance(error, subprocess.CalledProcessError | FileNotFoundError)
    return bool(is_native or _NO_FILE.search(str(error))) and FILES.has_private_files()


def _with_output(error: BaseException) -> str:
    """Return an exception's text, and what a child process has printed into it."""
    parts = error, getattr(error, "stderr", ""), getattr(error, "output", "")
    return "\n".join(os.fsdecode(part) if isinstance(part, bytes) else str(part) for part in parts)


def _why_undecided(error: BaseException) -> str | None:
    for each in _chain(error):
        missing = _files_known_missing(each)
        for path in missing:
            FILES.note_missing(path)
        if not missing and _may_miss_private_file(each):
            return (
                "A child process or a C library may have missed a file. It does not see those of "
                "the absent ranks, and sees the script's changes only where it is confined. To "
                f"let the script change a folder directly, name it in {DIRECT_VARIABLE}."
            )
        if isinstance(each, FileNotFoundError) and (named := absolute(each.filename)):
            FILES.note_missing(named)
        elif _comes_from_socket(each):
            return "It uses sockets of its own, and all its ranks share this machine."
    if NotEmulated.latest is not None:
        return f"It has caught this error before: {NotEmulated.latest}"
    if damage := FILES.absent.find_damage():
        return damage
    if file := FILES.absent.guessed_file:
        return f"It has read {file}, which was guessed because its rank did not run."
    if folder := FILES.incomplete_search:
        return f"It looked for files in {folder}, where only real ranks have written."
    return None


def _is_raised_by_emucoll(error: BaseException) -> bool:
    """The wrappers and the kernels only pass the script's calls on to PyTorch, and the stand-ins
    reject a wrong call with RuntimeError, as PyTorch does.
    """
    *_, (frame, _line) = traceback.walk_tb(error.__traceback__)
    code = frame.f_code
    passes_on = code in TRANSPARENT or code.co_filename.endswith(
        (
            "kernels.py",
            "tensors.py",
            "attention.py",
            "file_calls.py",
            "/files.py",
            "tensor_files.py",
            "rules.py",
            "branches.py",
        )
    )
    is_ours = code.co_filename.startswith(OWN_FOLDERS) and not isinstance(error, OSError)
    return is_ours and not passes_on and not isinstance(error, RuntimeError | SyntaxError)


def _is_mistake_in_source(error: BaseException, stack: Stack) -> bool:
    """Return whether the failed line raises this error whatever its data are."""
    frame = next(filter(is_worth_naming, stack), None)
    code = "" if frame is None else linecache.getline(frame.file, frame.line).strip()
    if isinstance(error, AttributeError):
        # PyTorch's CPU build lacks some names that a real job has.
        is_module = isinstance(error.obj, ModuleType) and not error.obj.__name__.startswith("torch")
        return is_module and f".{error.name}" in code
    if isinstance(error, TypeError) and (call := _WRONG_ARGUMENTS.search(str(error))):
        # Arguments that are unpacked, here or on a further line, may come from an answer.
        return f"{call['name']}(" in code and "*" not in code and code.endswith(")")
    return False


def _lacks_main_guard(error: BaseException, stack: Stack) -> bool:
    """Return whether the script has lost a spawned process, which must have run it again."""
    script = next((frame.file for frame in stack[::-1] if frame.function == "<module>"), None)
    if script is None or not OBSERVER.has_spawned or not _LOST_CHILD.search(_summary(error)):
        return False
    return not any("__main__" in line for line in linecache.getlines(script))


def describe_failure(error: BaseException) -> Failed:
    """Return the message about an exception that has ended the script."""
    blame, what = _blame(error)  # first, since reading the sources changes errno
    report = traceback.TracebackException.from_exception(error)
    report.stack[:] = [frame for frame in report.stack if not is_own(frame.filename)]
    lines = "".join(report.format()).splitlines()
    is_refused, trust, undecided_reason = (
        any(map(is_refusal, _chain(error))),
        LINK.trust,
        _why_undecided(error),
    )
    stack = tuple(Frame(f.filename, f.lineno or 0, f.name) for f in reversed(report.stack))
    if blame == "script" and _lacks_main_guard(error, stack):
        what = f"{what.rstrip('.')}. {_NO_MAIN_GUARD}"
        is_refused, trust, undecided_reason = True, Trust.EXACT, None
    elif is_refused:
        # A guess may name a wrong peer or host, but it changes no tensor's type or device.
        has_wrong_peer = any(isinstance(cause, dist.DistError) for cause in _chain(error))
        trust, undecided_reason = (
            trust if trust == Trust.GUESSED and has_wrong_peer else Trust.EXACT,
            None,
        )
    elif _is_raised_by_emucoll(error):
        undecided_reason = "The exception was raised in emucoll's own code."
    elif undecided_reason is None and _is_mistake_in_source(error, stack):
        is_refused, trust = True, Trust.EXACT
    return Failed(
        blame=blame,
        what=what,
        stack=stack,
        traceback=[line[:_MAX_LINE] for line in lines[-_MAX_TRACEBACK_LINES:]],
        trust=trust,
        undecided_reason=undecided_reason,
        groups=GROUPS.created,
        is_refusal=is_refused,
        new_files=FILES.new_files,
        damage=(damage := None if is_refused else FILES.absent.find_damage()),
        misses_hosts_file=damage is None and _misses_hosts_file(error),
        overflow=LINK.overflow,
        lines_with_limits=lines_with_limits("\n".join(map(_with_output, _chain(error)))),
        placeholder_read=None if is_refused else LINK.placeholder_read,
    )
