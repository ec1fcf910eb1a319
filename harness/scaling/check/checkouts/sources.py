"""Finds out which Python modules belong to a repository, where each checkout has them, and which
installed distributions are copies of them. The answer is the rules of `import_hook`.

Nothing is imported or built here: the evidence is git's list of files and pip's records.
"""

import json
import os
import re
import sys
import sysconfig
import tomllib
from collections.abc import Iterator, Sequence
from importlib import metadata
from pathlib import Path, PurePosixPath
from urllib.parse import unquote, urlparse

from emucoll.harness.scaling.check.checkouts.diff import has_changed
from emucoll.harness.scaling.check.checkouts.git import list_files, list_submodules
from emucoll.harness.scaling.check.checkouts.import_hook import Rules, is_inside
from emucoll.source_files import installation_folders

_PROJECT_FILES = ("pyproject.toml", "setup.cfg", "setup.py")
_SOURCE_FOLDERS = ("src", "lib", "python")
"""The folders in which projects usually keep their packages, besides the project's own folder."""
_VENDOR_FOLDERS = {"third_party", "third-party", "thirdparty", "vendor", "vendored", "_vendor"}
"""Projects below such a folder are other people's, unless pip has installed them from there."""
_FILES_WITHOUT_GIT = (*_PROJECT_FILES, "*.py", "*/__init__.py", "src/**/*.py")
"""The files that count in a folder that is not in a repository. It may be a home folder, so it is
not searched as a whole.
"""
_MODULE_FILE = re.compile(r"(?P<module>(\w+/)*?\w+)(/__init__)?(\.py|(\.[\w-]+)?\.so)")
_NAME_IN_SETUP = re.compile(r"""\bname\s*=\s*["']?(?P<name>[\w.-]+)["']?\s*[,)\n]""")


