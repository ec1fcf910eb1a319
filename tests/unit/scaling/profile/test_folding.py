"""Stacks begin at the user's function, or else at emucoll's algorithm."""

import json
import os

from emucoll.harness.scaling.profile.folding import (
    OUTSIDE_ALGORITHMS,
    OUTSIDE_USERS_CODE,
    computing_line,
    fold_to_algorithm,
    fold_to_users_code,
    shorten_own_file,
)
from emucoll.net import tcp

WORKER = [
    "main (emucoll/harness/runtime/tcp/worker.py:9)",
    "Runner.run (asyncio/runners.py:86)",
    "TcpNetwork._dispatch (emucoll/net/tcp.py:4)",
]
FORM, HOOK = "Mine.form (/elsewhere/mine.py:7)", "Mine.key (/elsewhere/mine.py:20)"
INHERITED = ["TcpStoreRing.form (emucoll/formation/tcpstore.py:3)", "send (emucoll/net/tcp.py:1)"]
DUMPS = "dumps (json/__init__.py:231)"


def test_files_of_emucoll_and_python_become_relative() -> None:
    assert shorten_own_file(f"send ({tcp.__file__}:1)") == INHERITED[1]
    assert shorten_own_file(f"dumps ({json.__file__}:231)") == DUMPS
    assert shorten_own_file(FORM) == FORM


def test_a_call_into_emucoll_is_one_frame() -> None:
    stack = [*WORKER, FORM, *INHERITED, DUMPS]
    assert fold_to_users_code(stack) == (FORM, "TcpStoreRing.form (emucoll)")
    assert computing_line(stack) is None


def test_the_users_code_below_emucoll_stays_with_what_it_calls() -> None:
    stack = [*WORKER, FORM, *INHERITED, HOOK, DUMPS]
    assert fold_to_users_code(stack) == (FORM, "TcpStoreRing.form (emucoll)", HOOK, DUMPS)
    assert computing_line(stack) == "/elsewhere/mine.py:20"


def test_a_package_that_a_worker_calls_is_not_the_users() -> None:
    import zmq

    send = f"Socket.send ({os.path.dirname(zmq.__file__)}/sugar/socket.py:5)"
    assert fold_to_users_code([*WORKER, send]) == (OUTSIDE_USERS_CODE,)


def test_without_the_users_code_a_stack_begins_at_the_algorithm() -> None:
    assert fold_to_algorithm([*WORKER, *INHERITED]) == tuple(INHERITED)
    assert fold_to_algorithm(WORKER) == (OUTSIDE_ALGORITHMS,)
