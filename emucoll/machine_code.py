"""A cache of the machine code of loops that numba compiled, so that later processes run them
without numba.

Importing numba costs a process one second of CPU and 130 MiB, even for functions that it has
compiled before. So their machine code is kept in `emucoll.code_cache` and loaded by llvmlite alone,
which takes 0.1 s and 50 MiB.

A function that can be kept uses nothing outside its module but `emucoll.libc`, allocates nothing
and raises no exception. It takes arrays and one integer, and returns an integer.
"""

import ctypes
import hashlib
import importlib
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from types import FunctionType
from typing import Any

import llvmlite
import llvmlite.binding as llvm
import numpy.typing as npt

from emucoll import code_cache, libc

Array = npt.NDArray[Any]
Bound = Callable[[int], int]
"""A compiled function whose arrays are fixed: it takes only the integer."""

Kinds = tuple[tuple[str, int, bool], ...]
"""For each array its element type, its number of dimensions, and whether it is stored contiguously,
row by row.
"""

_engine: Any = None
"""The LLVM engine that holds the code of all functions that this process has loaded."""
_loaded: dict[tuple[Callable[..., int], Kinds], Callable[..., int]] = {}
"""The loaded functions, as ctypes calls them, by Python function and kinds of arrays."""


def compile_once(
    function: Callable[..., int], arrays: Sequence[Array]
) -> Callable[[Sequence[Array]], Bound]:
    """Compile `function` for arrays of these types and dimensions, or load its machine code if it
    was compiled before.

    Returns a function that binds the compiled code to given arrays, and raises TypeError for arrays
    of other types or dimensions. Raises numba's errors for what numba cannot compile.
    """
    kinds = _array_signatures(arrays)
    if (function, kinds) not in _loaded:
        symbol, _, code = _machine_code(function, arrays).partition(b"\n")
        called = ctypes.PYFUNCTYPE(ctypes.c_int32, ctypes.c_void_p, ctypes.c_int64)
        _loaded[function, kinds] = called(_load(symbol.decode(), code))
    loaded = _loaded[function, kinds]

    def bind(arrays: Sequence[Array]) -> Bound:
        if _array_signatures(arrays) != kinds:
            raise TypeError(f"{function.__name__} is compiled for arrays of {kinds}")
        return _BoundFunction(loaded, arrays)

    return bind


def _array_signatures(arrays: Sequence[Array]) -> Kinds:
    return tuple((array.dtype.str, array.ndim, array.flags.c_contiguous) for array in arrays)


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
            raise RuntimeError("a compiled loop raised an exception, which it must not do")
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


# -- the cache on disk


def is_kept(function: Callable[..., int], arrays: Sequence[Array]) -> bool:
    """Return whether `compile_once` would find the machine code, and so need no numba."""
    return code_cache.read(_cache_folders(function), _file_name(function, arrays)) is not None


def can_keep(function: Callable[..., int]) -> bool:
    """Return whether there is a folder to which the function's machine code can be written."""
    return code_cache.can_write(_cache_folders(function))


def _machine_code(function: Callable[..., int], arrays: Sequence[Array]) -> bytes:
    """Return what `_compile` returns for this function, from the cache on disk if it is there."""
    folders, name = _cache_folders(function), _file_name(function, arrays)
    kept = code_cache.read(folders, name)
    if kept is None:
        kept = _compile(function, arrays)
        code_cache.write(folders, name, kept)
    return kept


def _source_of(function: Callable[..., int]) -> Path:
    return Path(sys.modules[function.__module__].__file__ or "")


def _cache_folders(function: Callable[..., int]) -> list[code_cache.Folder]:
    return code_cache.folders_for(_source_of(function).parent)


def _file_name(function: Callable[..., int], arrays: Sequence[Array]) -> str:
    """Return the name of the cached file. It depends on the source, the kinds of arrays and the
    CPU.
    """
    target = f"{llvmlite.__version__} {llvm.get_host_cpu_name()} {_cpu_features()}"
    source = _source_of(function)
    cache_key = hashlib.sha256(repr((target, _array_signatures(arrays))).encode())
    # `libc` is compiled into the loop, and this file sets the compiler's options and the wrapper.
    for file in (source, Path(libc.__file__), Path(__file__)):
        cache_key.update(file.read_bytes())
    return f"{source.stem}.{function.__name__}.{cache_key.hexdigest()[:16]}{code_cache.SUFFIX}"


def _cpu_features() -> str:
    try:
        features: str = llvm.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM does not know how to ask this kind of CPU
        return ""
    return features


# -- compiling and loading


