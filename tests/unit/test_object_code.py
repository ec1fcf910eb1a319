"""Object code from a C compiler is loaded and runs, or is left to LLVM."""

import ctypes
import platform
import shutil
import subprocess
from pathlib import Path

import pytest

from emucoll import object_code

pytestmark = pytest.mark.skipif(
    platform.machine() != "x86_64" or shutil.which("cc") is None,
    reason="it needs a C compiler for x86-64",
)


def load(source: str, folder: Path, model: str = "large") -> int | None:
    flags = "-c", "-xc", "-fno-pic", "-fno-builtin", "-fno-asynchronous-unwind-tables"
    file = folder / "f.o"
    command = ["cc", *flags, f"-mcmodel={model}", "-o", str(file), "-"]
    subprocess.run(command, input=source.encode(), check=True)
    return object_code.load(file.read_bytes(), "f")


USES_LIBC = 'long strlen(const char *); long f(long skip) { return strlen("emucoll" + skip); }'


def test_code_reaches_its_constants_and_the_c_library(tmp_path: Path) -> None:
    address = load(USES_LIBC, tmp_path)
    assert address is not None
    assert ctypes.CFUNCTYPE(ctypes.c_long, ctypes.c_long)(address)(3) == len("coll")


@pytest.mark.parametrize(
    ("source", "model"),
    [
        (USES_LIBC, "small"),
        ("long calls; long f(void) { return ++calls; }", "large"),
        ("long nowhere_defined(void); long f(void) { return nowhere_defined(); }", "large"),
    ],
    ids=["relative addresses", "a variable", "an unknown function"],
)
def test_what_needs_more_is_refused(source: str, model: str, tmp_path: Path) -> None:
    assert load(source, tmp_path, model) is None
