"""`emucoll export`: writes an AllGather for another simulator, or a run for Perfetto's UI."""

import sys
from typing import Any

import click

from emucoll.collectives.schedule import rounds_run
from emucoll.errors import UsageError
from emucoll.harness.cli.output import emit, exit_on_error, finish
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import ExportResult
from emucoll.harness.results.storage import check_file_writable, save_file, save_lines
from emucoll.harness.spec.names import refuse_unknown
from emucoll.harness.spec.options.run import COUNT, RANKS, SIZE
from emucoll.loading import find_schedule
from emucoll.sim.goal import goal

_GOAL_OPTIONS = ("nranks", "allgather", "record_bytes", "steps", "out")
"""The options that only --goal takes."""
_PERFETTO_OPTIONS = ("directory", "ranks")
"""The options that only --perfetto takes."""
_FLAGS = {"nranks": "-np", "directory": "--from"}
"""The flags of options whose flag is not their name."""


@click.command("export")
@click.option(
    "--goal", "as_goal", is_flag=True, help="Export an AllGather in the GOAL format, for LogGOPSim."
)
@click.option(
    "--perfetto", metavar="FILE", help="Export a run to this file as a trace for ui.perfetto.dev."
)
@click.option(
    "-np", "--nranks", "nranks", type=COUNT, metavar="N", help="With --goal, number of ranks."
)
@click.option(
    "--allgather",
    metavar="A",
    help="With --goal, AllGather algorithm (see emucoll allgathers) [ring].",
)
@click.option(
    "--record-bytes",
    type=SIZE,
    metavar="B",
    help="With --goal, bytes that each rank contributes [120].",
)
@click.option(
    "--steps", type=COUNT, metavar="S", help="With --goal, export only the first S steps [all]."
)
@click.option("--out", metavar="FILE", help="With --goal, file to write to [stdout].")
@click.option(
    "--from",
    "directory",
    metavar="DIR",
    help="With --perfetto, directory that emucoll run --out has written.",
)
@click.option(
    "--ranks",
    type=RANKS,
    metavar="LIST",
    help="With --perfetto, ranks to show, as in 0,7,100-103 [rank 0, the slowest, the median, "
    "the fastest, the leaders of the first hosts].",
)
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.export/1).",
)
def export(as_json: bool, **options: Any) -> None:
    """Export an AllGather's messages, and what each waits for, to another simulator; or export what
    ranks and servers of a run did over time to Perfetto's UI.
    """
    with exit_on_error(as_json, lambda failed: ExportResult(ok=False, error=failed.error)):
        if choose_format(options) == "goal":
            result = _export_goal(as_json, **{name: options[name] for name in _GOAL_OPTIONS})
            text = ""
        else:
            result = _export_run(options["perfetto"], options["directory"], options["ranks"])
            text = _render(result)
    finish(result, text, as_json, 0)


def choose_format(options: dict[str, Any]) -> str:
    """Return "goal" or "perfetto", whichever is asked for.

    Raises UsageError for none or both, for an option of the other one, and for a missing option.
    """
    as_goal, perfetto = options["as_goal"], options["perfetto"]
    if not as_goal and perfetto is None:
        raise UsageError("export: as what? give --goal, or --perfetto FILE --from DIR")
    if as_goal and perfetto is not None:
        raise UsageError("export: --goal and --perfetto: give one of the two")
    form, other, wrong = (
        ("goal", "--perfetto", _PERFETTO_OPTIONS)
        if as_goal
        else ("perfetto", "--goal", _GOAL_OPTIONS)
    )
    for name in wrong:
        if options[name] is not None:
            flag = _FLAGS.get(name, f"--{name.replace('_', '-')}")
            raise UsageError(f"export --{form}: {flag} is of {other}; leave it out")
    needed = "nranks" if as_goal else "directory"
    if options[needed] is None:
        what = "-np N" if as_goal else "--from DIR, the directory that emucoll run --out wrote"
        raise UsageError(f"export --{form}: add {what}")
    return form


def _export_goal(
    as_json: bool,
    nranks: int,
    allgather: str | None,
    record_bytes: int | None,
    steps: int | None,
    out: str | None,
) -> ExportResult:
    """Write an AllGather in the GOAL format. Raises UsageError."""
    for flag, value in (("-np", nranks), ("--steps", steps)):
        if value is not None and value < 1:
            raise UsageError(f"{flag} is {value}: expected at least 1")
    allgather = "ring" if allgather is None else allgather
    record_bytes = 120 if record_bytes is None else record_bytes
    refuse_unknown("AllGather", allgather)
    if as_json and out is None:
        raise UsageError("--json and the schedule both want stdout: add --out FILE")
    schedule = find_schedule(allgather)
    rounds = rounds_run(schedule, nranks, steps)
    lines = goal(schedule, nranks, rounds, record_bytes)
    if out is None:
        for line in lines:
            emit(line.encode())
        sys.stdout.flush()
    else:
        save_lines(lines, out)
    traffic = schedule.traffic(nranks, rounds, record_bytes)
    return ExportResult(
        ok=True,
        file=out,
        form="goal",
        nranks=nranks,
        allgather=allgather,
        steps=rounds,
        messages=nranks * traffic.messages,
        bytes=nranks * traffic.sent_bytes,
    )


def _export_run(file: str, directory: str, asked: tuple[int, ...] | None) -> ExportResult:
    """Write a run as a trace for Perfetto. Raises UsageError."""
    from emucoll.harness.report.perfetto import build_trace
    from emucoll.harness.results.analysis.notable_ranks import name_ranks
    from emucoll.harness.results.saved_run import check_ranks_recorded, load_recorded
    from emucoll.harness.results.schema import ExportedRank, ExportedServer

    run = load_recorded(directory)
    check_ranks_recorded(run, asked or ())
    names = name_ranks(run.ranks, run.totals, run.spec.ranks_per_host, asked)
    check_file_writable(file, "--perfetto")
    trace = build_trace(run.result, run.recording, names)
    save_file(trace.data, file)
    return ExportResult(
        ok=True,
        kind=run.result.kind,
        spec=run.result.spec,
        environment=run.result.environment,
        seed=run.result.seed,
        file=file,
        form="perfetto",
        nranks=run.result.nranks,
        ranks=[
            ExportedRank(rank=rank, name=name, spans=trace.spans[rank])
            for rank, name in names.items()
        ],
        servers=[ExportedServer(name=name, spans=count) for name, count in trace.served.items()],
        counters=trace.counters,
    )


def _render(result: ExportResult) -> str:
    """Return what the trace contains, one thing for each line."""
    lines = [f"{each.name}: {each.spans} spans" for each in result.ranks]
    lines += [f"{each.name}: {each.spans} spans" for each in result.servers]
    lines += [f"{process}: {', '.join(names)}" for process, names in result.counters.items()]
    lines.append(
        f"# {len(result.ranks)} of {result.nranks} ranks in {printable(result.file or '')}"
    )
    lines.append("# open it in https://ui.perfetto.dev")
    return "".join(f"{printable(line)}\n" for line in lines)