class Checkout:
    """The Python files and the projects of one checkout. Paths are relative to its top."""

    def __init__(self, top: Path, folder: Path, revision: str | None) -> None:
        """List the checkout's Python and project files, and index its modules.

        `top` is its top folder, and `folder` the one in which commands start. `revision` is None
        outside a git repository.
        """
        self.top = top.resolve()
        self.folder = PurePosixPath(folder.resolve().relative_to(self.top))
        self.revision = revision
        if revision is None:
            # This may be a whole home folder, so only the usual places are searched.
            matches = (file for pattern in _FILES_WITHOUT_GIT for file in top.glob(pattern))
            listed = [str(file.relative_to(top)) for file in matches]
        else:
            patterns = "*.py", "*pyproject.toml", "*setup.cfg"
            # These are the tracked files, and the untracked ones that git does not ignore.
            listed = list_files(top, "--cached", "--others", "--exclude-standard", "--", *patterns)
        # Leave out packages of a virtual environment, and tracked files that were deleted.
        self.files = {
            PurePosixPath(file)
            for file in listed
            if "site-packages/" not in file and (top / file).is_file()
        }
        self.projects = {file.parent for file in self.files if file.name in _PROJECT_FILES}
        self._modules_by_root: dict[PurePosixPath, dict[str, PurePosixPath]] = {}
        """For each folder that could be on sys.path, the files of its outermost modules by name."""
        for file in self.files:
            if file.suffix == ".py":
                for root, name in self._import_names(file):
                    modules = self._modules_by_root.setdefault(root, {})
                    if name not in modules or file.stem == "__init__":  # a package hides a module
                        modules[name] = file

    def _import_names(self, file: PurePosixPath) -> Iterator[tuple[PurePosixPath, str]]:
        """Yield each folder from which `file` could be imported as an outermost module or package,
        with the name that it would have: for `src/a/b.py` without any `__init__.py`, these are
        (`src/a`, `b`), (`src`, `a.b`) and (`.`, `src.a.b`).
        """
        module = file.parent if file.stem == "__init__" else file.with_suffix("")
        for root in module.parents:
            parts = module.parts[len(root.parts) :]
            if not parts[0].isidentifier():  # no import can name it, from here or further up
                return
            is_package = root / "__init__.py" in self.files
            # A package's folder is not on sys.path, unless it is also a project or a source folder.
            if not is_package or root in self.projects or self.is_source_folder(root):
                yield root, ".".join(parts)
            if is_package:  # from further up, the package would be the outermost
                return

    def is_source_folder(self, root: PurePosixPath) -> bool:
        """Return whether `root` certainly holds the repository's own modules: it is the folder
        where commands start (`self.folder`), or the `src` of that folder, of one above it, or of a
        project.
        """
        may_have_src = {*self.projects, self.folder, *self.folder.parents}
        return root == self.folder or (root.name == "src" and root.parent in may_have_src)

    def modules_in(self, root: PurePosixPath) -> dict[str, PurePosixPath]:
        """Return the outermost modules and packages that Python would find in a folder."""
        return self._modules_by_root.get(root, {})

    def files_named(self, module: str, below: PurePosixPath | None = None) -> list[PurePosixPath]:
        """Return the files that could be imported as this outermost module, optionally only from
        `below` a folder. Those nearest the top come first, and copies in a `build` folder last.
        """
        files = [
            modules[module]
            for root, modules in self._modules_by_root.items()
            if module in modules and (below is None or root.is_relative_to(below))
        ]
        return sorted(files, key=lambda file: ("build" in file.parts, len(file.parts), file))

    def unvendored_projects(self) -> set[PurePosixPath]:
        """Return the folders of the projects that are not vendored. A vendored project counts as
        the user's own if it contains `self.folder`, the working directory of the checked runs.
        """
        return {
            project
            for project in self.projects
            if _VENDOR_FOLDERS.isdisjoint(project.parts) or self.folder.is_relative_to(project)
        }

    def project_name(self, project: PurePosixPath) -> str | None:
        """Return the name of the distribution that a project builds, from the first of
        pyproject.toml, setup.cfg and setup.py that states it; None if none does.
        """
        for file in _PROJECT_FILES:
            try:
                text = (self.top / project / file).read_text(encoding="utf-8")
                if file == "pyproject.toml":
                    content = tomllib.loads(text)
                    table = content.get("project") or content["tool"]["poetry"]
                    return _normalize_name(table["name"])
            except OSError, ValueError, KeyError, TypeError:
                continue  # the file is missing or malformed, or has no name
            # The setup files are only searched for `name = …`, and never executed.
            if (match := _NAME_IN_SETUP.search(text)) is not None:
                return _normalize_name(match["name"])
        return None


