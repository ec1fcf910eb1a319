"""Compiles the simulator's kernels with numba, and keeps them in `emucoll.code_cache`.

numba's own cache (`cache=True`) unpickles whatever file it finds, whoever wrote it, and fails at
import if it finds no writable folder. It has no public way to store its files differently, so this
module gives the compiled function another cache object with the same methods.

A kernel may use nothing of emucoll outside its own module: only that file is part of its key.
Importing this module takes 64 to 100 MiB, for numba.
"""

import hashlib
import inspect
import pickle
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

import numba
from numba.core import caching, compiler, serialize

from emucoll import code_cache

Function = TypeVar("Function", bound=Callable[..., Any])


def cached_kernel(function: Function) -> Function:
    """Return `function` as `numba.njit(cache=True)` would, but with a cache that checks who can
    write its files.
    """
    kernel: Any = numba.njit(function)
    # If numba's internals differ, skip the cache: compiling in every process is slow, but correct.
    if hasattr(compiler.CompileResult, "_reduce") and hasattr(compiler.CompileResult, "_rebuild"):
        kernel._cache = _KernelCache(function)
    compiled: Function = kernel
    return compiled


class _KernelCache(caching.NullCache):
    """The compiled versions of one function, with a file for each signature."""

    def __init__(self, function: Callable[..., Any]) -> None:
        self._source = Path(inspect.getfile(function))
        self._prefix = f"{self._source.stem}.{function.__name__}"
        self._source_digest = hashlib.sha256(self._source.read_bytes()).hexdigest()

    def load_overload(self, sig: Any, target_context: Any) -> Any:
        """Return numba's result of compiling for this signature; None if it is not in the cache."""
        target_context.refresh()
        name = self._file_name(sig, target_context.codegen())
        content = code_cache.read(code_cache.folders_for(self._source.parent), name)
        if content is None:
            return None
        result_type: Any = compiler.CompileResult
        return result_type._rebuild(target_context, *pickle.loads(content))

    def save_overload(self, sig: Any, cres: Any) -> None:
        """Keep numba's result of compiling for this signature."""
        if not cres.library.has_dynamic_globals:  # its addresses are valid only in this process
            name = self._file_name(sig, cres.codegen)
            dumps: Callable[[object], bytes] = serialize.dumps
            folders = code_cache.folders_for(self._source.parent)
            code_cache.write(folders, name, dumps(cres._reduce()))

    def _file_name(self, signature: Any, codegen: Any) -> str:
        """Return a name that depends on the source, the signature, the CPU and the compiler."""
        versions = (sys.version, numba.__version__)
        key = repr((self._source_digest, str(signature), codegen.magic_tuple(), versions))
        return f"{self._prefix}.{hashlib.sha256(key.encode()).hexdigest()[:16]}{code_cache.SUFFIX}"
