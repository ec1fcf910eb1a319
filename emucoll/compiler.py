"""The process in which numba compiles loops for `emucoll.machine_code`.

It reads a pickled list of `Request` from stdin, and writes each function's symbol, a line end and
its object code to stdout. As a process of its own, it keeps numba's 130 MiB out of the caller, can
run beside other work, and is free to change the modules that it imports.
"""

import ctypes
import gc
import importlib
import os
import pickle
import sys
import threading
from collections.abc import Callable
from functools import cache
from typing import Any

import llvmlite.binding as llvm

from emucoll import libc
from emucoll.loop_forms import compiled_form
from emucoll.machine_code import OUTPUT_MARK, Request, called_functions

_OPTIONS = {
    # Wrappers for Python and C would take most of the time to compile.
    "no_cpython_wrapper": True,
    "no_cfunc_wrapper": True,
    "error_model": "numpy",  # division by zero must not raise
    "forceinline": True,
    "_nrt": False,  # its reference counting lives in numba's own libraries
}


def compile_function(request: Request) -> bytes:
    """Return the symbol and the object code of the requested function, separated by a line end."""
    # Its type hints lack some of its options, and `main` prepares its import.
    numba: Any = importlib.import_module("numba")
    function = getattr(importlib.import_module(request.module), request.function)
    outermost, *inner = called_functions(function)
    for called in inner:
        _offer(numba, called)
    for called in (outermost, *inner):
        _link_c_functions(numba, compiled_form(called).__globals__)
    array_types = [
        numba.types.Array(numba.from_dtype(dtype), ndim, "C" if is_contiguous else "A")
        for dtype, ndim, is_contiguous in request.kinds
    ]
    dispatcher = numba.njit((*array_types, numba.int64), **_OPTIONS)(outermost)
    (compiled,) = dispatcher.overloads.values()
    name = compiled.fndesc.mangled_name
    # The copy is made from bitcode. When LLVM 15 parses text, it cuts labels to 1,024 characters,
    # and so confuses the long labels of inlined functions.
    module = llvm.parse_bitcode(compiled.library.get_function(name).module.as_bitcode())
    kinds = [str(argument.type) for argument in module.get_function(name).arguments]
    symbol = f"{name}.of_arguments"
    module.link_in(llvm.parse_assembly(_wrapper_code(symbol, name, kinds)))
    target = llvm.Target.from_default_triple()
    machine = target.create_target_machine(
        cpu=llvm.get_host_cpu_name(),
        features=_cpu_features(),
        opt=3,
        reloc="static" if target.name.startswith("x86") else "default",  # the same as numba's
        codemodel="jitdefault",
    )
    code: bytes = machine.emit_object(module)
    return f"{symbol}\n".encode() + code


@cache
def _offer(numba: Any, function: Callable[..., Any]) -> None:
    """Let compiled code call a Python function. Unlike one of `numba.njit`, it is not compiled
    again for each constant that it is called with.
    """
    body = compiled_form(function)
    numba.extending.overload(function, jit_options=_OPTIONS, strict=False)(lambda *_: body)


def _link_c_functions(numba: Any, names: dict[str, Any]) -> None:
    """Let the compiled code of a module with these globals call the C library's functions by their
    names, since their addresses differ in each process.
    """
    for name, value in list(names.items()):
        if name in vars(libc) and hasattr(value, "restype"):
            returns, *takes = (
                numba.types.Integer.from_bitwidth(8 * ctypes.sizeof(kind))
                for kind in (value.restype, *value.argtypes)
            )
            names[name] = numba.types.ExternalFunction(value.__name__, returns(*takes))


def _cpu_features() -> str:
    """Return the extensions of this CPU's instruction set, as LLVM names them."""
    try:
        features: str = llvm.get_host_cpu_features().flatten()
    except RuntimeError:  # LLVM does not know how to ask this kind of CPU
        return ""
    return features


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


def _exit_with_caller() -> None:
    """End this process when its stdin is closed, as it is when the caller was killed."""
    os.read(sys.stdin.fileno(), 1)
    os._exit(1)


def main() -> None:
    """Answer the requests on stdin."""
    requests = pickle.load(sys.stdin.buffer)
    threading.Thread(target=_exit_with_caller, daemon=True).start()
    gc.disable()  # it would only search the compiler's many objects
    # numba would import these optional packages, which takes as long as compiling a small loop.
    sys.modules.update(dict.fromkeys(("scipy", "coverage"), None))  # type: ignore[arg-type]
    output = b"".join(OUTPUT_MARK + compile_function(request) for request in requests)
    sys.stdout.flush()
    with open(sys.stdout.fileno(), "wb", closefd=False) as stdout:
        stdout.write(output)
    os._exit(0)  # freeing those objects would take long, too


if __name__ == "__main__":
    main()
