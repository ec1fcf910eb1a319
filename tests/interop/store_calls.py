"""Calls of every operation of a store, and what each returns or raises. The same code runs on
PyTorch's real client and as a program. It needs PyTorch.
"""

import copy
import json
import os
import pickle
import threading
import weakref
from collections.abc import Callable
from datetime import timedelta
from pathlib import Path
from typing import Any

import numpy as np
import torch.distributed as dist
from torch.distributed import PrefixStore, TCPStore

SHORT = timedelta(milliseconds=20)
TEXT_IS_COMPARED = (dist.DistStoreError, ValueError)

# Each line is evaluated with `s`: a TCPStore, a PrefixStore, a nested one, and subclasses of them.
OPERATIONS = r"""
s.set("a", "text"), s.get("a"), s.set("a", b"\0\xff"), s.get("a"), s.set("a", ""), s.get("a")
s.set(b"bytes", bytearray(b"v")), s.get("bytes"), s.get(bytearray(b"bytes"))
s.set("", "empty"), s.get(""), s.set("ü/ß", "é"), s.get("ü/ß")
s.set(b"\xff", "v"), s.get(b"\xff"), s.delete_key(b"\xff")
s.set("large", b"0123456789" * 100_000), s.get("large") == b"0123456789" * 100_000
s.add("n", 5), s.add("n", -7), s.add("n", 0), s.get("n"), s.add("n", True), s.add("n", np.int8(2))
s.set("n", " 12 monkeys"), s.add("n", 1), s.add("wrap", 2**63 - 1), s.add("low", -(2**63))
s.append("log", "a"), s.append("log", b"b"), s.get("log")
s.compare_set("c", "old", "new"), s.check(["c"])
s.compare_set("c", "", "1"), s.compare_set("c", "", "2"), s.compare_set("c", b"1", b"3")
s.check([]), s.check(["a"]), s.check(("a", "absent")), s.check([b"a", "a"])
s.check({"a"}), s.check(key for key in "a"), s.check(map(str, "a")), s.check({"a": 1}.keys())
s.multi_set(["k1", "k2"], ["v1", b"v2"]), s.multi_get(["k2", "k1", "k2"]), s.multi_get([])
s.multi_set([], []), s.multi_set((key for key in "xy"), ("1", "2")), s.multi_get(("x", "y"))
s.multi_set(MANY, MANY), s.multi_get(MANY) == [key.encode() for key in MANY], s.check(MANY)
[s.delete_key(key) for key in MANY].count(True), s.delete_key("k1"), s.delete_key("k1")
s.multi_set(["k1", "k2"], ["v1"])
s.wait([]), s.wait(["a", "k2"]), s.wait(["a"], timedelta(seconds=60)), s.wait(["a"], 60.0)
s.wait(["a", "absent", "nor/this"], SHORT)
s.wait(["absent"], timedelta(0))
s.wait(["absent"], 0.0209)
s.wait(["absent"], timedelta(microseconds=900))
s.wait(["a"], timedelta.max), s.get("k2")
later(s, "set", "late", "1") and s.wait(["late"], timedelta(seconds=-1))
later(s, "append", "appended", "1") and s.get("appended")
later(s, "add", "added", 4) and s.multi_get(["a", "added"])
later(s, "multi_set", ["m1", "m2"], ["1", "2"]) and s.wait(["m2", "m1"])
later(s, "queue_push", "q", "awaited") and s.queue_pop("q")
s.queue_len("q"), s.queue_push("q", "1"), s.queue_push("q", b"2"), s.queue_len("q"), s.check(["q"])
s.wait(["q"]), s.delete_key("q"), s.queue_pop(key="q"), s.queue_pop("q", block=False)
s.queue_pop("q", False)
s.barrier("alone", 1), s.barrier(key="named", world_size=1, timeout=None), s.check(["alone"])
later(s, "barrier", "pair", 2) and s.barrier("pair", 2, timeout=timedelta(seconds=60))
s.barrier("again", 2, SHORT)
s.barrier("again", 2), s.barrier("again", 2)
s.barrier("nobody", 0, SHORT)
s.timeout, s.set_timeout(60.0209), s.timeout, s.clone().timeout, store.timeout
later(p := PrefixStore("p", s), "barrier", "long", 2), p.set_timeout(SHORT), p.barrier("long", 2)
s.get("absent")
s.wait(["absent"])
s.multi_get(["a", "absent"])
s.queue_pop("q")
s.barrier("short", 2) if isinstance(s, TCPStore) else None
PrefixStore("inner", s).get("absent")
s.set_timeout(timedelta(0)), s.get("absent")
s.set_timeout(timedelta(seconds=300)), s.clone().set_timeout(SHORT), s.timeout, s.get("k2")
s.clone().get("k2"), type(s.clone()).__name__, [s.clone().add("clones", 1) for _ in range(5)]
s.num_keys(), sorted(s.list_keys()), s.has_extended_api()
[isinstance(s, cls) for cls in (dist.Store, TCPStore, PrefixStore, dist.HashStore, Mixin)]
type(s).__name__, s.__class__.__name__, weakref.ref(s)() is s, bool(s)
[hasattr(s, name) for name in ("host", "port", "libuvBackend", "underlying_store", "close")]
dist.Store.get(s, "k2"), dist.Store.timeout.__get__(s)
setattr(s, "note", 1)
setattr(s, "timeout", SHORT)
pickle.dumps(s)
copy.deepcopy(s)
s.set("a", 1)
s.set("a", None)
s.set(1, "v")
s.set("a")
s.set("a", "v", "w")
s.set("a", memoryview(b"v"))
s.set("a", "\ud800")
s.set(key="a", value="v")
s.get(key="a")
s.get(["a"])
s.add("n", 1.0)
s.add("n", "1")
s.add("n", None)
s.add("n", 2**63)
s.add("n", amount=1)
s.compare_set("c", None, "v")
s.check("a")
s.check(b"a")
s.check([1])
s.check(None)
s.check({"a": 1})
s.check(iter(["a"]))
s.multi_get("a")
s.multi_get(keys=["a"])
s.multi_set(["a"], [1])
s.multi_set(["a"], "v")
s.wait("a")
s.wait(["a"], 5)
s.wait(["a"], None)
s.wait(["a"], timeout=SHORT)
s.set_timeout(5)
s.set_timeout(None)
s.barrier("typed", 1.0)
s.barrier("typed", 1, 5)
s.barrier("typed")
s.queue_push("q", 1)
s.delete_key(None)
s.clone().add("k2", 1)
(lambda clone: (clone.set("k" * 9000, "v"), clone.get("k2")))(s.clone())
s.num_keys(), s.get("k2")
"""

