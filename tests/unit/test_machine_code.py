"""Machine code that is kept, and run without numba."""

import importlib
import inspect
import os
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

import numpy as np
import psutil
import pytest

from emucoll import compiling, machine_code
from emucoll.errors import HarnessError
from emucoll.machine_code import compile_once
from emucoll.plans.local import RING_CHECK_NESTED, Extent

MODULE = """
def total(table, weights, number):
    total = 0
    for row in range(len(table)):
        for column in range(table.shape[1]):
            total += table[row, column] * weights[column]
    weights[0] = number
    return total + number
"""
TOTAL = 0 + 10 + 200 + 3 + 40 + 500


@pytest.fixture
def source(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Path]:
    """A module with a loop, in a folder of a user whose cache is there, too."""
    path = tmp_path / "loops.py"
    path.write_text(MODULE)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    monkeypatch.syspath_prepend(tmp_path)
    yield path
    sys.modules.pop("loops", None)


def called(number: int) -> int:
    """The module's function, as a process finds it that begins now."""
    sys.modules.pop("loops", None)
    module = importlib.import_module("loops")
    arrays = np.arange(6, dtype=np.int32).reshape(2, 3), np.array([1, 10, 100])
    returned = compile_once(module.total, arrays)(arrays)(number)
    assert arrays[1][0] == number
    return returned


def kept(folder: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in folder.rglob("*.machine")}


@pytest.mark.full
def test_what_is_torn_or_changed_is_compiled_anew(source: Path) -> None:
    assert called(7) == TOTAL + 7
    for path, whole in kept(source.parent).items():
        path.write_bytes(whole[:-100])
    assert called(7) == TOTAL + 7
    assert path.read_bytes()[-100:] == whole[-100:]
    source.write_text(MODULE.replace("+ number", "-  number"))
    assert called(7) == TOTAL - 7


@pytest.mark.ci
def test_it_is_kept_for_the_user_where_the_sources_folder_is_closed(source: Path) -> None:
    (source.parent / "__pycache__").write_text("a file, so that no folder can be there")
    assert called(7) == TOTAL + 7
    ((path, _),) = kept(source.parent / "cache" / "emucoll").items()
    assert path.stat().st_mode & 0o777 == 0o644


@pytest.mark.ci
def test_machine_code_is_cached_even_if_users_disable_numba(source: Path) -> None:
    program = (
        "import sys, numpy, loops; from emucoll.machine_code import compile_once;"
        "arrays = numpy.ones((2, 3), dtype=numpy.int32), numpy.array([1, 10, 100]);"
        "from emucoll import compiling; notifying = compiling.notifying(lambda: print('waits'));"
        "notifying.__enter__();"
        "print(compile_once(loops.total, arrays)(arrays)(7), 'numba' in sys.modules)"
    )
    for announced in (["waits"], []):
        done = subprocess.run(
            [sys.executable, "-c", program],
            cwd=source.parent,
            env={**os.environ, "NUMBA_DISABLE_JIT": "1"},
            capture_output=True,
            text=True,
            check=True,
        )
        assert done.stdout.split() == [*announced, str(2 * 111 + 7), "False"]


def test_cached_code_is_an_error_where_llvm_is_broken(monkeypatch: pytest.MonkeyPatch) -> None:
    ring = RING_CHECK_NESTED.data(Extent(4, 8, 1))
    compile_once(RING_CHECK_NESTED.code, ring)
    monkeypatch.setattr("emucoll.machine_code._loaded", {})
    monkeypatch.setitem(sys.modules, "llvmlite.binding", None)
    with pytest.raises(HarnessError, match="LLVM cannot load machine code"):
        compile_once(RING_CHECK_NESTED.code, ring)


def compilers_started(call: Callable[[], object]) -> int:
    started: list[None] = []
    with compiling.notifying(lambda: started.append(None)):
        call()
    return len(started)


@pytest.mark.full
def test_code_is_loaded_only_from_a_trusted_file(source: Path) -> None:
    assert [compilers_started(lambda: called(7)) for _ in range(2)] == [1, 0]
    for file in kept(source.parent):
        file.chmod(0o666)
    assert compilers_started(lambda: called(7)) == 1


@pytest.mark.full
def test_a_change_in_another_module_that_the_loop_calls_is_noticed(source: Path) -> None:
    source.write_text("from parts import part\n" + MODULE.replace("+ number", "+ part(number)"))
    for body, added in (("number", 7), ("2 * number", 14)):
        sys.modules.pop("parts", None)
        (source.parent / "parts.py").write_text(f"def part(number):\n    return {body}\n")
        importlib.invalidate_caches()
        assert called(7) == TOTAL + added
    del sys.modules["parts"]


@pytest.mark.ci
def test_a_loop_that_cannot_be_compiled_is_an_error_that_leaves_nothing(source: Path) -> None:
    source.write_text(MODULE.replace("+ number", "+ open(number)"))
    before = psutil.Process().children()
    with pytest.raises(HarnessError, match="numba could not compile the loops of loops"):
        called(7)
    assert (psutil.Process().children(), kept(source.parent)) == (before, {})


def test_arrays_of_another_kind_are_refused() -> None:
    ring = RING_CHECK_NESTED.data(Extent(4, 8, 1))
    bind = compile_once(RING_CHECK_NESTED.code, ring)
    assert bind(ring)(0) == 0
    wide = np.zeros(8, dtype=np.int32)
    for wrong in (ring[0].astype(np.int64), wide[::2], wide.reshape(2, 4)):
        with pytest.raises(TypeError, match="compiled for arrays of"):
            bind((wrong, ring[1]))


@pytest.mark.parametrize("changed", ["_version.py", "loop_forms.py", "machine_code.py"])
def test_code_is_not_reused_after_a_change_of_what_has_compiled_it(
    changed: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`_version.py` has numba's version."""
    ring = RING_CHECK_NESTED.data(Extent(4, 8, 1))
    compile_once(RING_CHECK_NESTED.code, ring)

    def is_found_by_a_new_process() -> bool:
        monkeypatch.setattr(machine_code, "_loaded", {})
        monkeypatch.setattr(machine_code, "_file_name", inspect.unwrap(machine_code._file_name))
        return machine_code.is_compiled(RING_CHECK_NESTED.code, ring)

    assert is_found_by_a_new_process()
    read_bytes = Path.read_bytes
    monkeypatch.setattr(
        Path, "read_bytes", lambda path: read_bytes(path) + b"#" * (path.name == changed)
    )
    assert not is_found_by_a_new_process()
