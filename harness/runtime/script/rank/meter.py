"""Samples where a rank spends its CPU time and its memory, and sets the emulation's share apart."""

import os
import signal
import time
from collections.abc import Callable
from types import FrameType

from emucoll.harness.runtime.script.messages import Sample, Stack
from emucoll.harness.runtime.script.rank.frames import OWN_FOLDER, TRANSPARENT, stack_of
from emucoll.source_files import is_installed, is_users_file

_INTERVAL_S = 0.004
_MODE_MACHINERY = ("torch/_library/simple_registry.py", "torch/utils/_python_dispatch.py")
"""The files of PyTorch that run only because emucoll sees every operator."""
_PAGE_BYTES = os.sysconf("SC_PAGE_SIZE")


class Meter:
    """Charges the time since the last sample to whatever the main thread is doing. That includes
    the time of the script's other threads.
    """

    def __init__(self) -> None:
        self.cpu_s = self.import_cpu_s = self.emulation_cpu_s = 0.0
        self.peak_rss_bytes = 0
        self.samples: dict[Stack, Sample] = {}
        self._sampled_at = 0.0
        self._statm = -1
        self._is_sampling = False
        self._resident_gpu_bytes: Callable[[int], int] = lambda _: 0

    def start(self, resident_gpu_bytes: Callable[[int], int]) -> None:
        """Start sampling. The function gets the resident memory, and returns the GPU's part."""
        self._resident_gpu_bytes = resident_gpu_bytes
        self._statm = os.open("/proc/self/statm", os.O_RDONLY)
        self._sampled_at, self.peak_rss_bytes = time.process_time(), self._host_bytes()
        signal.signal(signal.SIGPROF, self._sample)
        signal.siginterrupt(signal.SIGPROF, False)
        signal.setitimer(signal.ITIMER_PROF, _INTERVAL_S, _INTERVAL_S)

    def stop(self) -> None:
        """Stop sampling."""
        signal.setitimer(signal.ITIMER_PROF, 0)
        self.peak_rss_bytes = max(self.peak_rss_bytes, self._host_bytes())

    def _host_bytes(self) -> int:
        resident = int(os.pread(self._statm, 128, 0).split()[1]) * _PAGE_BYTES
        if resident <= self.peak_rss_bytes:
            return resident
        return resident - self._resident_gpu_bytes(resident)

    def _sample(self, _signal: int, frame: FrameType | None) -> None:
        if self._is_sampling:  # a signal can interrupt its own handler
            return
        self._is_sampling = True
        try:
            self._charge(frame, time.process_time() - self._sampled_at)
        finally:
            self._sampled_at, self._is_sampling = time.process_time(), False

    def _charge(self, frame: FrameType | None, spent_s: float) -> None:
        grown_bytes = max(0, self._host_bytes() - self.peak_rss_bytes)
        self.peak_rss_bytes += grown_bytes
        if _is_importing(frame):
            self.import_cpu_s += spent_s
        elif _is_emulating(frame):
            self.emulation_cpu_s += spent_s
        else:
            self.cpu_s += spent_s
            stack = stack_of(frame)
            earlier = self.samples.get(stack, Sample(0.0, 0))
            self.samples[stack] = Sample(earlier.cpu_s + spent_s, earlier.grown_bytes + grown_bytes)


def _is_emulating(frame: FrameType | None) -> bool:
    """The innermost of emucoll's frames decides, since the two sides call each other."""
    if frame is not None and frame.f_code.co_filename.endswith(_MODE_MACHINERY):
        return True
    while frame is not None and not frame.f_code.co_filename.startswith(OWN_FOLDER):
        frame = frame.f_back
    return frame is not None and frame.f_code not in TRANSPARENT


def _is_importing(frame: FrameType | None) -> bool:
    """The top level of the user's own module is not an import, since it may do real work."""
    while frame is not None:
        file = frame.f_code.co_filename
        if file.startswith("<frozen importlib"):
            return True
        is_module = frame.f_code.co_name == "<module>" and not file.startswith("<")
        if (
            is_module
            and is_users_file(file)
            and not is_installed(file, frame.f_globals["__name__"])
        ):
            return False
        frame = frame.f_back
    return False


METER = Meter()
