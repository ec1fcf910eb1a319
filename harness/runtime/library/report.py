"""The parts of a run's text and page that are about a real library."""

from emucoll.harness.formatting import (
    format_bytes,
    format_count,
    format_or_dash,
    format_seconds,
    pluralize,
    printable,
)
from emucoll.harness.report.model import Block, Line, Part, Section, Table, Text
from emucoll.harness.results.schema import Library, RunResult
from emucoll.harness.results.storage import LOGS_FOLDER
from emucoll.harness.spec.run import Spec
from emucoll.hosts import host_sizes

_CALLS_SHOWN = 3


def describe_ranks(spec: Spec) -> str:
    """Return which ranks are real, such as `one real rank among 98,304`."""
    if spec.real == "one":
        return f"one real rank among {spec.nranks:,}"
    return pluralize(spec.nranks, "real rank")


def spec_lines(spec: Spec) -> list[str]:
    """Return the first lines of the report, which say what was run."""
    sizes = ",".join(map(str, host_sizes(spec.ranks_per_host)))
    return [
        f"nranks {spec.nranks} ranks-per-host {sizes} real {spec.real} "
        f"deadline {spec.deadline_s:g} s",
        f"library {printable(spec.library or '')}",
    ]


def total_line(total_s: float, spec: Spec) -> str:
    """Return the header's line about the wall time."""
    others = ", with the impersonation of the others" if spec.real == "one" else ""
    return f"total {total_s:.3f} s of wall time until the last call had returned{others} (measured)"


def library_parts(result: RunResult) -> list[Part]:
    """Return the report's paragraphs about what the library did; none if the run has failed."""
    if (library := result.library) is None or result.spec is None:
        return []
    return [
        [_summary(library, result.spec), *(Line(line) for line in _details(library))],
        _allgathers_table(library).unless_empty(),
        _timers_table(library).unless_empty() if library.real_ranks == 1 else None,
    ]


def library_verdict(result: RunResult) -> Section | None:
    """Return the first section of the page; None if the run has failed."""
    if (library := result.library) is None or result.spec is None:
        return None
    text = f"{_summary(library, result.spec)}."
    if shares := _timer_shares(library):
        largest = max(shares, key=lambda timer: shares[timer])
        text += f" NCCL's longest timer is {largest}, with {shares[largest]:.0%} of the total."
    caveat = Text(f"This run leaves out {describe_caveat(library)}", look="quiet")
    return Section("verdict", "Verdict", [Text(text, look="lead"), caveat])


def library_section(result: RunResult) -> Section | None:
    """Return the page's section about what the library did; None if the run has failed."""
    if (library := result.library) is None:
        return None
    calls = [(function, format_count(count)) for function, count in library.gpu_calls.items()]
    blocks: list[Block] = [
        Text("\n".join(_details(library)), look="code"),
        _allgathers_table(library).unless_empty(),
        Table(("function", "calls"), calls, caption="GPU calls of one rank", is_folded=True),
    ]
    return Section("library", "The library", blocks)


def _timer_shares(library: Library) -> dict[str, float]:
    """Return each timer's share of the total."""
    total_s = library.timers.get("total")
    timers = library.timers.items()
    return {name: seconds / total_s for name, seconds in timers if total_s and name != "total"}


def _timers_table(library: Library) -> Table:
    shares = _timer_shares(library)
    rows = [(name, f"{library.timers[name]:.3f}", f"{share:.0%}") for name, share in shares.items()]
    return Table(("NCCL's timer", f"{library.clock} (s)", "share"), rows)


def _summary(library: Library, spec: Spec) -> str:
    per_rank = "" if library.real_ranks == 1 else " a rank"
    scope = ", before the groups" if spec.groups else ""
    return (
        f"NCCL {library.version}, {describe_ranks(spec)}{scope}: "
        f"{format_or_dash(library.channels)} channels, "
        f"{format_seconds(library.cpu_s)} of CPU{per_rank}, "
        f"{format_bytes(library.peak_rss_bytes)} of memory at the peak and "
        f"{format_bytes(library.device_bytes)} allocated on the GPU"
    )


def _details(library: Library) -> list[str]:
    lines = []
    if library.timings_line is not None:
        lines.append(f"its log: {printable(library.timings_line)}")
    most_called = list(library.gpu_calls.items())[:_CALLS_SHOWN]
    calls = ", ".join(f"{function} {count:,}" for function, count in most_called)
    lines.append(f"a rank's {sum(library.gpu_calls.values()):,} calls of the GPU: {calls}, ...")
    if library.variables:
        lines.append(describe_variables(library.variables))
    return lines


def describe_variables(variables: dict[str, str]) -> str:
    """Return a line with the user's variables."""
    settings = " ".join(f"{name}={value}" for name, value in variables.items())
    return f"your variables: {printable(settings)}"


def _allgathers_table(library: Library) -> Table:
    rows = [
        (str(number), "two-way" if allgather.two_way else "one-way", allgather.record_bytes)
        for number, allgather in enumerate(library.allgathers, start=1)
    ]
    return Table(("AllGather", "ring", "record bytes"), rows, text_columns=2)


def describe_caveat(library: Library) -> str:
    """Return what a run with a real library cannot see."""
    gpu = "a GPU call returns at once, and no kernel is loaded"
    if "root" in library.left_out:
        return (
            f"the network, the root and the GPU. The other ranks are impersonated and never late; "
            f"{gpu}. NCCL's timers are the real rank's CPU time here, and the counts are that "
            "rank's alone. A cluster adds the waiting."
        )
    if "network" in library.left_out:
        return (
            f"the network and the GPU: {gpu}. NCCL's timers are wall time, in which the ranks "
            "also wait for this machine's cores. Counts carry over to a cluster, seconds do not."
        )
    return (
        f"the GPU: {gpu}. NCCL's timers are wall time, in which the ranks of a host also wait for "
        "its cores."
    )


def logs_line(result: RunResult) -> Line | None:
    """Return where the ranks' logs are."""
    if result.spec is None or result.spec.library is None:
        return None
    if result.spec.out is None:
        return Line("NCCL's logs: not kept (--out DIR keeps them)")
    return Line(f"NCCL's logs: {result.spec.out.rstrip('/')}/{LOGS_FOLDER}/")
