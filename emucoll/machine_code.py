"""Compiles loops to machine code, keeps that code on disk, and calls it.

numba compiles a loop in a process of its own (`emucoll.compiler`), which takes a few seconds.
Merely importing numba would cost a process one second of CPU and 130 MiB. So the code is kept in
`emucoll.code_cache` and loaded by llvmlite alone, which takes 0.1 s.

A loop takes arrays and one integer, and returns an integer. It allocates nothing, and raises
nothing but a failed `assert`. It may call Python functions of the same kind, and those of
`emucoll.libc`. Its constants must be defined in the modules of these functions, because only their
files decide whether the code in the cache is still valid.
"""

import ctypes
import hashlib
import os
import pickle
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager, suppress
from functools import cache
from importlib.util import find_spec
from itertools import takewhile
from pathlib import Path
from types import FunctionType, ModuleType
from typing import Any, NamedTuple, TypeAlias

import llvmlite
import numpy as np
import numpy.typing as npt

from emucoll import code_cache, compiling
from emucoll.errors import HarnessError
from emucoll.loop_forms import compiled_form

Array: TypeAlias = npt.NDArray[Any]
Loop: TypeAlias = Callable[..., int]
Bound: TypeAlias = Callable[[int], int]
"""A loop whose arrays are fixed: it takes only the integer."""
Kinds: TypeAlias = tuple[tuple[np.dtype[Any], int, bool], ...]
"""For each array its element type, its number of dimensions, and whether it is stored contiguously,
row by row.
"""

OUTPUT_MARK = b"\0machine code\0"
"""What precedes each function in the compiler's output, in which its imports may print, too."""

_CPU_FIELDS = ("cpu\t", "model", "flags", "Features", "features", "CPU part", "isa")
"""The lines of /proc/cpuinfo that decide which code a CPU can run, on all architectures."""

_COMPILING_MODULES = ("libc.py", "compiler.py", "loop_forms.py", "machine_code.py")
"""The files that decide the code of every loop: by their constants, the compiler's options, the
choice of functions, and the calling convention.
"""

_loaded: dict[tuple[Loop, Kinds], Callable[..., int]] = {}
"""The loaded functions, as ctypes calls them."""


class Request(NamedTuple):
    """What `emucoll.compiler` is to compile."""

    module: str
    function: str
    kinds: Kinds


def compile_once(function: Loop, arrays: Sequence[Array]) -> Callable[[Sequence[Array]], Bound]:
    """Compile `function` for arrays of these types and dimensions, or load its machine code if it
    was compiled before. Raises HarnessError if it cannot be compiled.

    Returns a function that binds the compiled code to given arrays, and raises TypeError for arrays
    of other types or dimensions.
    """
    kinds = _kinds_of(arrays)
    if (function, kinds) not in _loaded:
        load_all([(function, arrays)])
    loaded = _loaded[function, kinds]

    def bind(arrays: Sequence[Array]) -> Bound:
        if _kinds_of(arrays) != kinds:
            raise TypeError(f"{function.__name__} is compiled for arrays of {kinds}")
        return _BoundFunction(loaded, arrays)

    return bind


def _kinds_of(arrays: Sequence[Array]) -> Kinds:
    return tuple((array.dtype, array.ndim, array.flags.c_contiguous) for array in arrays)


class _BoundFunction:
    """A loaded function together with the arrays that it is called with."""

    __slots__ = ("_arguments", "_arrays", "_exception", "_function", "_returned")

    def __init__(self, function: Callable[..., int], arrays: Sequence[Array]) -> None:
        self._function = function
        self._arrays = arrays  # a reference, since the function uses their addresses
        self._returned = ctypes.c_int64()
        self._exception = ctypes.c_void_p()
        # In numba's calling convention a function returns a status, and its first two arguments
        # point to where it stores its result and its exception.
        places = ctypes.addressof(self._returned), ctypes.addressof(self._exception)
        arguments = [*places, *_as_arguments(arrays)]
        self._arguments = (ctypes.c_int64 * len(arguments))(*arguments)

    def __call__(self, number: int) -> int:
        if self._function(self._arguments, number):
            raise RuntimeError("an assertion has failed in a compiled loop")
        return self._returned.value


def _as_arguments(arrays: Sequence[Array]) -> list[int]:
    """Return the arrays as numba passes them to a compiled function: seven or more integers each,
    with null for the owner and for the Python object.
    """
    members = []
    for array in arrays:
        owner, python_object = 0, 0
        members += [owner, python_object, array.size, array.itemsize, array.ctypes.data]
        members += [*array.shape, *array.strides]
    return members


def _load(output: bytes) -> Callable[..., int]:
    """Load what the compiler has put out, and return its function as ctypes calls it. Raises
    HarnessError if LLVM does not work on this machine.
    """
    symbol, _, code = output.partition(b"\n")
    try:
        # A process that only looks into the cache does without LLVM's time and memory.
        import llvmlite.binding as llvm

        llvm.check_jit_execution()
    except (ImportError, OSError) as error:
        raise HarnessError(f"LLVM cannot load machine code: {error}") from None
    engine = _llvm_engine(llvm)
    engine.add_object_file(llvm.ObjectFileRef.from_data(code))
    engine.finalize_object()
    address = engine.get_function_address(symbol.decode())
    return ctypes.PYFUNCTYPE(ctypes.c_int32, ctypes.c_void_p, ctypes.c_int64)(address)


@cache
def _llvm_engine(llvm: ModuleType) -> Any:
    """Return the engine that holds the code of all loaded functions, and so must stay alive."""
    llvm.initialize_native_target()
    llvm.initialize_native_asmprinter()
    machine = llvm.Target.from_default_triple().create_target_machine(jit=True)
    return llvm.create_mcjit_compiler(llvm.parse_assembly(""), machine)


