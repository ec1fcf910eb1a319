"""Puts `import_hook` into the processes of one checkout, reads from its logs which files they have
loaded, and refuses to go on if these were not the checkout's own code.
"""

import json
import os
import shutil
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.scaling.check import import_hook
from emucoll.harness.scaling.check.import_hook import (
    CheckoutFinder,
    Event,
    is_inside,
    is_version_module,
)
from emucoll.harness.scaling.check.sources import Checkout, Repository

_USE_BASELINE = (
    "or build the base yourself, store a baseline there with emucoll check --update, and check "
    "against that"
)


class ImportAudit:
    """What the processes of one checkout have imported so far."""

    def __init__(
        self, name: str, repository: Repository, checkout: Checkout, named: Collection[str] = ()
    ) -> None:
        """`name` is the checkout's name in messages. `named` are the modules that runs name."""
        self._name = name
        self._repository = repository
        self._checkout = checkout
        self.rules = repository.rules(checkout)
        self._named = named
        self._read_bytes: dict[Path, int] = {}
        self.files: set[str] = set()
        """The checkout's files that were loaded, relative to its top."""
        self.missing: set[str] = set()
        """The modules that were asked for, and that the repository has only outside this checkout.
        """
        self.hosts_started = 0
        """How often a host's agent has started with the hook."""

    def write_hook(self, folder: Path) -> None:
        """Create `folder`. Processes that have it first on PYTHONPATH run with the hook."""
        folder.mkdir()
        shutil.copyfile(import_hook.__file__, folder / "sitecustomize.py")
        (folder / import_hook.RULES_FILE).write_text(json.dumps(self.rules), encoding="utf-8")

    def read_logs(self, folder: Path) -> None:
        """Judge what was logged in `folder` since the last call. Raises UsageError."""
        logs = sorted(folder.glob(f"*{import_hook.LOG_SUFFIX}"))
        if not logs:
            raise UsageError(
                f"it is not known which files {self._name} has loaded: {sys.executable} did not "
                "import sitecustomize from PYTHONPATH\nrun the check with a Python that does"
            )
        for log in logs:
            with log.open("rb") as opened:
                opened.seek(self._read_bytes.get(log, 0))
                lines = [line for line in opened if line.endswith(b"\n")]
            self._read_bytes[log] = self._read_bytes.get(log, 0) + sum(map(len, lines))
            for line in lines:
                self.judge(*json.loads(line))

    def judge(self, event: Event, module: str, file: str) -> None:
        """Take one event of the hook into account. Raises UsageError if it shows that the
        checkout's own code cannot be run.
        """
        if event == "host":
            self.hosts_started += 1
        elif event == "ambiguous":
            raise UsageError(
                f"{self._name} has several modules called {module}: {file}\nstart the check in the "
                "project that you mean, or put its folder on PYTHONPATH"
            )
        elif event == "withheld":
            self._judge_withheld(module, file)
        elif self.rules.is_own(file):
            self.files.add(os.path.relpath(file, self.rules.top))
        elif not is_version_module(module):
            self._judge_outside(module, file)

    def _judge_withheld(self, module: str, file: str) -> None:
        """A module that is simply newer or older than the checkout is missing. One that no revision
        has in git was built, and the checkout would run without it or with a substitute.
        """
        rules = self.rules
        if is_inside(file, self._repository.changed_submodules):
            raise UsageError(
                f"{self._name} imports {module} from a submodule that differs between the two "
                f"sides, and submodules are not checked out: {file}\ncheck inside the submodule, "
                f"{_USE_BASELINE}"
            )
        if rules.copies.get(module) == file:
            if not self._repository.has_source(module):
                raise UsageError(
                    f"{self._name} imports {module}, which is only in the installed copy of this "
                    f"repository: {file}\nif it has a source in the repository, install with pip "
                    f"install --editable; if it is generated or compiled, do that and commit it, "
                    f"{_USE_BASELINE}"
                )
        elif is_inside(file, rules.ignored):
            raise UsageError(
                f"{self._name} imports {module}, which is not in git, so that each side cannot "
                f"have its own: {file}\ncommit it, {_USE_BASELINE}"
            )
        if self._is_named(module):
            # Otherwise the run would count as new, and its gates would be left out.
            for file_here in self._checkout.files_named(module):
                raise UsageError(
                    f"{self._name} cannot import {module}, although it has {file_here}\n"
                    "put that module's folder on PYTHONPATH"
                )
        self.missing.add(module)

    def _is_named(self, module: str) -> bool:
        """Return whether a run names this module or one inside it."""
        return any(f"{name}.".startswith(f"{module}.") for name in self._named)

    def _judge_outside(self, module: str, file: str) -> None:
        """A file from outside the checkout must be third-party code."""
        if self.rules.is_other_checkout(file) or self.rules.copies.get(module) == file:
            raise UsageError(
                f"{self._name} has loaded {module} from {file}, which is not its own, so both "
                "sides would run one file\nit is imported while Python starts: remove the .pth "
                "file or the installation that does this"
            )
        if self._is_named(module):
            for namesake in self._repository.namesakes(module):
                raise UsageError(
                    f"{self._name} has loaded {module} from {file}, which may be a copy of the "
                    f"repository's {namesake}, so both sides would run one file\nput the "
                    "repository's folder on PYTHONPATH, or rename one if they are unrelated"
                )

    @contextmanager
    def in_this_process(self) -> Iterator[None]:
        """Import the checkout's modules in this process during the block. Raises UsageError in
        place of the block's own if the reason is that they cannot be imported.
        """
        events: list[tuple[Event, str, str]] = []
        # This process goes on with the emucoll that it has started with.
        copies = {
            name: file
            for name, file in self.rules.copies.items()
            if name.partition(".")[0] not in sys.modules
        }
        finder = CheckoutFinder(self.rules._replace(copies=copies), lambda *e: events.append(e))
        sys.meta_path.insert(0, finder)
        try:
            yield
        except UsageError:
            for event in events:
                if event[0] != "loaded":
                    self.judge(*event)
            raise
        finally:
            sys.meta_path.remove(finder)
