"""A rank sees what a real process of CPython sees, or else the call is refused by name."""

import json
import signal
import subprocess
import sys
from collections.abc import Callable
from importlib import import_module
from itertools import count
from pathlib import Path
from subprocess import PIPE

import pytest

from emucoll import api
from tests.one_fork import run_options
from tests.unit.programs.test_programs import VIRTUAL, in_both_worlds, warnings_of

PROBES = Path(__file__).with_name("cpython_probes.py")
_module_numbers = count()


@pytest.fixture
def save(tmp_path, monkeypatch) -> Callable[[str], str]:
    """Return a function that saves a module under a new name, since a program is loaded once."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)

    def save(source: str) -> str:
        name = f"like_cpython_{next(_module_numbers)}"
        (tmp_path / f"{name}.py").write_text(source)
        return name

    return save


def run(module: str, np: int = 2, **options: object) -> api.RunResult:
    return run_options(np=np, program=f"{module}:main", deadline="100s", **options)


def assert_ok(result: api.RunResult) -> None:
    assert result.ok, "\n".join([result.error.evidence or "", *result.error.traceback])


@pytest.fixture(scope="module")
def in_cpython() -> dict[str, object]:
    done = subprocess.run([sys.executable, "-P", PROBES], capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    return dict(map(json.loads, done.stdout.splitlines()))


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize(
    ("world", "imported_by"),
    [
        pytest.param(VIRTUAL, "emucoll", id="virtual"),
        pytest.param(VIRTUAL, "caller", id="imported-before"),
        pytest.param(VIRTUAL, "each rank", id="copied", marks=pytest.mark.ci),
        pytest.param({"workers": 1}, "emucoll", id="sockets"),
    ],
)
def test_ranks_observe_what_cpython_does(world, imported_by, in_cpython, save, capfd) -> None:
    asks_for_rank = "os.getenv('RANK')\n" if imported_by == "each rank" else ""
    module = save(PROBES.read_text() + asks_for_rank)
    if imported_by == "caller":
        import_module(module)
    assert_ok(run(module, **world))
    lines = capfd.readouterr().err.splitlines()
    for prefix in ("[rank 0] ", "[rank 1] "):
        printed = (line.removeprefix(prefix) for line in lines if line.startswith(prefix))
        observed = dict(map(json.loads, printed))
        for name, expected in in_cpython.items():
            assert observed[name] == expected, name


IMPORTS = """
import _thread, asyncio, os, queue, select, signal, socket, threading, time
from _thread import interrupt_main
from concurrent.futures import ThreadPoolExecutor
"""
MADE_AT_IMPORT = {
    "event": ("IT = threading.Event()", "assert not IT.is_set(); IT.set()"),
    "queue": ("IT = queue.Queue()", "IT.put(1); assert IT.qsize() == 1"),
    "simple-queue": ("IT = queue.SimpleQueue()", "IT.put(1); assert IT.qsize() == 1"),
    "queue-subclass": (
        "class Jobs(queue.SimpleQueue): pass\nIT = Jobs()",
        "threading.Timer(0.01, IT.put, [rank]).start(); assert IT.get() == rank",
    ),
    "semaphore": ("IT = threading.Semaphore()", "assert IT.acquire(blocking=False)"),
    "lock-in-a-list": ("IT = [threading.Lock()]", "assert IT[0].acquire(blocking=False)"),
    "pool": (
        "IT = ThreadPoolExecutor(1)",
        "assert IT.submit(os.getenv, 'RANK').result() == str(rank)",
    ),
    "local": ("IT = threading.local(); IT.all = [[]]", "IT.all[0] += [1]; assert IT.all == [[1]]"),
    "handler": ("signal.signal(signal.SIGTERM, print)", "assert signal.getsignal(15) is print"),
}


@pytest.mark.full
@pytest.mark.parametrize("name", MADE_AT_IMPORT)
def test_what_is_made_at_import_is_each_ranks_own(name, save) -> None:
    at_import, check = MADE_AT_IMPORT[name]
    module = save(f"{IMPORTS}{at_import}\ndef main(store, rank, world_size):\n    {check}\n")
    script = f"import os, {module}; os.environ['RANK'] = '0'; {module}.main(None, 0, 1)"
    subprocess.run([sys.executable, "-c", script], check=True)
    assert_ok(run(module, np=3, **VIRTUAL))


def test_a_module_that_the_caller_has_imported_is_copied_and_left_alone(save) -> None:
    main = "def main(*_):\n    assert not STOP.is_set()\n    STOP.set()\n"
    module = save(f"{IMPORTS}STOP = threading.Event()\n{main}")
    original = import_module(module)
    assert_ok(run(module, **VIRTUAL))
    assert sys.modules[module] is original and not original.STOP.is_set()


MASTER = "(os.environ['MASTER_ADDR'], int(os.environ['MASTER_PORT']))"
REFUSED = {
    "signal.alarm": "signal.signal(signal.SIGALRM, print); signal.alarm(1); time.sleep(2)",
    "signal.setitimer": "signal.setitimer(signal.ITIMER_VIRTUAL, 1)",
    "signal.pause": "signal.pause()",
    "signal.sigtimedwait": "signal.sigtimedwait([signal.SIGUSR1], 1)",
    "signal.raise_signal": "signal.raise_signal(signal.SIGVTALRM)",
    "os.kill": "os.kill(os.getpid(), signal.SIGVTALRM)",
    "_thread.interrupt_main": "ThreadPoolExecutor().submit(lambda: interrupt_main()).result()",
    "signal.pthread_kill": "signal.pthread_kill(_thread.start_new_thread(int, ()), signal.SIGURG)",
    "threading.settrace": "threading.settrace(print)",
    "time.pthread_getcpuclockid": "time.pthread_getcpuclockid(threading.get_ident())",
    "time.tzset": "os.environ['TZ'] = 'XYZ-7'; time.tzset()",
    "asyncio.SelectorEventLoop": "with closing(asyncio.SelectorEventLoop()) as l: l.run_forever()",
    "asyncio.Future": "asyncio.get_event_loop().run_until_complete(asyncio.Future())",
    "socket.accept": f"with socket.create_server({MASTER}) as server: server.accept()",
}


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("name", REFUSED)
def test_what_cannot_be_equal_is_refused_by_name(name, save) -> None:
    source = f"from contextlib import closing\ndef main(store, *_):\n    {REFUSED[name]}\n"
    module = save(IMPORTS + source)
    error = run(module, np=1, **VIRTUAL).error
    assert error.code == "not-emulated"
    assert name in error.evidence and f"{module}.py:" in error.evidence


BINDS = f"""{IMPORTS}
import errno

