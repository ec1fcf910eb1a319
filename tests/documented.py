"""The examples of the README and the manual: commands with the output that they show.

An example is a block marked `console`. Each line that begins with `$ ` is a shell command, and the
lines after it are what a terminal of 100 columns shows. A command that fails ends with the comment
`# exits with N`. The examples of a page run in their order, in a new folder that has copies of
`examples/` and `profiles/`. An HTML comment on the line before a block says more about it:

    <!-- file: mine.py -->           the block is saved under this name
    <!-- example: slow -->           it takes many seconds, so only `make test-all` runs it
    <!-- example: varies -->         its words depend on timing, so only the first is compared
    <!-- example: slow, varies -->   both

Outside the README and the guides, a line `…` may stand for output that is left out.

`python -m tests.documented [--slow] [PAGE…]` runs the examples, and writes today's output into the
pages. Excerpts are only checked.
"""

import argparse
import os
import re
import shlex
import shutil
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from tests.interop.script_runs import torch_environment
from tests.private_network import private_network
from tests.screen import Screen, run_on_terminal

CHECKOUT = Path(__file__).resolve().parents[1]
PAGES = sorted([CHECKOUT / "README.md", *(CHECKOUT / "docs").rglob("*.md")])
LEFT_OUT = "…"
COLUMNS = 100
_BLOCK = re.compile(
    r"^(?:<!-- (?:file: (?P<file>\S+)|example: (?P<marks>[a-z, ]+)) -->\n)?"
    r"```(?P<language>\w*)\n(?P<body>.*?)^```$",
    re.S | re.M,
)
_COMMAND = re.compile(r"^\$ (?P<command>(?:.*\\\n)*.*)\n(?P<shown>(?:(?!\$ ).*\n)*)", re.M)
_EXIT_CODE = re.compile(r"# exits with (\d+)$")
_NUMBER = re.compile(
    r"\b[0-9a-f]{7,64}\b|[-+]?\d[\d.,]*(?:e[-+]?\d+)?(?:\s+(?:[mµn]?s|[KMG]iB|[kMG]B)\b)?"
)
_MACHINE = re.compile(r"^# emucoll \d.*\n(?:#   .*\n)*", re.M)
_FIRST_USE = re.compile(
    r"\A(?:(?:compiling the stand-in|linking |Compiling code for|Unpacking libnccl).*\n)+"
)
"""What a first command prints on a machine, while the caches are still empty."""


class File(NamedTuple):
    """A file that a page asks its reader to save."""

    name: str
    text: str


class Example(NamedTuple):
    """A command, and the output that a page shows for it."""

    command: str
    shown: str
    is_slow: bool = False
    varies: bool = False
    shown_at: int = 0
    """The offset of `shown` in the page."""

    @property
    def arguments(self) -> list[str]:
        """The words after the program's name."""
        return shlex.split(self.command.replace("\\\n", ""), comments=True)[1:]

    @property
    def exit_code(self) -> int:
        stated = _EXIT_CODE.search(self.command)
        return int(stated[1]) if stated else 0

    @property
    def is_excerpt(self) -> bool:
        return LEFT_OUT in map(str.strip, self.shown.splitlines())


def steps_in(text: str) -> Iterator[File | Example]:
    """Yield the files and the examples of a page, in their order."""
    for block in _BLOCK.finditer(text):
        if block["file"]:
            yield File(block["file"], block["body"])
        elif block["language"] == "console":
            marks = set(re.findall(r"\w+", block["marks"] or ""))
            assert marks <= {"slow", "varies"}, marks
            for found in _COMMAND.finditer(text, *block.span("body")):
                yield Example(
                    found["command"],
                    found["shown"],
                    is_slow="slow" in marks,
                    varies="varies" in marks,
                    shown_at=found.start("shown"),
                )


def examples_in(text: str) -> list[Example]:
    return [step for step in steps_in(text) if isinstance(step, Example)]


def file_in(page: str, name: str) -> str:
    """Return the first file of this name on a page, whose path is relative to `docs/`."""
    steps = steps_in((CHECKOUT / "docs" / page).read_text())
    return next(step.text for step in steps if isinstance(step, File) and step.name == name)


