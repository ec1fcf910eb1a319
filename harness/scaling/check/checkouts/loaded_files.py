"""Puts `import_hook` into the processes of one checkout, reads from its logs which files they have
loaded, and stops the check if these were not the checkout's code.
"""

import json
import os
import re
import shutil
import sys
from collections.abc import Collection, Iterator
from contextlib import contextmanager, suppress
from pathlib import Path

from emucoll.errors import UsageError
from emucoll.harness.runtime.layer.journal import Journal
from emucoll.harness.runtime.script.import_cache import INPUTS_JOURNAL
from emucoll.harness.scaling.check.checkouts import import_hook
from emucoll.harness.scaling.check.checkouts.import_hook import (
    CheckoutFinder,
    Event,
    is_inside,
    is_version_module,
)
from emucoll.harness.scaling.check.checkouts.sources import Checkout, Repository

_NOT_EDITED = re.compile(r"/(site-packages|dist-packages|lib/python[\d.]+)/")
_OWN_MODULES = ("emucoll", "harness", "sitecustomize")
_USE_BASELINE = (
    "Alternatively, build the base yourself, save a baseline there with `emucoll check --update`, "
    "and check against that baseline."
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
        name for their programs, formations, AllGathers and plans.
        """
        self._name = name
        self._repository = repository
        self._checkout = checkout
        self.rules = repository.rules(checkout)
        self._user_modules = user_modules
        self._log_offsets: dict[Path, int] = {}
        self.files: set[str] = set()
        """The checkout's files that were loaded, relative to its top."""
        self.outside_inputs: set[str] = set()
        """The paths outside the checkout that were imported, or that a script has looked at.
        Those of Python and of installed packages are left out.
        """
        self.read_by_script: set[str] = set()
        """The checkout's files that a script has read through Python, relative to its top."""
        self.missing: set[str] = set()
        """The modules that could not be imported because they are only outside this checkout."""
        self.hosts_started = 0
        """How often a host's agent has started with the hook."""

    def write_hook(self, folder: Path) -> None:
        """Create `folder` with the import hook and its rules. Processes that have the folder first
        on PYTHONPATH run with the hook, since Python imports `sitecustomize` when it starts.
        """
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
                f"emucoll cannot tell which files {self._name} loaded, because {sys.executable} "
                "did not import sitecustomize from PYTHONPATH\n"
                "Run the check with a Python that imports it."
            )
        for log in logs:
            with log.open("rb") as opened:
                opened.seek(self._log_offsets.get(log, 0))
                # A line that is still being written is left for the next call.
                lines = [line for line in opened if line.endswith(b"\n")]
            self._log_offsets[log] = self._log_offsets.get(log, 0) + sum(map(len, lines))
            for line in lines:
                self.record(*json.loads(line))
        with suppress(FileNotFoundError):
            for record in Journal(str(folder / INPUTS_JOURNAL)).records():
                if not self.rules.is_in_checkout(record.path):
                    self.outside_inputs.add(record.path)
                elif record.kind == "read":
                    self.read_by_script.add(os.path.relpath(record.path, self.rules.top))

    def record(self, event: Event, module: str, file: str) -> None:
        """Record one event of the import hook. Raises UsageError if it shows that the checkout's
        own code cannot be run.
        """
        if event == "host":  # emucoll has started with the hook on a launcher's host
            self.hosts_started += 1
        elif event == "ambiguous":  # `file` lists all candidates
            raise UsageError(
                f"{self._name} has several modules called {module}: {file}\nStart the check in the "
                "project that you mean, or put its folder on PYTHONPATH."
            )
        elif event == "withheld":  # the hook refused to load it from outside the checkout
            self._record_missing_module(module, file)
        # The remaining event is "loaded".
        elif self.rules.is_in_checkout(file):
            self.files.add(os.path.relpath(file, self.rules.top))
        elif self._is_borrowed(file):
            self.files.add(os.path.relpath(file, self.rules.working_tree))
        elif not is_version_module(module):  # all checkouts may share a generated _version.py
            self._check_third_party(module, file)
            if not _NOT_EDITED.search(file) and module.partition(".")[0] not in _OWN_MODULES:
                self.outside_inputs.add(file)

    def _is_borrowed(self, file: str) -> bool:
        """Return whether the checkout has a link to this ignored file. See `borrowed_files`."""
        rules = self.rules
        counterpart = rules.top + file.removeprefix(rules.working_tree)
        is_users = is_inside(file, rules.ignored) and not is_inside(file, rules.shared)
        return is_users and os.path.realpath(counterpart) == file

    def record_script(self, file: str) -> None:
        """Record the real path of a script that has run. Raises UsageError if it is the working
        tree's, although another checkout was to run.
        """
        if self.rules.is_in_other_checkout(file):
            raise UsageError(
                f"the script of {self._name} is a link to {file}, so both sides would run the "
                "same file\nName that file itself."
            )
        self.record("loaded", "__main__", file)

    def _record_missing_module(self, module: str, file: str) -> None:
        """Note that the checkout lacks `module`, whose `file` exists only outside it. That is fine
        if the module was added or removed by another revision.

        Raises UsageError if the comparison would not be valid without the module: if it is in a
        changed submodule, is generated and not in git, or is the user's algorithm in a folder that
        Python does not search.
        """
        rules = self.rules
        if is_inside(file, self._repository.changed_submodules):
            raise UsageError(
                f"{self._name} imports {module} from a submodule that differs between the two "
                f"sides, and has no version of its own: {file}\nRun `git fetch` in the submodule "
                f"if it lacks the base's commit, or run the check there. {_USE_BASELINE}"
            )
        is_installed_copy = rules.copies.get(module) == file
        if is_installed_copy:
            if not self._repository.has_source(module):
                raise UsageError(
                    f"{self._name} imports {module}, which is only in the installed copy of this "
                    f"repository: {file}\nInstall the repository with `pip install --editable`, "
                    f"which builds such modules within it. {_USE_BASELINE}"
                )
        elif is_inside(file, rules.ignored):  # ignored by git
            raise UsageError(
                f"{self._name} imports {module}, which is not in git, so the two sides cannot "
                f"each have their own version: {file}\nCommit the module. {_USE_BASELINE}"
            )
        if self._is_user_module(module) and (candidates := self._checkout.files_named(module)):
            # Without this error, the algorithm would seem to be missing from this revision, and
            # the gates of its runs would be skipped.
            raise UsageError(
                f"{self._name} cannot import {module}, although it has {candidates[0]}\n"
                "Put that module's folder on PYTHONPATH."
            )
        # The fork server tries to preload emucoll's modules under both their old and their new
        # names, so some of those are always missing.
        if not module.startswith(("emucoll.harness.", "emucoll.torch_checkout")):
            self.missing.add(module)

    def _is_user_module(self, module: str) -> bool:
        """Return whether `module` holds a user's algorithm that a run names, or is a package above
        such a module.
        """
        return any(f"{name}.".startswith(f"{module}.") for name in self._user_modules)

    def _check_third_party(self, module: str, file: str) -> None:
        """Raise UsageError if a module that was loaded from outside the checkout is not third-party
        code, but the repository's: then both sides would run the same file.
        """
        is_installed_copy = self.rules.copies.get(module) == file
        # The hook redirects such imports, so this one came before the hook was installed.
        if self.rules.is_in_other_checkout(file) or is_installed_copy:
            raise UsageError(
                f"{self._name} loaded {module} from {file}, which is outside its checkout, so both "
                "sides would run the same file\nThe module is imported while Python starts. Remove "
                "the .pth file or the installed package that imports it."
            )
        if self._is_user_module(module) and (originals := self._repository.files_named(module)):
            raise UsageError(
                f"{self._name} loaded {module} from {file}, which may be a copy of the "
                f"repository's {originals[0]}, so both sides would run the same file\nPut the "
                "repository's folder on PYTHONPATH. If the two files are unrelated, rename one."
            )

    @contextmanager
    def in_this_process(self) -> Iterator[None]:
        """Make this process import the checkout's modules during the block. If the block raises
        UsageError because the hook withheld one of them, raise an error that explains this instead.
        """
        events: list[tuple[Event, str, str]] = []
        # The hook blocks installed copies of the repository's modules. Exempt the packages that
        # are already imported, such as emucoll itself, which must go on working.
        copies = {
            name: file
            for name, file in self.rules.copies.items()
            if name.partition(".")[0] not in sys.modules
        }
        finder = CheckoutFinder(
            self.rules._replace(copies=copies), log=lambda *event: events.append(event)
        )
        sys.meta_path.insert(0, finder)
        try:
            yield
        except UsageError:
            for kind, module, file in events:
                if kind != "loaded":
                    self.record(kind, module, file)  # may raise the more precise error
            raise
        finally:
            sys.meta_path.remove(finder)