def _compile(function: Callable[..., int], arrays: Sequence[Array]) -> bytes:
    """Compile the function with numba and return its symbol and its object code, separated by a
    line end.
    """
    numba: Any = importlib.import_module("numba")  # its type hints lack some of its options
    # The user's setting of DISABLE_JIT is meant for the user's own functions.
    disabled, numba.config.DISABLE_JIT = numba.config.DISABLE_JIT, 0
    alone = _jitted_namespace(numba, function)[function.__name__]
    numba.config.DISABLE_JIT = disabled
    alone.compile((*map(numba.typeof, arrays), numba.int64))
    (compiled,) = alone.overloads.values()
    original = compiled.library.get_function(compiled.fndesc.mangled_name).module
    # The copy is made from bitcode. When LLVM 15 parses text, it cuts labels to 1,024 characters,
    # and so confuses the long labels of inlined functions.
    module = llvm.parse_bitcode(original.as_bitcode())
    function_alone = module.get_function(compiled.fndesc.mangled_name)
    kinds = [str(argument.type) for argument in function_alone.arguments]
    symbol = f"{function_alone.name}.of_arguments"
    module.link_in(llvm.parse_assembly(_wrapper_code(symbol, function_alone.name, kinds)))
    triple = llvm.Target.from_default_triple()
    machine = triple.create_target_machine(
        cpu=llvm.get_host_cpu_name(),
        features=_cpu_features(),
        opt=3,
        reloc="static" if triple.name.startswith("x86") else "default",  # the same as numba's
        codemodel="jitdefault",
    )
    code: bytes = machine.emit_object(module)
    return f"{symbol}\n".encode() + code


def _jitted_namespace(numba: Any, function: Callable[..., int]) -> dict[str, Any]:
    """Return the globals of a function's module as compiled code needs them: its own functions
    compiled on demand, and those of the C library called by their names.
    """
    names, modules = vars(libc) | function.__globals__, (function.__module__, libc.__name__)
    for name, value in list(names.items()):
        if isinstance(value, FunctionType) and value.__module__ in modules:
            # Each function is copied with `names` as its globals. Its calls then reach the compiled
            # versions, and the module's own functions remain plain Python.
            names[name] = numba.njit(
                FunctionType(value.__code__, names),
                no_cpython_wrapper=True,
                no_cfunc_wrapper=True,
                error_model="numpy",  # division by zero must not raise
                forceinline=True,
                _nrt=False,  # its reference counting lives in numba's own libraries
            )
        elif name in vars(libc) and hasattr(value, "restype"):
            returns, *takes = (
                numba.types.Integer.from_bitwidth(8 * ctypes.sizeof(kind))
                for kind in (value.restype, *value.argtypes)
            )
            names[name] = numba.types.ExternalFunction(value.__name__, returns(*takes))
    return names


def _wrapper_code(symbol: str, name: str, kinds: list[str]) -> str:
    """Return LLVM code of a function that reads all arguments but the last from memory and calls
    the function `name` with them. Passing each argument from Python would take longer than a short
    loop.
    """
    pointer = "i64*" if any("*" in kind for kind in kinds) else "ptr"  # "ptr" after LLVM 15
    lines, arguments = [], []
    for index, kind in enumerate(kinds[:-1]):
        lines += [
            f"%place{index} = getelementptr i64, {pointer} %arguments, i64 {index}",
            f"%number{index} = load i64, {pointer} %place{index}",
        ]
        if kind == "i64":
            arguments.append(f"i64 %number{index}")
        else:
            lines.append(f"%pointer{index} = inttoptr i64 %number{index} to {kind}")
            arguments.append(f"{kind} %pointer{index}")
    return "\n".join(
        [
            f'declare i32 @"{name}"({", ".join(kinds)})',
            f'define i32 @"{symbol}"({pointer} %arguments, i64 %last) {{',
            *lines,
            f'%status = call i32 @"{name}"({", ".join(arguments)}, i64 %last)',
            "ret i32 %status",
            "}",
        ]
    )


def _load(symbol: str, code: bytes) -> int:
    """Load this object code and return the address of its function `symbol`."""
    global _engine
    if _engine is None:
        llvm.initialize_native_target()
        llvm.initialize_native_asmprinter()
        machine = llvm.Target.from_default_triple().create_target_machine(jit=True)
        _engine = llvm.create_mcjit_compiler(llvm.parse_assembly(""), machine)
    _engine.add_object_file(llvm.ObjectFileRef.from_data(code))
    _engine.finalize_object()
    address: int = _engine.get_function_address(symbol)
    return address
