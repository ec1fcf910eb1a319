"""What the user's code has done to files, in the private layer in which it runs."""

import shlex

import msgspec

from emucoll.harness.formatting import name_some

FILES_CHANGED = "files-changed"
"""The code of the warning that says what `FileChanges` does, for a command that discards them."""
REAL_FILES_CHANGED, NOT_CONFINED = "real-files-changed", "not-confined"
"""The codes of the warnings that real files have changed, and that native code can do so."""
READ_ONLY = "read-only"
"""The code of the warning that native code cannot write in a folder of the job."""
FILES_NOT_SHARED = "files-not-shared"
"""The code of the warning that ranks on other hosts do not see each other's changes."""


class FileChanges(msgspec.Struct, kw_only=True):
    """What your code has changed in its private layer of files. Your own files are as they were."""

    kept_apart: str | None = None
    """The folder with the changes of this run and of earlier ones. The next `run` in the same
    working folder goes on from them, until you remove that folder.
    """
    overwritten: list[str] = []
    """The earlier files that the code has overwritten."""
    removed: list[str] = []
    """The earlier files that it has removed or renamed."""
    not_applied: list[str] = []
    """All files and folders that it has changed, including new ones and those it appended to."""
    emulated_checkpoints: list[str] = []
    """Only in results up to 0.9.0: the checkpoints that the script has left among your files."""
    appended: list[str] = []
    """Only in results up to 0.9.0: your tables and text files that got the script's new lines."""
    changed_for_real: list[str] = []
    """The real files that unconfined native code or another program has changed during the run."""


def describe_file_changes(changes: FileChanges) -> list[str]:
    """Return sentences about them."""
    texts = []
    if changes.not_applied:
        paths = name_some(changes.not_applied)
        fate = "kept" if changes.kept_apart else "discarded"
        texts.append(f"Your code changed {paths} in a private layer, which emucoll has {fate}.")
    actions = {
        "There it overwrote": changes.overwritten,
        "There it removed": changes.removed,
        "It really appended to": changes.appended,
        "It really saved emulated weights in": changes.emulated_checkpoints,
    }
    texts += [f"{action} {name_some(paths)}." for action, paths in actions.items() if paths]
    if changes.not_applied and not changes.changed_for_real:
        texts.append("A real job finds these paths as they were.")
    if changes.kept_apart is not None:
        texts.append(
            "Each `run` in this folder goes on from the changes that were kept apart. To discard "
            f"them, run `rm -r {shlex.quote(changes.kept_apart)}`."
        )
    return texts
