"""Lets a new trace or profile function see the frames of a rank that is about to resume.

From Python 3.12 on, events come from instrumented bytecode. `sys.settrace` and `sys.setprofile`
instrument the running frames, and other code when it is next entered. The frames of a suspended
greenlet are in neither group, so their lines and returns would go unseen.
"""

import sys

import greenlet

if sys.version_info >= (3, 12):

    def _instrument_running_frames(_event: str, _greenlets: object) -> None:
        greenlet.settrace(None)
        sys.monitoring.restart_events()

    def watch_resumed_frames() -> None:
        """Instrument the frames of the greenlet that runs next, as soon as it has resumed."""
        greenlet.settrace(_instrument_running_frames)

else:

    def watch_resumed_frames() -> None:
        """Do nothing, since this Python reports the events of every frame."""
