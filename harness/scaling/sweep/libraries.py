"""Keeps a sweep from mixing runs of different builds of a real library (`--library`), or runs with
different NCCL_* variables. The id of a run shows neither.
"""

from collections.abc import Sequence

from emucoll.errors import UsageError
from emucoll.harness.formatting import printable
from emucoll.harness.results.environment import differing_variables
from emucoll.harness.results.schema import RunResult
from emucoll.harness.runtime.library.bootstrap.link import link
from emucoll.harness.runtime.library.build import file_digest, prepare
from emucoll.harness.runtime.library.environment import users_variables
from emucoll.harness.scaling.sweep.spec import Point
from emucoll.harness.scaling.sweep.store import HOW_TO_COMPARE, RunLibrary
from emucoll.harness.spec.run import Spec


class SweptLibraries:
    """The real libraries of a sweep, as they are when it starts."""

    def __init__(self, specs: Sequence[Spec]) -> None:
        """Raises UsageError for a library that cannot be run."""
        self._digests: dict[str, str] = {}
        for spec in specs:
            if (path := spec.library) is not None and path not in self._digests:
                if spec.real == "bootstrap":
                    link(path, spec.roots or 1)
                elif not spec.launch:  # otherwise the hosts link it, and here may be no compiler
                    prepare(path)
                self._digests[path] = file_digest(path)

    def describe_change(self, result: RunResult) -> str | None:
        """Return how a run's library or variables differ from the sweep's; None if they do not."""
        if result.library is None or result.spec is None or result.spec.library is None:
            return None
        if result.library.digest != self._digests[result.spec.library]:
            return f"another build of {printable(result.spec.library)}"
        if names := differing_variables(result.library.variables, users_variables()):
            return f"other values of {', '.join(names)}"
        return None

    def review_stored(self, points: Sequence[Point], stored: RunLibrary) -> set[Point]:
        """Raise UsageError if a stored run does not belong with those that would be made now.
        Return those that have failed: they do not record their build, so they are made again.
        """
        failed = set()
        for point in points:
            if point.spec.library is None or point.id not in stored:
                continue
            result = stored.load(point.id)
            if result.library is None:
                failed.add(point)
            elif (change := self.describe_change(result)) is not None:
                raise UsageError(
                    f"the saved run {point.id} was made with {change}, so the sweep cannot be "
                    f"resumed\nChoose another --out. {HOW_TO_COMPARE}"
                )
        return failed
