"""The cost of forming the ring: CPU time against a C program that does the same, and memory."""

from functools import partial

from benchmarks.pairs import Benchmarks, Figure, c_program, emucoll


def cpu_per_rank(nranks: int, flags: tuple[str, ...], figure: Figure) -> None:
    """Microseconds of CPU time of the workers and the store for each rank, from the start of the
    first rank to the end of the last. The C program gets the layout that emucoll has chosen.
    """
    result = emucoll(nranks, "--allgather", "none", *flags)
    cpu_s = result["work"]["ranks"]["cpu_s"] + result["work"]["store"]["cpu_s"]
    limit = c_program(
        "formation_limit", nranks, result["workers"], result["start_window"] or nranks
    )
    figure.pairs.append((cpu_s / nranks * 1e6, limit["cpu_us_per_rank"]))


def memory_per_rank(figure: Figure) -> None:
    """The workers' peak memory for each of 262,144 ranks. The ratio gives it in KiB."""
    memory = emucoll(262_144, "--steps", 1)["memory"]
    figure.pairs.append((memory["rss_bytes_per_rank"], 1024))


SMALL_FORMATIONS: Benchmarks = {
    partial(cpu_per_rank, 12_000, ("--workers", "2")): [
        Figure("CPU per formed rank at 12,000, store included ÷ C", "", "us")
    ],
}
LARGE_FORMATIONS: Benchmarks = {
    partial(cpu_per_rank, 98_304, ()): [
        Figure("CPU per formed rank at 98,304, store included ÷ C", "", "us")
    ],
    memory_per_rank: [Figure("memory per rank at 262,144 ÷ 1 KiB", "", "bytes")],
}
