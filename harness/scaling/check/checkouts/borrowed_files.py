"""Gives the base those files of the working tree that it needs, but that git does not have.

Both sides then have the same version of these files, which the verdict has to say.
"""

import itertools
import os
import re
import shutil
from collections.abc import Iterator
from pathlib import Path

from emucoll import torch_checkout
from emucoll.errors import ErrorCode, UsageError
from emucoll.harness.formatting import name_some
from emucoll.harness.scaling.check.checkouts.builds import named_files
from emucoll.harness.scaling.check.checkouts.diff import PROSE_ENDINGS, FileDiff, has_changed
from emucoll.harness.scaling.check.checkouts.git import (
    has_commit,
    list_files,
    list_submodules,
    nested_checkouts,
)
from emucoll.harness.scaling.check.checkouts.import_hook import VERSION_MODULES, is_inside
from emucoll.harness.scaling.check.checkouts.worktrees import Tree
from emucoll.harness.scaling.check.spec import CheckSpec

_CODE = re.compile(r"\.(py|so(\.\d+)*)$")
_BUILD_SCRIPT = re.compile(r"(\.(sh|bash|py|mk|cmake)|^\w+)$")
_NOT_BUILT = re.compile(r"(^|/)(\.|(tests?|docs?|examples?|benchmarks?)/)")
"""Matches hidden paths, and the folders from which a package is not built."""
_GENERATOR = re.compile(r"(^|[/_])(setup|build|(code|torch)?gen)[/_.]")
"""Matches the Python files that build others. Most that no run imports are ordinary code."""
_MAX_COPIED_BYTES = 64 << 20
"""The private layer of scripts copies no larger file either."""


