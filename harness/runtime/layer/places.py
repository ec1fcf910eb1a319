"""Where a script's files are: the folders that bypass its layer, and those that may have the
checkpoints of real jobs.
"""

import ast
import getpass
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress

DIRECT_VARIABLE = "EMUCOLL_DIRECT"
"""Names further folders in which a script changes the real files, separated by colons."""
_CACHE_VARIABLES = (
    *("HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "TORCH_EXTENSIONS_DIR"),
    *("TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR"),
)
_SYSTEM = re.compile(r"/(proc|sys)(/|$)|/dev/(?!shm(/|$))")


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the absolute paths that these arguments may name."""
    return [os.path.abspath(word.rpartition("=")[2]) for word in words if os.sep in word]


def _caches() -> Iterator[str]:
    """Yield the folders that libraries share with their compilers and their native code."""
    variables = os.environ
    cache = variables.get("XDG_CACHE_HOME") or "~/.cache"
    hugging_face = variables.get("HF_HOME") or f"{cache}/huggingface"
    yield from (f"{hugging_face}/{name}" for name in ("hub", "datasets", "modules", "xet"))
    yield f"{variables.get('TORCH_HOME') or f'{cache}/torch'}/hub"
    yield from (f"{cache}/torch_extensions", "~/.triton")
    with suppress(KeyError, OSError):  # a container's user may have no name
        yield f"{tempfile.gettempdir()}/torchinductor_{getpass.getuser()}"
    yield from filter(None, map(variables.get, _CACHE_VARIABLES))


def direct_paths(job_paths: Iterable[str], state: str, mark: str) -> re.Pattern[str]:
    """Return a pattern for the paths that bypass the layer. `state` is the folder with the layers.
    Temporary names with `mark` in them are unique, so they are private anyway.
    """

    def resolve(folder: str) -> str:
        return os.path.realpath(os.path.expanduser(folder)).rstrip("/") + "/"

    # A variable for a cache may name a whole scratch space, which also has the job.
    of_job = [resolve(path) for path in job_paths]
    caches = (c for c in map(resolve, _caches()) if not any(p.startswith(c) for p in of_job))
    chosen = filter(None, os.environ.get(DIRECT_VARIABLE, "").split(os.pathsep))
    folders = [*caches, *map(resolve, (state, *chosen))]
    temporary = map(resolve, (tempfile.gettempdir(), "/tmp", "/dev/shm"))
    patterns = [
        _SYSTEM.pattern,
        *(f"{re.escape(folder[:-1])}(/|$)" for folder in folders),
        *(f"{re.escape(folder)}[^/]*{mark}" for folder in temporary),
    ]
    return re.compile("|".join(patterns))


def likely_checkpoint_paths(source: ast.Module | None, arguments: Iterable[str]) -> list[str]:
    """Return the paths that the script or its arguments name, and then the working folder."""
    nodes = ast.walk(source) if source else ()
    texts = [n.value for n in nodes if isinstance(n, ast.Constant) and isinstance(n.value, str)]
    words = [word for text in (*arguments, *texts) for word in text.split() if "\0" not in word]
    paths = []
    for path in named_paths(word for word in words if word.strip(os.sep)):
        # A new checkpoint is named, but the earlier ones are beside it.
        nearest = path if os.path.exists(path) else os.path.dirname(path)
        if nearest not in ("/", "/dev", "/tmp") and not _SYSTEM.match(nearest):
            paths.append(os.path.realpath(nearest))
    return list(dict.fromkeys([*paths, os.getcwd()]))
