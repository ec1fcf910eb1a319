"""The examples of the README and the manual: commands with the output that they show.

An example is a block marked `console`. Its commands begin with `$ emucoll`; the lines after a
command are some of its output, and `…` stands for what is left out. `python -m tests.documented`
runs all of them again and writes today's lines in their places.
"""

import re
import shlex
import subprocess
import sys
import tempfile
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

from emucoll.harness.runtime import state_machine as lifecycle

CHECKOUT = Path(__file__).resolve().parents[1]
PAGES = sorted([CHECKOUT / "README.md", *(CHECKOUT / "docs").rglob("*.md")])
COMMAND = "$ emucoll "
LEFT_OUT = "…"
_BLOCK = re.compile(r"```console\n(.*?)```", re.S)
_NUMBER = re.compile(r"\b[0-9a-f]{8}\b|\d[\d.,]*(?:e[-+]?\d+)?")
_STAGES = re.compile(r"(\|stage\|waits for\|then\|\n.*\n)(?:\|.*\n)*")


class Example(NamedTuple):
    """A command, and the lines of its output that a page shows."""

    arguments: list[str]
    shown: str
    is_on_terminal: bool = False


def examples_in(text: str) -> list[Example]:
    """Return the examples of a page, in their order: later ones may need what earlier ones keep."""
    found = []
    for block in _BLOCK.findall(text):
        for example in re.split(r"^(?=\$ )", block, flags=re.M):
            command, _, shown = example.partition("\n")
            if command.startswith(COMMAND):
                arguments = shlex.split(command.removeprefix(COMMAND), comments=True)
                found.append(Example(arguments, shown, command.endswith("# on a terminal")))
    return found


def shape_of(text: str) -> str:
    """Return a text without what differs from run to run: numbers, alignment and line ends."""
    words = re.sub(r"^[# ]+", "", text, flags=re.M)
    return " ".join(_NUMBER.sub("0", words).split())


def stale_lines(example: Example, output: str) -> list[str]:
    """Return the lines that a page shows, and the command no longer prints."""
    printed = shape_of(output)
    return [
        line
        for line in example.shown.splitlines()
        if line.strip() != LEFT_OUT and shape_of(line) not in printed
    ]


def renewed(text: str, run: Callable[[list[str]], str]) -> str:
    """Return the page with today's output."""

    def renew(block: re.Match[str]) -> str:
        written = ""
        for example in re.split(r"^(?=\$ )", block[1], flags=re.M):
            command, _, shown = example.partition("\n")
            if not command.startswith(COMMAND):
                written += example
                continue
            output = run(shlex.split(command.removeprefix(COMMAND), comments=True))
            written += f"{command}\n{_renewed_lines(shown, output)}"
        return f"```console\n{written}```"

    return _BLOCK.sub(renew, text)


def _renewed_lines(shown: str, output: str) -> str:
    """Return today's lines, or the shown ones if it is not clear for each which it has become."""
    written = ""
    for line in shown.splitlines():
        fitting = {each for each in output.splitlines() if shape_of(each) == shape_of(line)}
        if line.strip() != LEFT_OUT and len(fitting) != 1:
            return shown
        written += f"{next(iter(fitting), line)}\n"
    return written


def with_stages(text: str) -> str:
    """Return a page with today's table of a run's stages, if it has one."""
    rows = "".join(
        f"|{stage.value}|`{event.__name__}` of {who}|{then.value}|\n"
        for stage, (event, who, then, _) in lifecycle._TRANSITIONS.items()
    )
    return _STAGES.sub(lambda found: found[1] + rows, text)


def main() -> None:
    """Write today's output into every page."""
    for page in PAGES:
        with tempfile.TemporaryDirectory() as folder:
            link_what_examples_use(Path(folder))

            def run(arguments: list[str], folder: str = folder) -> str:
                command = [sys.executable, "-m", "emucoll.harness.cli.main", *arguments]
                ended = subprocess.run(command, cwd=folder, capture_output=True, text=True)
                return ended.stderr + ended.stdout

            text = page.read_text()
            if (today := renewed(with_stages(text), run)) != text:
                page.write_text(today)
                print(f"renewed {page.relative_to(CHECKOUT)}")


def link_what_examples_use(folder: Path) -> None:
    """Give a working folder the checkout's folders that examples name."""
    for name in ("examples", "profiles"):
        (folder / name).symlink_to(CHECKOUT / name)


if __name__ == "__main__":
    main()