def follow(
    text: str, scratch: Path, with_slow: bool, installation: Path | None = None
) -> Iterator[tuple[Example, Screen]]:
    """Do what a page says, as its reader would, and yield what each command has printed. A reader
    who has only an `installation`, which is a virtual environment, begins in an empty folder.
    """
    folder = scratch / "work"
    folder.mkdir()
    environment = _reader_environment(scratch, installation or Path(sys.prefix))
    if installation is None:
        for name in ("examples", "profiles"):
            shutil.copytree(CHECKOUT / name, folder / name, ignore=shutil.ignore_patterns("__pyc*"))
    else:
        environment.pop("PYTHONPATH", None)
    for step in steps_in(text):
        if isinstance(step, File):
            (folder / step.name).parent.mkdir(parents=True, exist_ok=True)
            (folder / step.name).write_text(step.text)
        elif re.fullmatch(r"cd \S+", step.command):
            folder = (folder / step.arguments[0]).resolve(strict=True)
        elif with_slow or not step.is_slow:
            prefix = private_network() if "--launcher" in step.command else ()
            command = [*prefix, "bash", "-c", step.command]
            needs_torch = "--script" in step.command or "elastic_job" in step.command
            variables = environment | (torch_environment() if needs_torch else {})
            screen = run_on_terminal(command, COLUMNS, folder, variables)
            printed = _FIRST_USE.sub("", screen.text).replace(f"{folder}/", "")
            yield step, screen._replace(text=printed)


def _reader_environment(scratch: Path, installation: Path) -> dict[str, str]:
    """Return variables with which emucoll has an empty history, and git needs no settings."""
    environment = {name: value for name, value in os.environ.items() if name != "EMUCOLL_HISTORY"}
    for role in ("AUTHOR", "COMMITTER"):
        environment |= {f"GIT_{role}_NAME": "reader", f"GIT_{role}_EMAIL": "reader@example.org"}
    return environment | {
        "PATH": f"{installation / 'bin'}:{os.environ['PATH']}",
        "EMUCOLL_STATE": str(scratch / "state"),
        "GIT_CONFIG_GLOBAL": os.devnull,
        "GIT_PAGER": "cat",
    }


def shape_of(text: str) -> str:
    """Return a text without what differs between runs: the machine, numbers, and line breaks."""
    words = re.sub(r"^[# ]+", "", _MACHINE.sub("", text), flags=re.M)
    return " ".join(_NUMBER.sub("0", words).split())


def is_current(example: Example, screen: Screen) -> bool:
    """Return whether the page shows what the command has printed, apart from the numbers."""
    shown, printed = shape_of(example.shown), shape_of(screen.text)
    if screen.exit_code != example.exit_code:
        return False
    if example.is_excerpt:
        lines = [line for line in example.shown.splitlines() if line.strip() != LEFT_OUT]
        return all(shape_of(line) in printed for line in lines)
    if example.varies:
        return shown.split()[:1] == printed.split()[:1]
    return shown == printed


def assert_current(page: Path, scratch: Path, with_slow: bool) -> None:
    for example, screen in follow(page.read_text(), scratch, with_slow):
        assert is_current(example, screen), (
            f"`{example.command}` exited with {screen.exit_code}, and printed:\n{screen.text}\n"
            f"python -m tests.documented {page.relative_to(CHECKOUT)} renews the page"
        )


def renew(page: Path, with_slow: bool) -> bool:
    """Write today's output into a page. Return False if something needs an editor's attention."""
    text, is_fine = page.read_text(), True
    with tempfile.TemporaryDirectory() as scratch:
        printed = list(follow(text, Path(scratch), with_slow))
    text = page.read_text()  # it may have been edited meanwhile
    current = examples_in(text)
    for example, screen in reversed(printed):
        same = [other for other in current if other.command == example.command]
        if not same:
            continue
        current.remove(place := same[-1])
        if screen.exit_code == place.exit_code and not place.is_excerpt:
            text = text[: place.shown_at] + screen.text + text[place.shown_at + len(place.shown) :]
        elif not is_current(place, screen):
            print(f"{page}: `{place.command}` exited with {screen.exit_code}:\n{screen.text}")
            is_fine = False
    page.write_text(text)
    return is_fine


def main() -> None:
    parser = argparse.ArgumentParser(description="Write today's output into the manual's pages.")
    parser.add_argument("pages", nargs="*", type=Path, default=PAGES)
    parser.add_argument("--slow", action="store_true", help="run the slow examples, too")
    arguments = parser.parse_args()
    results = [renew(page, arguments.slow) for page in arguments.pages]
    sys.exit(not all(results))


if __name__ == "__main__":
    main()
