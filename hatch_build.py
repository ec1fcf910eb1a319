"""The build hook that makes one package of the folders emucoll, harness and profiles.

In a checkout, emucoll/harness and emucoll/profiles are symbolic links to the folders beside
emucoll. An sdist has no links, and a ZIP archive or git's `core.symlinks=false` turns them into
small text files. So a wheel takes its files from the folders themselves, and lost links are
restored.
"""

from pathlib import Path
from typing import Any

from hatchling.builders.hooks.plugin.interface import BuildHookInterface

PACKAGE = "emucoll"
SUBPACKAGES = ("harness", "profiles")


class SubpackageHook(BuildHookInterface):  # type: ignore[type-arg]
    """Puts harness and profiles into the package emucoll, with or without the links."""

    def initialize(self, version: str, build_data: dict[str, Any]) -> None:
        """Prepare a wheel. `version` is "editable" for `pip install -e`."""
        root, is_editable = Path(self.root), version == "editable"
        for name in SUBPACKAGES:
            if not (root / name / "__init__.py").is_file():
                raise SystemExit(
                    f"emucoll cannot be built: {root / name / '__init__.py'} is missing. "
                    "Build it from a complete copy of the sources."
                )
            # A wheel needs no link, but `python -m emucoll` and `emucoll check` import the
            # sources when they are started in this folder.
            try:
                _restore_link(root / PACKAGE / name, f"../{name}")
            except OSError as error:
                if is_editable:
                    raise SystemExit(
                        f"An editable installation needs {PACKAGE}/{name} to be a symbolic link to "
                        f"../{name}, and it cannot be made one: {error}. Use `pip install .`, or "
                        "move the sources to a writable file system that has symbolic links."
                    ) from None
            if not is_editable:
                build_data["force_include"].update(self._files_of(name))

    def _files_of(self, folder: str) -> dict[str, str]:
        """Return the place in the wheel of each file in `folder` that is not excluded."""
        places = {}
        for file in sorted(Path(self.root, folder).rglob("*")):
            relative = file.relative_to(self.root).as_posix()
            if file.is_file() and not self.build_config.path_is_excluded(relative):
                places[str(file)] = f"{PACKAGE}/{relative}"
        return places


def _restore_link(link: Path, target: str) -> None:
    """Make `link` a symbolic link to `target` if it is missing, or a file that names the target.
    Raises OSError, and then leaves it as it was.
    """
    if (link / "__init__.py").is_file():
        return
    if link.exists() and link.read_bytes().strip() != target.encode():
        raise FileExistsError(f"{link} is another file")
    new_link = link.with_suffix(".link")
    new_link.symlink_to(target, target_is_directory=True)
    new_link.replace(link)
