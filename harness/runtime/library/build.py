"""Compiles the stand-in and links the user's archive against it, once, in the user's cache.

The cache has a folder for each version of the stand-in. In it each linked library is named after
the digest of its archive. Files appear whole or not at all, so commands may build at the same time.
"""

import hashlib
import os
import platform
import re
import shlex
import shutil
import subprocess
import tempfile
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from functools import lru_cache
from pathlib import Path

import msgspec

from emucoll import code_cache
from emucoll.errors import UsageError
from emucoll.harness.formatting import name_some, printable, printable_lines
from emucoll.harness.runtime.library import placeholders, symbols
from emucoll.harness.runtime.processes.helper import defer_signals

SOURCES = Path(__file__).with_name("standin")
PROGRAM, STANDIN, NET_PLUGIN = "emucoll-rank", "libemucoll-standin.so", "emucoll"
_STANDS_IN_FOR = (
    *("libcudart.so.11.0", "libcudart.so.12", "libcudart.so.13", "libcuda.so.1"),
    *("libnvidia-ml.so.1", f"libnccl-net-{NET_PLUGIN}.so"),
)
"""The names under which NCCL loads the stand-in."""
C_FLAGS = ("-std=gnu11", "-O2", "-g", "-Wall", "-Wextra", "-fno-omit-frame-pointer")
_API = (
    *("ncclGetVersion", "ncclGetUniqueId", "ncclCommInitRank", "ncclCommSplit"),
    *("ncclAllReduce", "ncclBroadcast", "ncclSend", "ncclRecv", "ncclGroupStart", "ncclGroupEnd"),
    "ncclCommDestroy",
)
"""The functions that rank.c calls. The linker takes from an archive what they need."""
SYSTEM_LIBRARIES = ("-l:libstdc++.so.6", "-lm", "-lpthread", "-ldl", "-lrt")
LINK_VARIABLE = "EMUCOLL_LINK"
"""It has the linker's arguments for further libraries that an archive needs."""
_UNDEFINED = re.compile(r"undefined (?:reference to (?:symbol )?[`']|symbol: )([^('\n]+)")
_KEPT_LIBRARIES, _KEPT_S = 4, 900.0
"""A linked library has about 240 MB. Those that were used last, or recently, stay in the cache."""
_SHORT_DIGEST = "[0-9a-f]" * 16
_MAX_ERROR_LINES = 12


class Build(msgspec.Struct, frozen=True, kw_only=True):
    """A library that is ready to run."""

    folder: str
    """Where the rank's program and the stand-in are."""
    library: str
    """The absolute path of the shared library."""
    placeholders: str
    """The shared library with what the user's library imports, but nobody else defines."""
    digest: str
    """The SHA-256 of the user's file."""
    cuda_version: int


def prepare(path: str, note: Callable[[str], None] = lambda _: None) -> Build:
    """Return the user's library in a form that ranks can load. `note` reports the slow steps.
    Raises UsageError with the cause and a remedy.
    """
    is_archive = symbols.is_archive(path)
    library, digest = Path(path).absolute(), file_digest(path)
    folder = compile_standin(note)
    if is_archive:
        library = _link(path, folder / f"libnccl-{link_digest(path)[:16]}.so", note)
    else:
        symbols.check_is_nccl(path, *symbols.read_symbols(path, dynamic=True))
    _, needed = symbols.read_symbols(library, dynamic=True)
    return Build(
        folder=str(folder),
        library=str(library),
        placeholders=str(compile_placeholders(needed, folder, is_archive=is_archive)),
        digest=digest,
        cuda_version=symbols.cuda_version(needed),
    )


def compile_placeholders(needed: set[str], folder: Path, *, is_archive: bool) -> Path:
    """Return the shared library of the placeholders for a library with these imports."""
    standin, _ = symbols.read_symbols(folder / STANDIN, dynamic=True)
    names = placeholders.missing_names(needed, standin, is_archive=is_archive)
    source = placeholders.write_source(names)
    path = folder / f"placeholders-{hashlib.sha256(source.encode()).hexdigest()[:16]}.so"
    if not code_cache.is_trusted(path):
        with new_file(path) as output:
            output.with_suffix(".c").write_text(source)
            options = [
                "-shared",
                "-fPIC",
                f"-Wl,-soname,{path.name}",
                str(output.with_suffix(".c")),
            ]
            run_compiler([*find_compiler(), *options], output, "the placeholders do not compile")
    return path


