"""Chooses the folders that overlays cover, and says why native code is not confined elsewhere."""

import errno
import os
import re
import tempfile
from collections import deque
from collections.abc import Iterable, Iterator
from contextlib import suppress
from itertools import islice
from pathlib import Path

from emucoll.harness.formatting import name_some
from emucoll.harness.results.state import STATE_VARIABLE
from emucoll.harness.runtime.layer.checkpoints import MAX_ENTRIES, MAX_ENTRIES_OF_FOLDER
from emucoll.harness.runtime.layer.layer import Layer
from emucoll.harness.runtime.layer.mounts import is_within, is_within_any
from emucoll.harness.runtime.layer.overlay import OverlayPlan, try_overlays

CONFINE_VARIABLE = "EMUCOLL_CONFINE"
"""With the value `off`, nothing is mounted."""
_MAX_FOLDERS = 64
"""Each mount takes about a millisecond in every run."""
_SYSTEM = re.compile(r"/$|/(proc|sys|run|etc|usr|s?bin|lib|lib64|var/run)(/|$)|/dev(?!/shm/)(/|$)")
"""A script names these folders to read them, or for their sockets, which an overlay would hide."""
_NOT_SURVEYED = ("site-packages", "node_modules", "__pycache__", ".git")
_NO_NAMESPACE = (
    "this system does not allow a mount namespace ({}). To confine it, allow user namespaces, or "
    "give root in a container the capability SYS_ADMIN"
)
_OLD_KERNEL = "this kernel lacks what that needs ({}). To confine it, use Linux 5.12 or newer"
_BAD_STATE = (
    "the state directory cannot hold an overlay ({}). To confine it, set "
    f"{STATE_VARIABLE} to a folder on a local file system such as ext4 or XFS"
)
_REFUSED = (
    "the kernel refuses an overlay there ({}). To confine it, keep that folder and "
    f"{STATE_VARIABLE} on local file systems"
)


def choose_overlays(
    paths: Iterable[str], bypasses: Iterable[str], trial: Layer, obstacle: str | None = None
) -> tuple[OverlayPlan, str | None]:
    """Return what can be mounted for a job with these files and folders, and a sentence about the
    rest. The first bypass holds the layers. `trial` is an empty layer that is used up.
    An `obstacle` is the caller's reason to mount nothing.
    """
    bypasses = tuple(bypasses)
    named = [folder for folder in map(_nearest_folder, paths) if not _SYSTEM.match(folder)]
    linked, foreign = _survey([os.getcwd(), *(f for f in named if not _is_scratch(f))], bypasses)
    wanted = [
        folder
        for folder in dict.fromkeys([os.getcwd(), *named, *linked])
        if not is_within_any(folder, bypasses) and not os.statvfs(folder).f_flag & os.ST_RDONLY
    ]
    obstacles = _find_obstacles(bypasses[0])
    candidates = dict.fromkeys(_candidates(wanted, obstacles))
    folders = sorted(islice((c for c in candidates if not _obstacle(c, obstacles)), _MAX_FOLDERS))
    mounted, reasons = _try(trial, OverlayPlan(tuple(folders), (), bypasses), obstacle)

    foreign = [folder for folder in foreign if is_within_any(folder, mounted)]
    plan = OverlayPlan(tuple(mounted), _with_parents([*foreign, *wanted], mounted), bypasses)
    exposed = [f for f in wanted if not is_within_any(f, mounted) and _is_worth_a_warning(f)]
    if not exposed:
        return plan, None
    reason = reasons.get("") or _obstacle(exposed[0], obstacles) or reasons.get(exposed[0])
    reason = reason or f"emucoll covers at most {_MAX_FOLDERS} folders. To confine it, name fewer"
    place = "" if "" in reasons else f" in {name_some(exposed)}"
    return plan, f"Native code is not confined{place} and can change your files, because {reason}."


def _try(trial: Layer, plan: OverlayPlan, obstacle: str | None) -> tuple[list[str], dict[str, str]]:
    """Return the folders that the kernel takes, and why it refuses others. "" stands for all."""
    if os.environ.get(CONFINE_VARIABLE, "").strip().lower() in ("off", "0", "no", "false"):
        return [], {"": f"{CONFINE_VARIABLE} is off. To confine it, unset that variable"}
    if obstacle is not None:
        return [], {"": obstacle}
    try:
        os.setxattr(trial.folder, "user.emucoll", b"")  # an overlay needs such attributes
    except OSError as error:
        return [], {"": _BAD_STATE.format(error.strerror)}
    try:
        errors = try_overlays(trial, plan)
    except OSError as error:
        text = _OLD_KERNEL if error.errno == errno.ENOSYS else _NO_NAMESPACE
        # This is how the kernel says that the limit of namespaces is 0.
        cause = "its limit is reached" if error.errno == errno.ENOSPC else error.strerror
        return [], {"": text.format(cause)}
    reasons = {folder: _REFUSED.format(os.strerror(n)) for folder, n in errors.items() if n}
    return [folder for folder in errors if folder not in reasons], reasons