class BorrowedFiles:
    """What the base of one check has got from the working tree. Paths are relative to the top."""

    def __init__(self, spec: CheckSpec, here: Tree, base: Tree, diffs: list[FileDiff]) -> None:
        """Copy the files into the base. Raises UsageError if PyTorch lacks its binaries."""
        self._here, self._base, self._diffs = here, base, diffs
        self._tracked = set(list_files(here.top))
        self._check_file = os.path.relpath(here.folder / spec.file, here.top)
        self._has_library = False
        self._build_scripts = self._lend(_build_scripts(spec, here))
        self._drivers: list[str] = []
        self._generated: list[str] = []
        self._uses_wheel = False
        if any(run.rules.is_built for run in spec.runs):
            return  # the base must not find the candidate's objects, or it would not build its own
        if spec.has_default_gates:  # a check file may list new code beside old
            self._drivers = self._lend(self._find_drivers(spec))
        self._lend(self._find_generated_in_submodules())
        self._has_library = False  # the change cannot be a source of those libraries
        self._generated = self._lend(self._find_generated(here.top))
        self._uses_wheel = torch_checkout.is_unbuilt(here.top / "torch")
        if self._uses_wheel:
            try:
                for tree in (here, base):
                    torch_checkout.find_wheel(tree.top / "torch")
            except (ImportError, OSError) as error:
                raise UsageError(str(error), error_code=ErrorCode.IMPORT_FAILED) from None

    def changes(self) -> list[FileDiff]:
        """Return the differences that are left between the two sides."""
        shared = {self._here.top / name for name in self.scripts}
        return [diff for diff in self._diffs if diff.new not in shared]

    def _find_drivers(self, spec: CheckSpec) -> Iterator[Path]:
        """Yield the files that the runs name, unless one may be the successor of a removed file."""
        workload, folder = spec.runs[0].workload, self._here.folder
        files = [folder / f"{name.replace('.', '/')}.py" for name in workload.user_modules]
        if workload.source_file is not None:
            files.append((folder / workload.source_file).resolve())
        renamed = {diff.new for diff in self._diffs if diff.old is not None}
        with_removals = {
            self._here.top / diff.old.parent.relative_to(self._base.top)
            for diff in self._diffs
            if diff.new is None and diff.old is not None and diff.old.suffix == ".py"
        }
        return (file for file in files if file not in renamed and file.parent not in with_removals)

    def _find_generated(self, top: Path) -> Iterator[Path]:
        """Yield the ignored modules and packages, and all that is ignored within a package. `top`
        is the working tree or one of its submodules.
        """
        tracked, in_base = set(list_files(top)), self._base.top / top.relative_to(self._here.top)
        for name in list_files(top, "--others", "--ignored", "--exclude-standard", "--directory"):
            path = top / name
            if path.name == "__pycache__" or not (in_base / name).parent.is_dir():
                continue
            is_module = _CODE.search(name) or (path / "__init__.py").exists()
            is_in_package = any(f"{folder}/__init__.py" in tracked for folder in Path(name).parents)
            if is_module or (is_in_package and not _is_bulk_data(path)):
                yield path

    def _find_generated_in_submodules(self) -> Iterator[Path]:
        """Yield the same for the unchanged submodules, which would generate the same files in the
        base.
        """
        top, revision = self._here.top, self._base.revision
        assert revision is not None
        for submodule in list_submodules(top):
            if has_commit(submodule, "HEAD") and not has_changed(top, submodule, revision):
                for checkout in nested_checkouts(submodule):
                    yield from self._find_generated(checkout)

    def _lend(self, paths: Iterator[Path]) -> list[str]:
        """Copy those paths that git and the base both lack, and return their names."""
        names = []
        for path in paths:
            name = os.path.relpath(path, self._here.top)
            copy = self._base.top / name
            is_outside = not path.is_relative_to(self._here.top)
            if is_outside or name in self._tracked or not path.exists() or os.path.lexists(copy):
                continue
            try:
                copy.parent.mkdir(parents=True, exist_ok=True)
                self._copy(path, copy)
            except OSError as error:
                raise UsageError(f"cannot copy {name} for the base: {error.strerror}") from None
            names.append(name)
        return names

    def _copy(self, path: Path, copy: Path) -> None:
        """Copy a file or a folder, so that the base can neither see nor change the user's own."""
        self._has_library |= ".so" in path.suffixes
        if path.is_symlink():
            target = original = Path(os.path.realpath(path))  # `resolve` raises for a loop
            if target.is_relative_to(self._here.top):  # each side has its own version of that
                target = self._base.top / target.relative_to(self._here.top)
                if not list_files(self._here.top, "--", str(original)):
                    self._lend(iter([original]))
            copy.symlink_to(target)
        elif path.is_dir():
            copy.mkdir()
            for entry in path.iterdir():
                if entry.name != "__pycache__" and not os.path.lexists(copy / entry.name):
                    self._copy(entry, copy / entry.name)
        elif path.is_file() and path.stat().st_size <= _MAX_COPIED_BYTES:
            shutil.copy2(path, copy)
        elif _CODE.search(path.name):  # a large library, which is only read
            copy.symlink_to(path)

    @property
    def scripts(self) -> list[str]:
        """The drivers and the build scripts that both sides share."""
        return [*self._drivers, *self._build_scripts]

    def describe(self) -> Iterator[str]:
        """Say what was not compared."""
        if self.scripts:
            names = name_some(self.scripts)
            yield f"Both sides ran the working tree's {names}, which git does not have."
        if self._generated:
            yield (
                f"The base got {name_some(self._generated)} from the candidate, because git "
                "ignores such files. A change to them is not compared."
            )
        if self._uses_wheel:
            yield "Both sides ran with the binaries of the installed PyTorch."

    def runs_only_driver(self, loaded: set[str]) -> bool:
        """Return whether git has none of the files `loaded`, which the candidate has imported."""
        return bool(self._drivers and loaded) and loaded.isdisjoint(self._tracked)

    def unbuilt_sources(self, loaded: set[str]) -> list[str]:
        """Return the changed files from which code may be generated that both sides have shared."""
        if not (self._uses_wheel or self._may_have_run_generated(loaded)):
            return []
        return [name for name in self._changed_names() if self._may_be_built(name, loaded)]

    def _changed_names(self) -> Iterator[str]:
        """Yield the files that differ, but no new Python, which matters only once it is used."""
        for diff in self._diffs:
            if diff.old is not None:
                yield os.path.relpath(diff.old, self._base.top)
            elif diff.new is not None and diff.new.suffix != ".py":  # a build may use a wildcard
                yield os.path.relpath(diff.new, self._here.top)

    def _may_be_built(self, name: str, loaded: set[str]) -> bool:
        """Return whether generated code may depend on a file. Builds read files of any kind."""
        if name.endswith(PROSE_ENDINGS) or _NOT_BUILT.search(name) or name == self._check_file:
            return False
        if not name.endswith(".py"):
            return True
        return name not in loaded and _GENERATOR.search(name) is not None

    def _may_have_run_generated(self, loaded: set[str]) -> bool:
        """A library counts even if it was not imported, since `ctypes` loads it unnoticed."""
        return self._has_library or any(
            is_inside(file, self._generated) and Path(file).stem not in VERSION_MODULES
            for file in loaded
        )


def _build_scripts(spec: CheckSpec, here: Tree) -> Iterator[Path]:
    for command in dict.fromkeys(run.build for run in spec.runs if run.build):
        for file in named_files(command, here.folder):
            if _BUILD_SCRIPT.search(file.name):
                yield file


def _is_bulk_data(path: Path) -> bool:
    """Return whether a file or a folder is too large to copy, before any code shows up in it."""
    size = 0
    for entry in itertools.chain([path], () if path.is_symlink() else path.rglob("*")):
        if _CODE.search(entry.name):
            return False
        size += entry.lstat().st_blocks * 512
        if size > _MAX_COPIED_BYTES:
            return True
    return False