# -- the cache on disk


def is_compiled(function: Loop, arrays: Sequence[Array]) -> bool:
    """Return whether `compile_once` would find the machine code, and so not have to wait."""
    kinds = _kinds_of(arrays)
    return (function, kinds) in _loaded or _read_cache(function, kinds) is not None


def _read_cache(function: Loop, kinds: Kinds) -> bytes | None:
    return code_cache.read(_cache_folders(function), _file_name(function, kinds))


def can_keep(function: Loop) -> bool:
    """Return whether there is a folder to which the function's machine code can be written."""
    return code_cache.can_write(_cache_folders(function))


def _source_of(function: Loop) -> Path:
    return Path(function.__globals__["__file__"])


def _cache_folders(function: Loop) -> list[code_cache.Folder]:
    return code_cache.folders_for(_source_of(function).parent)


@cache
def _file_name(function: Loop, kinds: Kinds) -> str:
    """Return the name of the cached file. It depends on the source, the kinds of arrays, the
    compilers and the CPU.
    """
    target = f"{llvmlite.__version__} {_describe_cpu()}"
    cache_key = hashlib.sha256(repr((target, kinds)).encode() + _numba_version_file())
    sources = dict.fromkeys(map(_source_of, called_functions(function)))
    for file in (*sources, *map(Path(__file__).with_name, _COMPILING_MODULES)):
        cache_key.update(file.read_bytes())
    stem = f"{_source_of(function).stem}.{function.__name__}"
    return f"{stem}.{cache_key.hexdigest()[:16]}{code_cache.SUFFIX}"


def _numba_version_file() -> bytes:
    """Return the file that has numba's version, or nothing if there is none. Importing numba, or
    even `importlib.metadata`, would slow down every process that loads a loop.
    """
    with suppress(OSError, ValueError):
        if (found := find_spec("numba")) is not None and found.origin is not None:
            return Path(found.origin).with_name("_version.py").read_bytes()
    return b""


@cache
def _describe_cpu() -> str:
    """Return the CPU's model and the extensions of its instruction set, as Linux names them."""
    with open("/proc/cpuinfo") as file:
        first_core = takewhile(str.strip, file)
        return "".join(line for line in first_core if line.startswith(_CPU_FIELDS))


def called_functions(function: Loop) -> list[Loop]:
    """Return `function`, and then all Python functions that its compiled code calls."""
    found = [function]
    for caller in found:  # the list grows meanwhile
        body = compiled_form(caller)
        for name in body.__code__.co_names:
            called = body.__globals__.get(name)
            if isinstance(called, FunctionType) and called not in found:
                found.append(called)
    return found


# -- compiling


def load_all(loops: Sequence[tuple[Loop, Sequence[Array]]]) -> None:
    """Load the machine code of each function for arrays like its own. Those that are not in the
    cache are compiled, and added to it. Raises HarnessError.

    Each module gets one compiler, and these run side by side. Starting one takes longer than
    compiling a small loop.
    """
    missing: dict[str, list[tuple[Loop, Kinds]]] = {}
    for loop in dict.fromkeys((function, _kinds_of(arrays)) for function, arrays in loops):
        if loop not in _loaded and (output := _read_cache(*loop)) is not None:
            _loaded[loop] = _load(output)
        if loop not in _loaded:
            missing.setdefault(loop[0].__module__, []).append(loop)
    with ExitStack() as stack:
        compilers = [stack.enter_context(_start_compiler(batch)) for batch in missing.values()]
        for (module, batch), compiler in zip(missing.items(), compilers, strict=True):
            compiling.announce()
            outputs = _wait_for_outputs(compiler, module)
            for (function, kinds), output in zip(batch, outputs, strict=True):
                code_cache.write(_cache_folders(function), _file_name(function, kinds), output)
                _loaded[function, kinds] = _load(output)


@contextmanager
def _start_compiler(loops: Sequence[tuple[Loop, Kinds]]) -> Iterator[subprocess.Popen[bytes]]:
    """Start to compile these loops, in a process that does not outlive the `with` block."""
    requests = [Request(loop.__module__, loop.__name__, kinds) for loop, kinds in loops]
    # The user's settings for numba, such as NUMBA_DISABLE_JIT, are meant for the user's functions.
    environment = {name: text for name, text in os.environ.items() if not name.startswith("NUMBA_")}
    environment["PYTHONPATH"] = os.pathsep.join(map(os.path.abspath, sys.path))
    try:
        compiler = subprocess.Popen(
            [sys.executable, "-P", "-W", "ignore", "-m", "emucoll.compiler"],
            bufsize=0,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=environment,
            process_group=0,  # so that Ctrl-C reaches only this process
        )
    except OSError as error:
        raise HarnessError(f"the compiler could not be started: {error.strerror}") from None
    with compiler:
        try:
            assert compiler.stdin is not None
            with suppress(BrokenPipeError):  # its output will say why it has ended
                compiler.stdin.write(pickle.dumps(requests))
            yield compiler
        finally:
            compiler.kill()


def _wait_for_outputs(compiler: subprocess.Popen[bytes], module: str) -> list[bytes]:
    """Return what the compiler has made of each loop of `module`. Raises HarnessError if it has
    failed.
    """
    assert compiler.stdout is not None
    printed = compiler.stdout.read()
    if compiler.wait():
        reason = printed.decode(errors="replace").strip().rpartition("\n")[2] or "it was killed"
        raise HarnessError(f"numba could not compile the loops of {module}: {reason}")
    return printed.split(OUTPUT_MARK)[1:]
