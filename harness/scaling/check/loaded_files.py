"""Puts `import_hook` into the processes of one checkout, reads from its logs which files they have
loaded, and stops the check if these were not the checkout's code.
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
        self,
        name: str,
        repository: Repository,
        checkout: Checkout,
        user_modules: Collection[str] = (),
    ) -> None:
        """`name` is the checkout's name in messages. `user_modules` are the modules that the runs
        name for their formations, AllGathers and plans.
        """
        self._name = name
        self._repository = repository
        self._checkout = checkout
        self.rules = repository.rules(checkout)
        self._user_modules = user_modules
        self._read_bytes: dict[Path, int] = {}
        self.files: set[str] = set()
        """The checkout's files that were loaded, relative to its top."""
        self.missing: set[str] = set()
        """The modules that could not be imported because they are only outside this checkout."""
        self.hosts_started = 0
        """How often a host's agent has started with the hook."""

    def write_hook(self, folder: Path) -> None:
        """Create `folder`. Processes that have it first on PYTHONPATH run with the hook."""
        folder.mkdir()
        shutil.copyfile(import_hook.__file__, folder / "sitecustomize.py")
        (folder / import_hook.RULES_FILE).write_text(json.dumps(self.rules), encoding="utf-8")

    def read_logs(self, folder: Path) -> None:
        """Record the complete lines that the import hook has logged in `folder` since the last
        call. Raises UsageError if there is no log, or if it shows that the wrong code was loaded.
        """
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
                self.record(*json.loads(line))

    def record(self, event: Event, module: str, file: str) -> None:
        """Record one event of the import hook. Raises UsageError if it shows that the checkout's
        own code cannot be run.
        """
        if event == "host":
            self.hosts_started += 1
        elif event == "ambiguous":
            raise UsageError(
                f"{self._name} has several modules called {module}: {file}\nstart the check in the "
                "project that you mean, or put its folder on PYTHONPATH"
            )
        elif event == "withheld":
            self._check_withheld(module, file)
        elif self.rules.is_in_checkout(file):
            self.files.add(os.path.relpath(file, self.rules.top))
        elif not is_version_module(module):
            self._check_third_party(module, file)

    def _check_withheld(self, module: str, file: str) -> None:
        """Note that the checkout lacks `module`, whose `file` exists only outside it. That is fine
        for a module that is newer or older than the checkout. Raises UsageError if the file is
        generated or in a changed submodule: the comparison would not be valid without it.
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
        if self._is_user_module(module) and (candidates := self._checkout.files_named(module)):
            # Otherwise the run would count as new, and its gates would be left out.
            raise UsageError(
                f"{self._name} cannot import {module}, although it has {candidates[0]}\n"
                "put that module's folder on PYTHONPATH"
            )
        # The fork server tries the harness modules of every layout, so some are always missing.
        if not module.startswith("emucoll.harness."):
            self.missing.add(module)

    def _is_user_module(self, module: str) -> bool:
        """Return whether a run names this module, or one inside it, for its algorithm."""
        return any(f"{name}.".startswith(f"{module}.") for name in self._user_modules)

    def _check_third_party(self, module: str, file: str) -> None:
        """Raise UsageError if a module that was loaded from outside the checkout is not third-party
        code, but the repository's: then both sides would run the same file.
        """
        if self.rules.is_in_other_checkout(file) or self.rules.copies.get(module) == file:
            raise UsageError(
                f"{self._name} has loaded {module} from {file}, which is not its own, so both "
                "sides would run one file\nit is imported while Python starts: remove the .pth "
                "file or the installation that does this"
            )
        if self._is_user_module(module) and (originals := self._repository.files_named(module)):
            raise UsageError(
                f"{self._name} has loaded {module} from {file}, which may be a copy of the "
                f"repository's {originals[0]}, so both sides would run one file\nput the "
                "repository's folder on PYTHONPATH, or rename one if they are unrelated"
            )

    @contextmanager
    def in_this_process(self) -> Iterator[None]:
        """Make this process import the checkout's modules during the block. If the block raises
        UsageError because the hook withheld one of them, raise an error that explains this instead.
        """
        events: list[tuple[Event, str, str]] = []
        # This process goes on with the emucoll that it has started with.
        copies = {
            name: file
            for name, file in self.rules.copies.items()
            if name.partition(".")[0] not in sys.modules
        }
        finder = CheckoutFinder(
            self.rules._replace(copies=copies), lambda *event: events.append(event)
        )
        sys.meta_path.insert(0, finder)
        try:
            yield
        except UsageError:
            for kind, module, file in events:
                if kind != "loaded":
                    self.record(kind, module, file)
            raise
        finally:
            sys.meta_path.remove(finder)
