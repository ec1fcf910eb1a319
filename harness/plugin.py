"""The pytest plugin: the fixture `emucoll` and the marker `scale`, for tests of how code scales.

    @pytest.mark.scale
    def test_the_store_sees_every_rank_once(emucoll):
        runs = emucoll.runs(np=[64, 128, 256, 512, 1024], formation="mine:Tree", steps=1)
        assert emucoll.law("store.requests", runs).law == "n"

pytest loads the plugin wherever emucoll is installed, so it imports the harness only when a test
uses the fixture.
"""

import os
import shutil
import socket
import sys
import warnings
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from typing import TYPE_CHECKING, Any, Literal

import pytest

if TYPE_CHECKING:
    from pathlib import Path

    from emucoll.harness.api import CheckResult, Function, FuzzResult, Law, Option, RunResult, Spec
    from emucoll.harness.results.schema import Document

_SERIOUS_CODES = {
    # The user's files were harmed, may be, or are not what the user expects.
    "real-files-changed",
    "not-confined",
    "read-only",
    "files-not-shared",
    "kept-apart",
    # The test passes without having tested what it was written for.
    "no-process-group",
    "until-not-reached",
    "fault-too-late",
    "no-own-code",
    "stale-library",
}
"""The warnings that pytest shows. The others are routine, and would bury these."""
_kept_for_test: set[str] = set()
"""The folders in which the runs of the current test have kept their changes."""
_unreported_checks: list[str] = []
"""A line for each check since pytest's last report."""


class EmucollWarning(UserWarning):
    """A serious warning of a run, a search or a check, such as that a real file has changed. Its
    message begins with the warning's code. A general `-W error` does not turn it into an error, but
    a filter that names this class or the code does.
    """


class Emucoll:
    """The value of the fixture `emucoll`. A run that fails makes the test fail, with the reason.
    If a limit of emucoll stops a script or a search, the test is skipped instead. A check never
    skips its test. Serious warnings appear in pytest's summary, and Ctrl-C stops pytest.
    """

    def run(self, **options: Option) -> RunResult:
        """Run one spec and return its result. The options are those of `emucoll.api.spec`.

        result = emucoll.run(np=16, formation="tcpstore", steps=1)
        assert result.work.store.connections == 16
        """
        (result,) = self.runs(**options)
        return result

    def runs(self, **options: Option) -> list[RunResult]:
        """Run every combination of the options, and return the results in the order of
        `emucoll.api.specs`.

            small, large = emucoll.runs(np=[16, 32], steps=1)
            assert large.work.store.requests > small.work.store.requests
        """
        from emucoll.harness import api
        from emucoll.harness.report.failure import render_failure
        from emucoll.harness.results.failures import has_met_limit

        results = []
        for spec in api.specs(**options):
            with _reporting() as reported:
                result = _run_for_this_test(spec)
                reported.append(result)
            if has_met_limit(result):
                pytest.skip(render_failure(result))
            if not result.ok:
                pytest.fail(render_failure(result), pytrace=False)
            results.append(result)
        return results

    def fuzz(self, program: Function | str, np: int, **options: Option) -> FuzzResult:
        """Search for faults that a program does not survive; see `emucoll.api.fuzz`. A violation
        makes the test fail, with the command that replays it.

            emucoll.fuzz("examples.election:elect", np=3, faults="pause", seeds=0)
        """
        from emucoll.harness import api
        from emucoll.harness.report.failure import render_failure
        from emucoll.harness.report.text import render_full
        from emucoll.harness.resilience.ft.program_search.report import build_search_report

        with _reporting() as reported:
            result = api.fuzz(program, np, None, **options)
            reported.append(result)
        if result.search is None:
            pytest.fail(render_failure(result), pytrace=False)
        if result.violations:
            pytest.fail(render_full(build_search_report(result)), pytrace=False)
        if not result.ok:
            pytest.skip(render_failure(result))
        return result

    def check(
        self,
        file: str | Path | None = None,
        base: str | None = None,
        force: bool = False,
        inconclusive: Literal["pass", "fail"] | None = None,
        exact_base: bool = False,
        **options: Option,
    ) -> CheckResult:
        """Test whether the working tree scales worse than its base; see `emucoll.api.check`. A
        check that fails makes the test fail, with the report of `emucoll check`. So does an
        inconclusive one, unless `inconclusive` is `pass`.

            emucoll.check(allgather="examples.allgathers:hierarchical", base="main")
        """
        from emucoll.harness import api
        from emucoll.harness.cli.check import conclude
        from emucoll.harness.report.text import render_full
        from emucoll.harness.scaling.check.explain.report import build_report
        from emucoll.harness.scaling.check.explain.verdict import summarize

        if inconclusive not in (None, "pass", "fail"):
            raise api.UsageError(f"inconclusive is {inconclusive!r}: expected 'pass' or 'fail'")
        try:
            with _reporting() as reported:
                result = api.check(file, base, force, None, exact_base, **options)
                reported.append(result)
        except api.Undecided as error:
            _unreported_checks.append("UNCLEAR, the change was not checked")
            raise pytest.fail.Exception(f"UNCLEAR: {error}", pytrace=False) from None
        conclude(result, inconclusive)
        _unreported_checks.append(summarize(result))
        if not result.ok:
            pytest.fail(render_full(build_report(result)), pytrace=False)
        return result

    def law(self, metric: str, runs: list[RunResult]) -> Law:
        """Return how a metric grows over runs of five sizes or more; see `emucoll.api.law`.

        runs = emucoll.runs(np="4..64", formation="nccl-root", steps=1)
        assert emucoll.law("root.connections", runs).law == "n"
        """
        from emucoll.harness import api

        return api.law(metric, runs)


