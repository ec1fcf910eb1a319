"""Policies with the mistakes that users make. Jobs name them `tests.planted.policies:NAME`."""

import sys
import time

from emucoll.faulttolerance.views import Limits, Situation, View, torchft


def raises(situation: Situation, limits: Limits) -> str:
    raise ZeroDivisionError("planted")  # fails here


def exits(situation: Situation, limits: Limits) -> str:
    sys.exit(0)  # fails here


def loops(situation: Situation, limits: Limits) -> str:
    print("looping", file=sys.stderr, flush=True)
    while True: pass  # fails here  # noqa: E701  # fmt: skip


def sleeps(situation: Situation, limits: Limits) -> str:
    time.sleep(1000)  # fails here
    return "not yet"


def returns_nothing(situation: Situation, limits: Limits) -> None:  # fails here
    torchft(situation, limits)


def returns_ids(situation: Situation, limits: Limits) -> View:  # fails here
    return View(1, tuple(situation.asks))


def prints(situation: Situation, limits: Limits) -> View | str:
    print("deciding")
    return torchft(situation, limits)
