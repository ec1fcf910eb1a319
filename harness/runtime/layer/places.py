"""Where a script's files are: the folders that bypass its layer, the libraries' caches, and the
paths that it names.
"""

import ast
import getpass
import os
import re
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path

DIRECT_VARIABLE = "EMUCOLL_DIRECT"
"""Names further folders in which a script changes the real files, separated by colons."""
_CACHE_VARIABLES = (
    *("HF_HUB_CACHE", "HF_DATASETS_CACHE", "HF_MODULES_CACHE", "TORCH_EXTENSIONS_DIR"),
    *("TRITON_CACHE_DIR", "TORCHINDUCTOR_CACHE_DIR", "HUGGINGFACE_HUB_CACHE", "HF_XET_CACHE"),
)
_SETTINGS_SUFFIXES = (".yaml", ".yml", ".json", ".toml", ".ini", ".cfg", ".env", ".sh")
_MAX_SETTINGS_BYTES = 1 << 16
"""A larger file is data, such as a tokenizer's vocabulary."""
_PATH_IN_TEXT = re.compile(r"(?<![\w.:/~-])(?:/|~/|\.\./)[^\s'\"`,;:|&<>(){}\[\]]*")
"""Matches a path that may lead out of the working folder."""
_FOLDER_NAME = re.compile(r"\w[\w./-]{0,200}")
_SYSTEM = re.compile(r"/(proc|sys)(/|$)|/dev/(?!shm(/|$))")


def named_paths(words: Iterable[str]) -> list[str]:
    """Return the absolute paths that these arguments may name."""
    return [os.path.abspath(word.rpartition("=")[2]) for word in words if os.sep in word]


def cache_folders() -> list[str]:
    """Return the folders in which libraries keep their downloads and their compiled code."""
    return list(dict.fromkeys(map(_resolve, _caches())))


def _caches() -> Iterator[str]:
    variables = os.environ
    cache = variables.get("XDG_CACHE_HOME") or "~/.cache"
    hugging_face = variables.get("HF_HOME") or f"{cache}/huggingface"
    yield from (f"{hugging_face}/{name}" for name in ("hub", "datasets", "modules", "xet"))
    yield f"{variables.get('TORCH_HOME') or f'{cache}/torch'}/hub"
    yield f"{variables.get('TRITON_HOME') or '~'}/.triton"
    yield from (f"{cache}/torch_extensions", f"{cache}/emucoll")
    try:
        user = getpass.getuser()
    except KeyError, OSError:  # a container's user may have no name
        user = f"uid_{os.getuid()}"
    yield f"{tempfile.gettempdir()}/torchinductor_{user}"
    yield from filter(None, map(variables.get, _CACHE_VARIABLES))


def _resolve(path: str) -> str:
    return os.path.realpath(os.path.expanduser(path))


def nearest_folder(path: str) -> str:
    """Return the resolved path if it is a folder, or else the nearest one above it."""
    path = os.path.realpath(path)
    while not os.path.isdir(path):
        path = os.path.dirname(path)
    return path


def with_parents(folders: Iterable[str]) -> set[str]:
    """Return these folders and all that are above them."""
    return {str(path) for folder in set(folders) for path in (Path(folder), *Path(folder).parents)}


def scratch_folders() -> list[str]:
    """Return the folders for temporary files and for shared memory."""
    return list(dict.fromkeys(map(_resolve, (tempfile.gettempdir(), "/tmp", "/dev/shm"))))


def open_sockets() -> list[str]:
    """Return the paths at which other programs listen. An overlay would disconnect them."""
    with suppress(OSError):
        names = re.findall(
            rb"(?m) 00010000 \w+ \w+ +\d+ (/.*)$", Path("/proc/net/unix").read_bytes()
        )
        return [os.path.realpath(os.fsdecode(name)) for name in names]
    return []


def direct_folders(state: str) -> list[str]:
    """Return the folders that bypass the layer, beginning with `state`, which has the layers."""
    chosen = filter(None, os.environ.get(DIRECT_VARIABLE, "").split(os.pathsep))
    return [_resolve(state), *map(_resolve, chosen)]


def direct_paths(state: str, mark: str) -> re.Pattern[str]:
    """Return a pattern for all paths that bypass the layer. Temporary names with `mark` in them are
    unique, so they are private anyway.
    """
    patterns = [
        _SYSTEM.pattern,
        *(f"{re.escape(folder.rstrip('/'))}(/|$)" for folder in direct_folders(state)),
        *(f"{re.escape(folder.rstrip('/'))}/[^/]*{mark}" for folder in scratch_folders()),
    ]
    return re.compile("|".join(patterns))


def _texts_in(source: ast.Module | None, arguments: Iterable[str]) -> list[str]:
    nodes = ast.walk(source) if source else ()
    texts = [n.value for n in nodes if isinstance(n, ast.Constant) and isinstance(n.value, str)]
    return [text for text in (*arguments, *texts) if "\0" not in text]


def mentioned_paths(source: ast.Module | None, arguments: Iterable[str]) -> list[str]:
    """Return all paths that the code or its arguments may mean, also by way of a variable of the
    environment, a file of settings or a shell script. A wrong guess only costs a mount.
    """
    texts = _texts_in(source, arguments)
    texts += [os.environ[text] for text in texts if text.isidentifier() and text in os.environ]
    for word in {word.rpartition("=")[2] for text in texts for word in text.split()}:
        with suppress(OSError):
            is_settings = word.endswith(_SETTINGS_SUFFIXES) and os.path.isfile(word)
            if is_settings and os.path.getsize(word) <= _MAX_SETTINGS_BYTES:
                texts.append(Path(word).read_text(errors="replace").replace("\0", ""))
    paths: list[str] = []
    # A script may join a name to the home folder, or to a folder above its own.
    bases = [os.path.expanduser("~"), *map(str, Path.cwd().parents[:-1][:2])]
    for text in texts:
        if _FOLDER_NAME.fullmatch(text):
            paths += filter(os.path.isdir, (f"{base}/{text}" for base in bases))
        expanded = os.path.expandvars(text)
        paths += _PATH_IN_TEXT.findall(expanded)
        if expanded.startswith(("/", "~", "..")):  # it may have blanks
            paths.append(expanded)
    return list(dict.fromkeys(os.path.abspath(os.path.expanduser(path)) for path in paths))


def paths_in_use(source: ast.Module | None, arguments: Iterable[str]) -> list[str]:
    """Return the paths that the script or its arguments name, and then the working folder."""
    words = [word for text in _texts_in(source, arguments) for word in text.split()]
    paths = []
    for path in named_paths(word for word in words if word.strip(os.sep)):
        nearest = path if os.path.exists(path) else os.path.dirname(path)
        if nearest not in ("/", "/dev", "/tmp") and not _SYSTEM.match(nearest):
            paths.append(os.path.realpath(nearest))
    return list(dict.fromkeys([*paths, os.getcwd()]))
