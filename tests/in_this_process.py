"""Runs a spec without the fork of the Python API, so that a test can watch its ranks."""

from emucoll.api import RunResult, Spec
from emucoll.harness.report.progress import Silent
from emucoll.harness.runtime.run import run


def run_here(spec: Spec) -> RunResult:
    """Nothing protects the files of this process from a simulated program."""
    return run(spec, Silent())
