"""Lets a new trace or profile function see the frames of a rank that is about to resume.

Events come from instrumented bytecode. `sys.settrace` and `sys.setprofile`
instrument the running frames, and other code when it is next entered. The frames of a suspended
greenlet are in neither group, so their lines and returns would go unseen.
"""

import sys

import greenlet


def _instrument_running_frames(_event: str, _greenlets: object) -> None:
    greenlet.settrace(None)
    sys.monitoring.restart_events()


def watch_resumed_frames() -> None:
    """Instrument the frames of the greenlet that runs next, as soon as it has resumed."""
    greenlet.settrace(_instrument_running_frames)