def main(store, rank, world_size):
    with socket.socket() as listener:
        try:
            listener.bind({MASTER})
        except OSError as error:
            assert (rank, error.errno) == (1, errno.EADDRNOTAVAIL)  # it is on another host
        else:
            listener.listen()
            assert (rank, listener.getsockname()[1]) == (0, int(os.environ["MASTER_PORT"]))
        store.barrier("bound", world_size)
"""


@pytest.mark.sampled
@pytest.mark.ci
@in_both_worlds
def test_the_first_host_can_bind_the_masters_address(world, save) -> None:
    assert not warnings_of(run(save(BINDS), ranks_per_host=1, **world))


CONNECTS = f"""{IMPORTS}
def main(store, rank, world_size):
    master = os.environ["MASTER_ADDR"]
    if rank == 0:
        with socket.create_server((master, 0)) as server:
            store.set("port", str(server.getsockname()[1]))
            with server.accept()[0] as connection:
                connection.sendall(connection.recv(1).upper() + b"\\n")
    else:
        with socket.socket() as client:
            client.connect((master, int(store.get("port"))))
            time.sleep(0.01)
            client.sendall(b"x")
            with client.makefile() as answer:
                assert answer.readline() == "X\\n"
"""


@pytest.mark.parametrize("world", [VIRTUAL, pytest.param({"workers": 1}, marks=pytest.mark.ci)])
def test_ranks_of_one_process_talk_over_their_own_sockets(world, save) -> None:
    assert "uncounted-sockets" in warnings_of(run(save(CONNECTS), ranks_per_host=1, **world))


INTERRUPTED = f"""{IMPORTS}
def compute():
    print("computing")
    while True:
        pass

def main(store, rank, world_size):
    threading.Thread(target=compute).start()
    threading.Event().wait()
"""


@pytest.mark.ci
def test_ctrl_c_in_a_ranks_thread_is_not_the_programs_failure(save) -> None:
    options = "-np", "1", "--world", "virtual", "--cluster", "ethernet-64"
    command = sys.executable, "-m", "emucoll", "run", "--program", f"{save(INTERRUPTED)}:main"
    with subprocess.Popen([*command, *options], stdout=PIPE, stderr=PIPE, text=True) as process:
        assert any("computing" in line for line in process.stderr)
        process.send_signal(signal.SIGINT)
        process.communicate()
    assert process.returncode == 130