class Repository:
    """The working tree, the checkouts that are compared, and what is installed of them."""

    def __init__(self, working_tree: Checkout, checkouts: Sequence[Checkout]) -> None:
        """Find out which folders and installed modules are the repository's own code, and which are
        third-party code that all `checkouts` share.
        """
        self._working_tree = working_tree
        self._checkouts = list(dict.fromkeys([working_tree, *checkouts]))
        self._copy_files: dict[str, str] = {}
        """The files of the modules that pip has installed from this repository, by name."""
        self._installed_from: dict[str, PurePosixPath] = {}
        """The project from which each module in `_copy_files` was installed."""
        self._third_party: set[str] = set()
        """The names of all other installed modules."""
        unchanged_submodules, self.changed_submodules = self._split_submodules()
        self._shared_folders = [*self._find_virtual_environments(), *unchanged_submodules]
        self._ignored = self._ignored_paths()
        self._read_distributions()

    def rules(self, checkout: Checkout) -> Rules:
        """Return the rules that tell the import hook where one checkout's modules are. A module
        that only the other checkouts have is listed without a file, so that the hook does not load
        it from elsewhere.
        """
        sources, fallbacks = self._find_modules(checkout)
        for other in self._checkouts:
            if other is not checkout:
                other_sources, _ = self._find_modules(other)
                for name in other_sources.keys() - self._third_party:
                    # The name is the repository's, so a fallback file here becomes its source.
                    sources.setdefault(name, fallbacks.get(name, []))
        top = str(checkout.top)
        return Rules(
            top=top,
            working_tree=str(self._working_tree.top),
            # A shared folder that contains the checkout would make all of it third-party code.
            shared=[path for path in self._shared_folders if not is_inside(top, [path])],
            ignored=self._ignored,
            sources=sources,
            fallbacks=fallbacks,
            copies=self._copy_files,
        )

    def files_named(self, module: str) -> list[PurePosixPath]:
        """Return the files of all checkouts that could be imported under this name."""
        return [file for checkout in self._checkouts for file in checkout.files_named(module)]

    def has_source(self, module: str) -> bool:
        """Return whether any checkout has a Python file whose path ends like this module's name."""
        stem = module.replace(".", "/")
        return any(
            file.match(f"{stem}.py") or file.match(f"{stem}/__init__.py")
            for checkout in self._checkouts
            for file in checkout.files
        )

    def _find_modules(
        self, checkout: Checkout
    ) -> tuple[dict[str, list[str]], dict[str, list[str]]]:
        """Return the files of a checkout's outermost modules, by name: `sources`, which are
        certainly the repository's, and `fallbacks`, which are used only if Python finds no other
        module of that name.
        """
        sources: dict[str, list[str]] = {}
        fallbacks: dict[str, list[str]] = {}
        for name, project in self._installed_from.items():  # what pip has installed from here
            if files := checkout.files_named(name, below=project):
                sources[name] = [str(checkout.top / files[0])]  # the likeliest comes first
        projects = checkout.unvendored_projects()
        enclosing = [checkout.folder, *checkout.folder.parents]
        # The projects around the starting folder come first, the innermost first. Among all others
        # there is no order, so a name that two of them have is ambiguous.
        for group in [*([folder] for folder in enclosing), sorted(projects.difference(enclosing))]:
            taken = sources.keys() | sys.stdlib_module_names
            # Modules may be in the folder itself, or in its src, lib or python.
            roots = [folder / name for folder in group for name in ("", *_SOURCE_FOLDERS)]
            for root in roots:
                is_source_folder = checkout.is_source_folder(root)
                if not is_source_folder and projects.isdisjoint((root, root.parent)):
                    continue  # nothing suggests that this folder is ever on sys.path
                for name, file in checkout.modules_in(root).items():
                    if name in taken or is_inside(str(checkout.top / file), self._shared_folders):
                        continue
                    # Outside a source folder, only a package is certain, and only if no installed
                    # third-party module has its name.
                    is_own_package = file.stem == "__init__" and name not in self._third_party
                    if is_source_folder or is_own_package:
                        sources.setdefault(name, []).append(str(checkout.top / file))
                    elif "." not in name:  # not inside a namespace package
                        fallbacks.setdefault(name, []).append(str(checkout.top / file))
        # Python looks in the starting folder first, whatever else has the name.
        for name, file in checkout.modules_in(checkout.folder).items():
            if name in sources:
                sources[name] = [str(checkout.top / file)]
        return sources, fallbacks

    def _read_distributions(self) -> None:
        """Sort the modules of all installed distributions into copies of the repository's and
        third-party ones. A distribution is a copy if pip installed it from one of the repository's
        projects, or if it has the name of one.
        """
        # The working tree is the first checkout. In reverse order, its projects win.
        projects_by_name = {
            name: project
            for checkout in reversed(self._checkouts)
            for project in checkout.unvendored_projects()
            if (name := checkout.project_name(project)) is not None
        }
        for distribution in metadata.distributions():
            # RECORD is pip's CSV list of the installed files, with the path in the first column.
            record = distribution.read_text("RECORD") or ""
            matches = (_MODULE_FILE.fullmatch(row.split(",")[0]) for row in record.splitlines())
            module_files = {
                match["module"].replace("/", "."): match[0] for match in matches if match
            }
            project = self._source_project(distribution)
            if project is None and record:  # without RECORD, it has installed no files
                project = projects_by_name.get(_normalize_name(distribution.name or ""))
            if project is None:
                self._third_party.update(module_files)
                self._third_party.update((distribution.read_text("top_level.txt") or "").split())
                continue
            for name, file in module_files.items():
                if not _is_editable_helper(distribution, file):
                    self._copy_files[name] = os.path.realpath(str(distribution.locate_file(file)))
                    self._installed_from[name] = project

    def _source_project(self, distribution: metadata.Distribution) -> PurePosixPath | None:
        """Return the folder, relative to the repository's top, from which pip has installed a
        distribution; None unless that is one of the repository's projects.
        """
        url = urlparse(str(_direct_url(distribution).get("url", "")))
        source, top = Path(os.path.realpath(unquote(url.path))), self._working_tree.top
        if url.scheme != "file" or not source.is_relative_to(top):
            return None
        project = PurePosixPath(source.relative_to(top))
        is_known = any(project in checkout.projects for checkout in self._checkouts)
        # The checkouts do not list the projects in submodules. One in a submodule that differs
        # between them is code under test too.
        return project if is_known or is_inside(str(source), self.changed_submodules) else None

    def _find_virtual_environments(self) -> list[str]:
        """Return the folders inside the working tree into which packages are installed, such as a
        `.venv`.
        """
        tree = self._working_tree
        folders = [sys.prefix, sys.base_prefix, *map(sysconfig.get_path, ("stdlib", "purelib"))]
        folders += map(str, installation_folders())
        resolved = {Path(folder).resolve() for folder in folders}
        inside = [folder for folder in resolved if tree.top in folder.parents]
        # A folder whose Python files are in git holds the repository's own code.
        return [
            str(folder)
            for folder in sorted(inside)
            if tree.revision is None or not list_files(tree.top, "--", f"{folder}/*.py")
        ]

    def _split_submodules(self) -> tuple[list[str], list[str]]:
        """Return the submodules that are the same in all checkouts, and those that are not. The
        former count as third-party code, which may be installed from the working tree.
        """
        tree = self._working_tree
        if tree.revision is None:
            return [], []
        other_checkouts = self._checkouts[1:]  # the first is the working tree
        commits = [other.revision for other in other_checkouts if other.revision]
        unchanged: list[str] = []
        changed: list[str] = []
        for submodule in list_submodules(tree.top):
            differs = any(has_changed(tree.top, submodule, commit) for commit in commits)
            (changed if differs else unchanged).append(str(submodule))
        return unchanged, changed

    def _ignored_paths(self) -> list[str]:
        """Return the working tree's folders and module files that git ignores."""
        tree = self._working_tree
        if tree.revision is None:  # not a git repository
            return []
        listed = list_files(tree.top, "--others", "--ignored", "--exclude-standard", "--directory")
        return [
            str(tree.top / path)
            for path in listed
            if path.endswith(("/", ".py", ".pyc", ".so")) and "__pycache__" not in path
        ]


def _direct_url(distribution: metadata.Distribution) -> dict[str, object]:
    """Return pip's record of where a distribution came from (PEP 610); empty for an index."""
    try:
        return dict(json.loads(distribution.read_text("direct_url.json") or "{}"))
    except ValueError, TypeError:
        return {}


def _is_editable_helper(distribution: metadata.Distribution, file: str) -> bool:
    """Return whether a file is the generated module, such as `__editable___x_finder.py`, by which
    an editable installation finds its sources.
    """
    if not re.fullmatch(r"_\w+\.py", file):
        return False
    info = _direct_url(distribution).get("dir_info")
    return isinstance(info, dict) and bool(info.get("editable"))


def _normalize_name(name: str) -> str:
    """Return a distribution's name in the form in which names are compared (PEP 503)."""
    return re.sub(r"[-_.]+", "-", name).lower()