def _run_for_this_test(spec: Spec) -> RunResult:
    """Make a run that goes on from the changes to files of this test's earlier runs alone."""
    from emucoll.harness import api
    from emucoll.harness.runtime.layer.workspace import OWNER_VARIABLE

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(OWNER_VARIABLE, f"{socket.gethostname()} {os.getpid()}")
        result = api.run(spec)
    changes = result.file_changes if result.script is None else result.script.file_changes
    if changes is not None and changes.kept_apart is not None:
        _kept_for_test.add(os.path.dirname(changes.kept_apart))
    return result


def pytest_runtest_logfinish() -> None:
    """Discard what the runs of a test have changed in files."""
    while _kept_for_test:
        shutil.rmtree(_kept_for_test.pop(), ignore_errors=True)


@contextmanager
def _reporting() -> Iterator[list[Document]]:
    """Yield a list for the result of the block. Show its serious warnings, or those given so far if
    the block raises an exception, and pass on a Ctrl-C that has only ended the run.
    """
    from emucoll.errors import ErrorCode
    from emucoll.harness.spec.options.remarks import collecting_remarks

    results: list[Document] = []
    with collecting_remarks() as remarks:
        try:
            yield results
        finally:
            messages = [f"{code}: {text}" for code, text in remarks if code in _SERIOUS_CODES]
            for result in results:
                messages += _serious_messages(result)
            errors = [message for message in dict.fromkeys(messages) if _warn(message)]
    if any(result.error and result.error.code == ErrorCode.INTERRUPTED for result in results):
        raise KeyboardInterrupt
    if errors:
        pytest.fail("\n".join(errors), pytrace=False)


def _serious_messages(result: Document) -> Iterator[str]:
    """Yield what the user has to know about a result, even if the test passes."""
    for warning in result.warnings:
        if warning.code in _SERIOUS_CODES:
            yield f"{warning.code}: {warning.text}"


def _warn(message: str) -> bool:
    """Give a warning at the test's line, and return whether the user wants it to be an error.

    Many test suites turn all warnings into errors. These would then fail on every machine that
    forbids namespaces, as most CI runners do, so only a filter that is meant for emucoll counts.
    """
    frame = sys._getframe()
    while frame.f_back and frame.f_globals.get("__name__") in (__name__, "contextlib"):
        frame = frame.f_back
    place, module = (frame.f_code.co_filename, frame.f_lineno), frame.f_globals.get("__name__", "")
    try:
        warnings.warn_explicit(message, EmucollWarning, *place, module)
    except EmucollWarning as warning:
        warnings.showwarning(warning, EmucollWarning, *place)
        for action, pattern, category, *_ in warnings.filters:
            if action == "error" and issubclass(EmucollWarning, category):
                is_named = pattern.match(message) if pattern else category is EmucollWarning
                if is_named:
                    return True
    return False


@pytest.fixture(scope="session")
def emucoll() -> Emucoll:
    """Run emucoll from tests, with the methods `run`, `runs`, `fuzz`, `check` and `law`.

    For example:

        def test_every_block_is_right(emucoll):
            assert emucoll.run(np=16, allgather="ring").wrong == 0
    """
    return Emucoll()


@pytest.hookimpl(hookwrapper=True)  # the older form, since any version of pytest may load this
def pytest_runtest_makereport() -> Generator[None, Any]:
    """Put the checks of a test into its report, which also reaches the controller of xdist."""
    outcome = yield
    if _unreported_checks:
        outcome.get_result().emucoll_checks = _unreported_checks.copy()
        _unreported_checks.clear()


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Show a line for each check, since a test that passes prints nothing."""
    reports = (report for reports in terminalreporter.stats.values() for report in reports)
    lines = [
        f"{report.nodeid}: {line}"
        for report in reports
        for line in getattr(report, "emucoll_checks", ())
    ]
    if lines:
        terminalreporter.section("emucoll checks")
        terminalreporter.line("\n".join(sorted(lines)))


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `scale`."""
    config.addinivalue_line("markers", 'scale: starts many ranks (skip with -m "not scale")')