def file_digest(path: str) -> str:
    """Return the SHA-256 of a library. Raises UsageError."""
    try:
        status = os.stat(path)
        return _digest(os.path.realpath(path), status.st_size, status.st_ctime_ns)
    except OSError as error:
        raise symbols.rejection(path, f"it cannot be read: {error.strerror}") from None


@lru_cache
def _digest(path: str, _size: int, _changed_ns: int) -> str:
    """The other arguments make a series of runs notice that the file has changed."""
    with open(path, "rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest()


def further_libraries() -> list[str]:
    """Return the linker's arguments for the libraries of LINK_VARIABLE. Raises UsageError."""
    words, files = _read_link_variable()
    # The ranks must find a shared library where the linker has found it.
    folders = dict.fromkeys(file.absolute().parent for file in files)
    return [*words, *(f"-Wl,-rpath,{folder}" for folder in folders)]


def link_digest(archive: str) -> str:
    """Return a digest that changes with an archive and with its further libraries."""
    _, files = _read_link_variable()
    digests = [file_digest(str(file)) for file in (archive, *files)]
    return hashlib.sha256(repr((digests, further_libraries())).encode()).hexdigest()


def _read_link_variable() -> tuple[list[str], list[Path]]:
    """Return its words, and the files that it names by their paths or with -L and -l."""
    try:
        words = shlex.split(os.environ.get(LINK_VARIABLE, ""))
    except ValueError as error:
        raise UsageError(f"{LINK_VARIABLE} cannot be split into words: {error}") from None
    paths = [Path(word) for word in words]
    folders = [word.removeprefix("-L") for word in words if os.path.isdir(word.removeprefix("-L"))]
    for name in (word.removeprefix("-l") for word in words if word.startswith("-l")):
        file_names = [name[1:]] if name.startswith(":") else [f"lib{name}.so", f"lib{name}.a"]
        paths += [Path(folder, file_name) for folder in folders for file_name in file_names]
    return words, [path for path in paths if os.path.isfile(path)]


def _describe_undefined(output: str) -> str | None:
    """Return which symbols the linker has missed, and the remedy."""
    names = list(dict.fromkeys(_UNDEFINED.findall(output)))
    if not names:
        return None
    return (
        f"Nothing defines {printable(name_some(names, 3))}. Add the missing objects to the "
        f"archive, or name further libraries as in {LINK_VARIABLE}='-L/opt/lib -lfmt'."
    )


def compile_standin(note: Callable[[str], None]) -> Path:
    """Return the folder with the compiled stand-in and the rank's program."""
    sources = sorted(SOURCES.glob("*.[ch]"))
    # A home folder may be shared by machines with other processors and other releases of libc.
    digest = hashlib.sha256(repr((C_FLAGS, platform.machine(), platform.libc_ver())).encode())
    for source in sources:
        digest.update(source.read_bytes())
    folder = _cache_folder(f"standin-{digest.hexdigest()[:16]}")
    if all(code_cache.is_trusted(folder / name) for name in (PROGRAM, STANDIN)):
        return folder

    compiler = find_compiler()
    note("compiling the stand-in for CUDA")
    parts = [str(path) for path in sources if path.suffix == ".c" and path.name != "rank.c"]
    shared = ["-shared", "-fPIC", "-fvisibility=hidden", f"-Wl,-Bsymbolic,-soname,{STANDIN}"]
    failure = f"{compiler[0]} cannot compile the stand-in for CUDA. Are libc's headers installed?"
    with new_file(folder / STANDIN) as output:
        run_compiler([*compiler, *C_FLAGS, *shared, *parts, "-ldl", "-lpthread"], output, failure)
    for name in _STANDS_IN_FOR:
        with suppress(FileExistsError):
            (folder / name).symlink_to(STANDIN)
    # Linked with the program, the stand-in comes before libc, and after the user's LD_PRELOAD.
    with new_file(folder / PROGRAM) as output:
        inputs = [str(SOURCES / "rank.c"), str(folder / STANDIN), "-ldl"]
        run_compiler([*compiler, *C_FLAGS, *inputs], output, failure)
    return folder


def _link(archive: str, library: Path, note: Callable[[str], None]) -> Path:
    """Return `library`, after linking it from the archive unless the cache has it."""
    if code_cache.is_trusted(library):
        with suppress(OSError):
            library.touch()  # marks it as used
        return library
    symbols.check_is_nccl(archive, *symbols.read_symbols(archive, dynamic=False))
    compiler = find_compiler()
    note(f"linking {archive} against the stand-in")
    # The stand-in comes first. Otherwise the linker would take the archive's weak stubs, which
    # are meant for an old CUDA runtime, in place of the stand-in's functions.
    inputs = ["-Wl,--no-as-needed", str(library.with_name(STANDIN)), os.path.abspath(archive)]
    inputs += further_libraries()
    wanted = [f"-Wl,--undefined={function}" for function in _API]
    failure = link_failure(archive, "Was it compiled with -fPIC, for this CPU?")
    with new_file(library) as output:
        run_compiler([*compiler, "-shared", *wanted, *inputs, *SYSTEM_LIBRARIES], output, failure)
    remove_old_libraries(library.parents[1])
    return library


def link_failure(archive: str, question: str) -> str:
    """Return the first line of the error for an archive that cannot be linked."""
    further = os.environ.get(LINK_VARIABLE)
    if further:
        return f"--library {archive}: it cannot be linked with {LINK_VARIABLE}={further!r}."
    return f"--library {archive}: it cannot be linked. {question}"


def _cache_folder(name: str) -> Path:
    try:
        return code_cache.trusted_user_folder(name)
    except OSError as error:
        raise UsageError(
            f"--library needs a cache for compiled code, but cannot use yours: {error}. Set "
            "XDG_CACHE_HOME to a folder that only you can write."
        ) from None


def find_compiler() -> list[str]:
    """Return the command of the C compiler. Raises UsageError."""
    named = os.environ.get("CC", "").strip()
    for candidate in [named] if named else ["cc", "gcc", "clang"]:
        with suppress(ValueError):  # unbalanced quotes
            if shutil.which((command := shlex.split(candidate))[0]):
                return command
    problem = f"CC is {named!r}, which is not found" if named else "there is no cc, gcc or clang"
    raise UsageError(
        f"--library needs a C compiler, but {problem}. Install one (Debian and Ubuntu: "
        "`apt install gcc libc6-dev`), or set CC."
    )


@contextmanager
def new_file(path: Path) -> Iterator[Path]:
    """Yield a path in a temporary folder, whose file replaces `path` if the block succeeds."""
    try:
        with tempfile.TemporaryDirectory(dir=path.parent) as folder:
            yield (output := Path(folder, path.name))
            output.chmod(0o755)  # whatever the umask is, nobody else may write it
            output.replace(path)
    except OSError as error:
        raise UsageError(
            f"cannot write {path}: {error.strerror}. Set XDG_CACHE_HOME to another folder."
        ) from None


def run_compiler(command: list[str], output: Path, failure: str) -> None:
    """Run the compiler. Raises UsageError with `failure` and the compiler's last lines."""
    # It takes seconds. Killing it at Ctrl-C would leave its linker running, and temporary files.
    with defer_signals():
        ended = subprocess.run(
            [*command, "-o", str(output)], capture_output=True, errors="replace", check=False
        )
    if ended.returncode:
        lines = ended.stderr.strip().splitlines()[-_MAX_ERROR_LINES:]
        if undefined := _describe_undefined(ended.stderr):
            lines = [undefined]
        raise UsageError(printable_lines("\n".join([failure, *lines])))


def remove_old_libraries(cache: Path) -> None:
    """Remove those linked libraries that have not been used for long, except the last few."""
    with suppress(OSError):  # another command may be doing the same
        linked = [
            *cache.glob(f"standin-*/libnccl-{_SHORT_DIGEST}.so"),
            *cache.glob(f"standin-*/bootstrap-{_SHORT_DIGEST}"),
        ]
        by_last_use = sorted(((path.stat().st_mtime, path) for path in linked), reverse=True)
        for used_at, path in by_last_use[_KEPT_LIBRARIES:]:
            if time.time() - used_at > _KEPT_S:
                path.unlink()