CONSTRUCTORS = r"""
store.host == HOST, store.port == PORT, store.libuvBackend
PrefixStore("p", store).underlying_store is store, PrefixStore(prefix=b"p", store=store).get("k2")
PrefixStore("p", PrefixStore("q", store))._underlying_non_prefix_store is store
PrefixStore("", store).set("a", "1"), store.get("/a")
PrefixStore("tw", store).set("a", ""), PrefixStore("twin", store).set("b", "")
sorted(PrefixStore("tw", store).list_keys())
PrefixStore("p", None)
PrefixStore("p", {})
PrefixStore(1, store)
PrefixStore("p")
TCPStore(HOST, PORT).timeout, TCPStore(HOST, PORT, -1, timeout=92.5).timeout, store.num_keys()
TCPStore(host_name=HOST, port=PORT, world_size=2, wait_for_workers=False).num_keys()
TCPStore(HOST, str(PORT))
TCPStore(HOST, 70_000)
TCPStore(None, PORT)
TCPStore(HOST, PORT, timeout=30)
TCPStore(HOST, PORT, 0)
TCPStore(HOST, PORT, server=True)
TCPStore(HOST, PORT, 5).num_keys(), [key for key in store.list_keys() if "init" in key]
master_waits_for_worker()
TCPStore(HOST, PORT, 9, True, 0.99, multi_tenant=True)
next(dist.rendezvous(f"tcp://{HOST}:{PORT}?rank=1&world_size=2"))[0].get("k2")
OwnTCPStore().describe(), OwnPrefixStore(7, store).describe(), OwnTCPStore().critical_ranks
Shouting(HOST, PORT).get("k2"), PrefixStore("p", Shouting(HOST, PORT)).get("k2")
Shouting(HOST, PORT).multi_get(["k2"]), type(Shouting(HOST, PORT).clone()).__name__
Recording(store).after(lambda s: (s.append("r", "1"), s.append("r", "2"), s.multi_get(["r"])))
Recording(store).after(lambda s: (s.multi_set(["r"], ["3"]), s.barrier("r", 1), s.timeout))
Recording(store).after(lambda s: PrefixStore("r", s).multi_set(["a", "b"], ["1", "2"]))
Recording(store).after(lambda s: (PrefixStore("r", s).set("a", "1"), s.has_extended_api()))
Recording(store).after(lambda s: (PrefixStore("r", s).wait(["a"]), PrefixStore("r", s).get("a")))
Recording(store).check(["r"])
Recording(store).queue_len("r")
"""


