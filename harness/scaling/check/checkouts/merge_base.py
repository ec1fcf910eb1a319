"""Chooses the commit that shows the author's own change, and nobody else's."""

from contextlib import suppress

from emucoll.errors import UsageError
from emucoll.harness.formatting import pluralize
from emucoll.harness.results.schema import RunWarning
from emucoll.harness.scaling.check.checkouts.diff import list_differing_paths
from emucoll.harness.scaling.check.checkouts.git import git
from emucoll.harness.scaling.check.checkouts.worktrees import Tree, find_commit


def choose_base(here: Tree, revision: str) -> tuple[str, str, list[RunWarning]]:
    """Return the commit to compare the working tree with, its name for the verdict, and a warning
    if git cannot tell where the branch has left `revision`. Raises UsageError.
    """
    commit = find_commit(here, revision)
    name, heads = f"{revision} ({commit[:10]})", ["HEAD"]
    with suppress(UsageError):  # an unfinished merge has the changes of both its parents
        heads.append(git(here.folder, "rev-parse", "--verify", "MERGE_HEAD"))
    try:
        fork_point = git(here.folder, "merge-base", commit, *heads)
    except UsageError:
        cause = "Their histories are unrelated."
        if git(here.folder, "rev-parse", "--is-shallow-repository") == "true":
            cause = "This clone is shallow. Use `git fetch --unshallow`, or set `fetch-depth: 0`."
        text = (
            f"git finds no commit that {revision} and your branch share, so all differences "
            f"between them count as your change. {cause}"
        )
        return commit, name, [RunWarning(code="no-merge-base", text=text)]
    if fork_point == commit:
        return commit, name, []
    ahead = pluralize(
        int(git(here.folder, "rev-list", "--count", f"{fork_point}..{commit}")), "commit"
    )
    changed, _ = list_differing_paths(fork_point, here.top)
    if not changed:
        # The working tree has no change of its own, so the newer commit is meant.
        return commit, f"{name}, which is {ahead} newer", []
    return fork_point, f"{fork_point[:10]}, where your branch left {revision} {ahead} ago", []
