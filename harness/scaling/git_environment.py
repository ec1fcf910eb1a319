"""The environment in which emucoll runs git, and the user's commands that may run git.

Git tells a hook where the repository and the index of the commit are, through variables that every
process below the hook inherits. With them, a git command that is meant for another checkout would
overwrite what the user is committing. So git has to find each repository from its folder.
"""

import os
from contextlib import suppress
from pathlib import Path

_DROPPED_VARIABLES = {
    # These belong to one repository. They are those of `git rev-parse --local-env-vars`, apart from
    # the two that carry the user's settings, such as safe.directory.
    "GIT_ALTERNATE_OBJECT_DIRECTORIES",
    "GIT_COMMON_DIR",
    "GIT_CONFIG",
    "GIT_DIR",
    "GIT_GRAFT_FILE",
    "GIT_IMPLICIT_WORK_TREE",
    "GIT_INDEX_FILE",
    "GIT_INTERNAL_SUPER_PREFIX",
    "GIT_NO_REPLACE_OBJECTS",
    "GIT_OBJECT_DIRECTORY",
    "GIT_PREFIX",
    "GIT_REPLACE_REF_BASE",
    "GIT_SHALLOW_FILE",
    "GIT_WORK_TREE",
    # These would change which files and lines git lists.
    "GIT_DIFF_OPTS",
    "GIT_GLOB_PATHSPECS",
    "GIT_ICASE_PATHSPECS",
    "GIT_LITERAL_PATHSPECS",
    "GIT_NOGLOB_PATHSPECS",
}
_SETTINGS = (
    f"core.hooksPath={os.devnull}",
    # Newer versions also take hooks from the configuration. A checkout causes these events.
    "hook.post-index-change.enabled=false",
    "hook.reference-transaction.enabled=false",
    "core.fsmonitor=",  # older versions would take "false" for the name of a hook
    # Even for a private index, the shared part of a split one is written into the repository.
    "core.splitIndex=false",
    # A partial clone fetches the files that it lacks, and git may repack the refs after a fetch.
    "gc.auto=0",
    "maintenance.auto=false",
)


def git_environment(folder: Path) -> dict[str, str]:
    """Return the environment for a process that starts in `folder`. With it, git uses the
    repository of that folder, runs no hooks, and skips its optional writes.
    """
    environment = {
        name: value for name, value in os.environ.items() if name not in _DROPPED_VARIABLES
    }
    # This variable is how git hands `-c` on. Its last entries override all other configuration.
    settings = [environment.get("GIT_CONFIG_PARAMETERS", ""), *(f"'{s}'" for s in _SETTINGS)]
    environment["GIT_CONFIG_PARAMETERS"] = " ".join(settings).lstrip()
    environment["GIT_OPTIONAL_LOCKS"] = "0"
    return environment | _named_repository(folder.resolve())


def _named_repository(folder: Path) -> dict[str, str]:
    """Return GIT_DIR and GIT_WORK_TREE as absolute paths, if git needs them to find the repository
    of `folder`. That is so if the user keeps the repository apart from its files.
    """
    if not os.environ.get("GIT_DIR"):
        return {}
    git_dir = Path(os.environ["GIT_DIR"]).resolve()
    # The top of the checkout that git would find by itself.
    found = next((top for top in (folder, *folder.parents) if os.path.exists(top / ".git")), None)
    if not os.environ.get("GIT_WORK_TREE"):
        return {"GIT_DIR": str(git_dir)} if found is None else {}

    work_tree = Path(os.environ["GIT_WORK_TREE"]).resolve()
    if not folder.is_relative_to(work_tree):
        return {}
    # A hook gets "." as its work tree, which is wrong once it has changed to a subfolder.
    if found is not None and (found.is_relative_to(work_tree) or _git_dir_of(found) == git_dir):
        return {}
    return {"GIT_DIR": str(git_dir), "GIT_WORK_TREE": str(work_tree)}


def _git_dir_of(top: Path) -> Path:
    """Return a checkout's `.git` folder, or the folder that its `.git` file names."""
    with suppress(OSError):  # it is a folder
        named = os.fsdecode((top / ".git").read_bytes()).removeprefix("gitdir:").strip()
        return (top / named).resolve()
    return (top / ".git").resolve()