class Mixin:
    """NVRx adds its barriers to PyTorch's stores in this way."""

    PREFIX = "iteration_{}"

    def describe(self: Any) -> object:
        self.set("described", type(self).__name__)
        return self.get("described"), self.timeout, isinstance(self, Mixin), sorted(vars(self))


class OwnTCPStore(dist.TCPStore, Mixin):
    def __init__(self) -> None:
        # A subclass may use any private name.
        self._lock = self._timeout = self._connection = None
        address = {"host_name": os.environ["MASTER_ADDR"], "port": int(os.environ["MASTER_PORT"])}
        super().__init__(is_master=False, **address)

    @property
    def critical_ranks(self) -> tuple[int, bool]:
        return 0, super().port == self.port


class OwnPrefixStore(dist.PrefixStore, Mixin):
    def __init__(self, iteration: int, store: dist.Store) -> None:
        self.base_store = store
        super().__init__(self.PREFIX.format(iteration), store)


class Shouting(TCPStore):
    """C++ does not see what a subclass of TCPStore overrides."""

    def get(self, key: str) -> bytes:
        return super().get(key).upper()


class Recording(dist.Store):
    """A store in Python, from whose methods PyTorch builds the others."""

    def __init__(self, store: dist.Store) -> None:
        super().__init__()
        self.store, self.calls = store, []

    def _forward(self, name: str, *arguments: object) -> Any:
        self.calls.append((name, *arguments))
        return getattr(self.store, name)(*arguments)

    def set(self, key: str, value: bytes) -> None:
        self._forward("set", key, value)

    def get(self, key: str) -> bytes:
        return self._forward("get", key)

    def add(self, key: str, amount: int) -> int:
        return self._forward("add", key, amount)

    def compare_set(self, key: str, expected: bytes, desired: bytes) -> bytes:
        return self._forward("compare_set", key, expected, desired)

    def wait(self, keys: list[str], *timeout: timedelta) -> None:
        self._forward("wait", keys, *timeout)

    def after(self, action: Callable[[Recording], object]) -> object:
        return action(self), self.calls


class Script:
    """Evaluates the lines above."""

    def __init__(self, store: dist.Store) -> None:
        self._threads: list[threading.Thread] = []
        self._address = os.environ["MASTER_ADDR"], int(os.environ["MASTER_PORT"])
        self._names = globals() | {
            **{"copy": copy, "np": np, "pickle": pickle, "weakref": weakref},
            **dict(zip(("HOST", "PORT"), self._address, strict=True)),
            "store": store,
            "MANY": [f"many/{index}" for index in range(300)],
            "later": self._later,
            "master_waits_for_worker": self._master_waits_for_worker,
        }

    def _start_later(self, action: Callable[[], object]) -> None:
        """Act after more than SHORT. The outcomes are the same if the caller is later still."""
        self._threads.append(threading.Timer(0.06, action))
        self._threads[-1].start()

    def _later(self, store: dist.Store, operation: str, *arguments: object) -> bool:
        clone = store.clone()
        self._start_later(lambda: getattr(clone, operation)(*arguments))
        return True

    def _master_waits_for_worker(self) -> list[str]:
        """One worker has counted itself in an earlier line; the master is the second of three."""
        events = []
        self._start_later(lambda: (events.append("worker"), TCPStore(*self._address, 3)))
        TCPStore(*self._address, 3, is_master=True, multi_tenant=True)
        return [*events, "master"]

    def run(self, lines: str, title: str, store: dist.Store | None = None) -> dict[str, str]:
        """Return the outcome of each line."""
        outcomes = {}
        for number, line in enumerate(lines.strip().splitlines()):
            try:
                outcome = repr(eval(line, self._names | {"s": store}))
            except Exception as error:
                text = error if isinstance(error, TEXT_IS_COMPARED) else ""
                outcome = f"raises {type(error).__module__}.{type(error).__name__} {text}"
            outcomes[f"{title} {number}: {line}"] = outcome
            while self._threads:
                self._threads.pop().join()
        return outcomes


def observe(store: dist.Store) -> dict[str, str]:
    """Return the outcomes of all calls on an empty store."""
    script = Script(store)
    views = {
        "plain": store,
        "prefix": PrefixStore("p", store),
        "subclasses": OwnPrefixStore(1, PrefixStore("q", OwnTCPStore())),
    }
    outcomes = {}
    for title, view in views.items():
        outcomes |= script.run(OPERATIONS, title, view)
    return outcomes | script.run(CONSTRUCTORS, "constructors")


def main(store: dist.Store, rank: int, world_size: int) -> None:
    Path(os.environ["OUTCOMES"]).write_text(json.dumps(observe(store)))