def _nearest_folder(path: str) -> str:
    path = os.path.realpath(path)
    while not os.path.isdir(path):
        path = os.path.dirname(path)
    return path


def _is_worth_a_warning(folder: str) -> bool:
    return os.access(folder, os.W_OK) and not _is_scratch(folder)


def _is_scratch(folder: str) -> bool:
    """Scripts name the temporary folder for their scratch files, and the rest is not theirs."""
    return folder in ("/tmp", tempfile.gettempdir()) and folder != os.getcwd()


def _find_obstacles(layers: str) -> dict[str, str]:
    """Return the paths above which no overlay can be, each with the reason."""
    obstacles = {}
    for line in Path("/proc/self/mountinfo").read_bytes().splitlines():
        unescaped = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), line.split()[4])
        point = os.fsdecode(unescaped)
        obstacles[point] = (
            f"{point} is mounted within that folder. To confine it, use another folder"
        )
    advice = f"To confine it, set {STATE_VARIABLE} to a folder elsewhere"
    return {
        f"{layers}/running": f"that folder holds emucoll's state directory. {advice}",
        **obstacles,
    }


def _obstacle(folder: str, obstacles: dict[str, str]) -> str | None:
    within = (path for path in obstacles if path != folder and is_within(path, folder))
    return next((obstacles[path] for path in within), None)


def _candidates(wanted: list[str], obstacles: dict[str, str]) -> Iterator[str]:
    """Yield the folders to cover, the most important first."""
    for folder in wanted:
        if not is_within_any(os.path.dirname(folder), wanted) or _obstacle(folder, obstacles):
            yield folder
    yield from _folders_of_git()
    for folder in filter(_is_worth_a_warning, wanted):
        parent = os.path.dirname(folder)
        if _obstacle(folder, obstacles):
            inner = [entry.path for entry in _entries(folder) if not entry.name.startswith(".")]
            inner = [path for path in inner if not _SYSTEM.match(path)]
            yield from (path for path in inner if os.path.isdir(path) and not os.path.islink(path))
        elif not (is_within(folder, os.getcwd()) or _SYSTEM.match(parent)):
            # The top of a mount can be neither renamed nor removed, as checkpoints often are.
            yield parent if os.access(parent, os.W_OK) else folder
        yield folder


def _folders_of_git() -> Iterator[str]:
    """git acts on its whole checkout and on the repository, which a linked checkout only names."""
    for top in (Path.cwd(), *Path.cwd().parents):
        if os.path.exists(top / ".git"):
            yield str(top)
            with suppress(OSError, ValueError):  # it is a folder
                named = top / (top / ".git").read_text().removeprefix("gitdir:").strip()
                repository = named.parent.parent if named.parent.name == "worktrees" else named
                yield str(repository.resolve(strict=True))
            return


def _entries(folder: str) -> list[os.DirEntry[str]]:
    with suppress(OSError), os.scandir(folder) as entries:
        return list(islice(entries, MAX_ENTRIES_OF_FOLDER))
    return []


def _survey(tops: list[str], bypasses: tuple[str, ...]) -> tuple[list[str], list[str]]:
    """Return the folders to which links lead, and the writable ones that are not the user's."""
    pending, seen, count = deque(tops), set(), 0
    linked, writable = [], []
    while pending and count < MAX_ENTRIES:
        folder = pending.popleft()
        if folder in seen or is_within_any(folder, bypasses):
            continue
        seen.add(folder)
        if _is_foreign(folder) and os.access(folder, os.W_OK):
            writable.append(folder)
        entries = _entries(folder)
        if any(entry.name in ("pyvenv.cfg", "conda-meta") for entry in entries):
            entries = [entry for entry in entries if entry.name != "bin"]  # it links to Python
        for entry in entries:
            count += 1
            if entry.is_symlink():
                if not _SYSTEM.match(target := _nearest_folder(entry.path)):
                    linked.append(target)
                    pending.append(target)
            elif entry.is_dir() and entry.name not in _NOT_SURVEYED:
                pending.append(entry.path)
    return linked, writable


def _is_foreign(folder: str) -> bool:
    """Only root knows all owners and groups in its namespace."""
    with suppress(OSError):
        status = os.stat(folder)
        return os.geteuid() != 0 and (status.st_uid, status.st_gid) != (os.geteuid(), os.getegid())
    return False


def _with_parents(folders: list[str], mounted: list[str]) -> tuple[str, ...]:
    """Return the foreign ones among these folders and those between them and their mounts."""
    chains = {str(path) for folder in folders for path in (Path(folder), *Path(folder).parents)}
    inner = (path for path in chains if is_within_any(os.path.dirname(path), mounted))
    return tuple(sorted(filter(_is_foreign, inner)))
