"""The pytest plugin: the fixture `emucoll` and the marker `scale`, for tests of how code scales.

    @pytest.mark.scale
    def test_the_store_sees_every_rank_once(emucoll):
        runs = emucoll.runs(np=[64, 128, 256, 512, 1024], formation="mine:Tree", steps=1)
        assert emucoll.law("store.requests", runs).law == "n"

pytest loads the plugin wherever emucoll is installed, so it imports the harness only when a test
uses the fixture.
"""

from typing import TYPE_CHECKING, Literal

import pytest

if TYPE_CHECKING:
    from pathlib import Path

    from emucoll.harness.api import CheckResult, Function, FuzzResult, Law, Option, RunResult


class Emucoll:
    """The value of the fixture `emucoll`. A run that fails makes the test fail, with the reason.
    If a limit of emucoll stops a script or a search, the test is skipped instead. A check never
    skips its test.
    """

    def run(self, **options: "Option") -> "RunResult":
        """Run one spec and return its result. The options are those of `emucoll.api.spec`.

        result = emucoll.run(np=16, formation="tcpstore", steps=1)
        assert result.work.store.connections == 16
        """
        (result,) = self.runs(**options)
        return result

    def runs(self, **options: "Option") -> "list[RunResult]":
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
            result = api.run(spec)
            if has_met_limit(result):
                pytest.skip(render_failure(result))
            if not result.ok:
                pytest.fail(render_failure(result), pytrace=False)
            results.append(result)
        return results

    def fuzz(self, program: "Function | str", np: int, **options: "Option") -> "FuzzResult":
        """Search for faults that a program does not survive; see `emucoll.api.fuzz`. A violation
        makes the test fail, with the command that replays it.

            emucoll.fuzz("examples.election:elect", np=3, faults="pause", seeds=0)
        """
        from emucoll.harness import api
        from emucoll.harness.report.failure import render_failure
        from emucoll.harness.report.text import render_full
        from emucoll.harness.resilience.ft.program_search.report import build_search_report

        result = api.fuzz(program, np, None, **options)
        if result.search is None:
            pytest.fail(render_failure(result), pytrace=False)
        if result.violations:
            pytest.fail(render_full(build_search_report(result)), pytrace=False)
        if not result.ok:
            pytest.skip(render_failure(result))
        return result

    def check(
        self,
        file: "str | Path | None" = None,
        base: str | None = None,
        force: bool = False,
        inconclusive: Literal["pass", "fail"] | None = None,
        exact_base: bool = False,
        **options: "Option",
    ) -> "CheckResult":
        """Test whether the working tree scales worse than its base; see `emucoll.api.check`. A
        check that fails makes the test fail, with the report of `emucoll check`. So does an
        inconclusive one, unless `inconclusive` is `pass`.

            emucoll.check(allgather="examples.allgathers:hierarchical", base="main")
        """
        from emucoll.harness import api
        from emucoll.harness.cli.check import conclude
        from emucoll.harness.report.text import render_full
        from emucoll.harness.scaling.check.explain.report import build_report

        if inconclusive not in (None, "pass", "fail"):
            raise api.UsageError(f"inconclusive is {inconclusive!r}: expected 'pass' or 'fail'")
        result = api.check(file, base, force, None, exact_base, **options)
        conclude(result, inconclusive)
        if not result.ok:
            pytest.fail(render_full(build_report(result)), pytrace=False)
        return result

    def law(self, metric: str, runs: "list[RunResult]") -> "Law":
        """Return how a metric grows over runs of five sizes or more; see `emucoll.api.law`.

        runs = emucoll.runs(np="4..64", formation="nccl-root", steps=1)
        assert emucoll.law("root.connections", runs).law == "n"
        """
        from emucoll.harness import api

        return api.law(metric, runs)


@pytest.fixture(scope="session")
def emucoll() -> Emucoll:
    """Run emucoll from tests, with the methods `run`, `runs`, `fuzz`, `check` and `law`.

    For example:

        def test_every_block_is_right(emucoll):
            assert emucoll.run(np=16, allgather="ring").wrong == 0
    """
    return Emucoll()


def pytest_configure(config: pytest.Config) -> None:
    """Register the marker `scale`."""
    config.addinivalue_line("markers", 'scale: starts many ranks (skip with -m "not scale")')
