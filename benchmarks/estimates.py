"""Times the four commands that estimate a user's design, from the command line.

    python -m benchmarks.estimates [RANKS…]

Each time is also given as a multiple of one `emucoll run --world virtual` of the same job.
"""

import subprocess
import sys
import tempfile
from collections.abc import Iterator, Sequence
from pathlib import Path
from time import monotonic

from tests.planted.ordinary import design
from tests.repositories import commit, write

_SEEDS = {"program": 108, "formation": 109, "allgather": 110}
"""Designs without notable computation, which all commands can run at 98,304 ranks."""


def _commands(kind: str, nranks: int, record_bytes: int | None) -> Iterator[list[str]]:
    code, n = [f"--{kind}", "mine:design"], str(nranks)
    records = [] if record_bytes is None else ["--record-bytes", str(record_bytes)]
    yield ["run", "--world", "virtual", "-np", n, *code, *records]
    yield ["sweep", "-np", "16", "--target", n, "--out", "../sweep", *code, *records]
    if kind != "program":
        yield ["project", "-np", n, *code, *records]
    yield ["profile", "--target", n, *code, *records]
    if record_bytes in (None, 28):  # a default check has no other size of records
        yield ["check", "--base", "main", "--target", n, *code]


def _time_commands(kind: str, nranks: int, record_bytes: int | None) -> dict[str, float]:
    seconds, source = {}, design(_SEEDS[kind]).source
    with tempfile.TemporaryDirectory() as folder:
        commit(top := Path(folder, "repository"), {"mine.py": source})
        write(top, {"mine.py": source.replace("rank % 8", "rank % 4")})
        for words in _commands(kind, nranks, record_bytes):
            began_s = monotonic()
            command = [sys.executable, "-m", "emucoll", *words, "--quiet"]
            subprocess.run(command, cwd=top, stdout=subprocess.DEVNULL, check=True)
            seconds[words[0]] = monotonic() - began_s
    return seconds


def main(sizes: Sequence[int]) -> None:
    """Print a table in Markdown."""
    names = "sweep", "project", "profile", "check"
    print(f"| Design | Ranks | run | {' | '.join(names)} |\n|{'---|' * 7}")
    for nranks in sizes:
        for kind, record_bytes in (
            *(("program", None), ("formation", None)),
            *(("allgather", 28), ("allgather", 2320)),
        ):
            seconds = _time_commands(kind, nranks, record_bytes)
            run_s = seconds["run"]
            cells = [
                f"{seconds[name]:.0f} s ({seconds[name] / run_s:.1f})" if name in seconds else "-"
                for name in names
            ]
            label = kind if record_bytes is None else f"{kind}, {record_bytes:,} B"
            print(f"| {label} | {nranks:,} | {run_s:.1f} s | {' | '.join(cells)} |", flush=True)


if __name__ == "__main__":
    main([int(word) for word in sys.argv[1:]] or [1024, 98_304])
