"""The process pool returns results in order, and passes errors on."""

import os
from importlib import import_module
from pathlib import Path
from types import ModuleType

import numpy as np
import pytest

from emucoll.errors import HarnessError, OverLimit, UsageError
from emucoll.harness.runtime.processes.pool import Limits, ProcessPool

FUNCTIONS = """
import os
import numpy as np
import numpy.typing as npt
from emucoll.errors import UsageError, NetworkError

def total(numbers: npt.NDArray[np.int64]) -> int:
    return int(numbers.sum())

def doubled_keys(names: dict[int, str]) -> dict[int, str]:
    return {2 * key: name for key, name in names.items()}

def process_id(_key: str) -> int:
    return os.getpid()

def misbehave(how: str) -> str:
    if how == "spins":
        while True: pass
    if how == "hoards":
        return str(len(b"x" * 2**40))
    if how == "is stuck in C":
        sum(range(10**13))
    if how == "dies":
        os.kill(os.getpid(), 9)
    return "done"

def fail(is_usage_error: bool) -> None:
    raise (UsageError if is_usage_error else NetworkError)("as requested")
"""


@pytest.fixture
def functions(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> ModuleType:
    (tmp_path / "pooled_functions.py").write_text(FUNCTIONS)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.syspath_prepend(tmp_path)
    return import_module("pooled_functions")


def test_results_are_in_the_order_of_the_requests(functions: ModuleType) -> None:
    counts: list[int] = []
    with ProcessPool(2) as pool:
        requests = [np.arange(size) for size in (5, 4, 3)]
        assert pool.map(functions.total, requests, lambda n, _: counts.append(n)) == [10, 6, 3]
    assert counts == [1, 2, 3]


@pytest.mark.parametrize("error", [UsageError, HarnessError])
def test_an_error_is_raised_in_the_caller(functions: ModuleType, error: type[Exception]) -> None:
    with ProcessPool(1) as pool, pytest.raises(error, match=r"^as requested$"):
        pool.map(functions.fail, [error is UsageError], lambda *_: None)


def test_the_keys_of_a_dict_keep_their_type(functions: ModuleType) -> None:
    """A start skew has such a dict of ranks."""
    with ProcessPool(1) as pool:
        assert pool.map(functions.doubled_keys, [{5: "late"}], lambda *_: None) == [{10: "late"}]


def test_requests_with_the_same_key_go_to_one_process(functions: ModuleType) -> None:
    with ProcessPool(2) as pool:
        first = pool.map(functions.process_id, "aab" * 5, lambda *_: None, cache_key=str)
        later = pool.map(functions.process_id, "bba" * 5, lambda *_: None, cache_key=str)
    assert len({*zip("aab" * 5 + "bba" * 5, first + later, strict=True)}) == 2


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize(
    ("how", "need", "code"),
    [
        ("spins", "CPU time", "while True"),
        ("hoards", "memory", "2**40"),
        ("dies", "lost its process", None),
        pytest.param("is stuck in C", "CPU time", "10**13", marks=pytest.mark.full),
    ],
)
def test_a_request_over_its_limit_takes_nothing_from_the_next(
    functions: ModuleType, how: str, need: str, code: str | None
) -> None:
    errors: list[OverLimit] = []
    with ProcessPool(1) as pool:
        results = pool.map(
            functions.misbehave,
            [how, "behaves"],
            lambda *_: None,
            limits=lambda _: Limits(0.3, 2**30),
            on_limit=lambda _, error: errors.append(error),
        )
    assert results == [None, "done"] and need in errors[0].need
    if code is not None:
        assert code in FUNCTIONS.splitlines()[int(errors[0].line.rpartition(":")[2]) - 1]
