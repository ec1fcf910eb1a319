"""`emucoll export`: writes an AllGather for another simulator, or a run for Perfetto's UI."""

import sys
from typing import Any

from emucoll.collectives.schedule import rounds_run
from emucoll.errors import UsageError
from emucoll.harness.cli.decorator import Invocation, Output, command
from emucoll.harness.cli.output import emit
from emucoll.harness.formatting import printable
from emucoll.harness.results.schema import ExportedRank, ExportedServer, ExportResult
from emucoll.harness.results.storage import check_file_writable, save_file, save_lines
from emucoll.harness.spec.names import check_known_name
from emucoll.harness.spec.options.option import COUNT, RANKS, SIZE, Option
from emucoll.loading import find_schedule
from emucoll.sim.goal import goal

_DEFAULT_RECORD_BYTES = 120
_PERFETTO = Option("--perfetto FILE", "Write the trace of a run to this file.")
_PERFETTO_OPTIONS = [
    Option("--from DIR", "Directory that `emucoll run --out DIR` wrote.", dest="directory"),
    Option(
        "--ranks LIST",
        "Ranks to include, such as `0,7,100-103`. By default, the trace includes rank 0, the "
        "slowest, median and fastest ranks, and the first rank of each of the first four hosts.",
        RANKS,
    ),
]
_GOAL = Option("--goal", "Write the messages of an AllGather in the GOAL format.", dest="as_goal")
_GOAL_OPTIONS = [
    Option("-np, --nranks N", "Number of ranks, which --goal requires.", COUNT),
    Option("--allgather A", "AllGather algorithm, such as `ring-bidir`. Default: `ring`."),
    Option("--record-bytes B", "Bytes that each rank contributes. Default: 120.", SIZE),
    Option("--steps S", "Export only the first S steps. Default: all steps.", COUNT),
    Option("--out FILE", "Write to this file instead of stdout."),
]
_OPTIONS = {
    "Export a run": [_PERFETTO, *_PERFETTO_OPTIONS],
    "Export an AllGather": [_GOAL, *_GOAL_OPTIONS],
    "Output": [],
}


@command(ExportResult, _OPTIONS)
def export(invocation: Invocation, **options: Any) -> Output:
    """Export a run to Perfetto, or an AllGather to LogGOPSim.

    With --perfetto, the command writes a timeline of the ranks and servers of a saved run. You can
    open this trace at `ui.perfetto.dev`. A run that was saved with --no-record cannot be exported.

        emucoll export --perfetto run.pftrace --from out/mine

    With --goal, the command writes the messages of an AllGather and their dependencies in GOAL,
    which is the input format of the network simulator LogGOPSim. Only rings that forward whole
    blocks can be exported, such as `ring` and `ring-bidir`.

        emucoll export --goal -np 64 --allgather ring-bidir --out ring.goal
    """
    if choose_format(options) == "goal":
        goal_options = {option.name: options[option.name] for option in _GOAL_OPTIONS}
        return Output(_export_goal(invocation.as_json, **goal_options), text="")
    result = _export_perfetto(options["perfetto"], options["directory"], options["ranks"])
    return Output(result, _render_trace_summary(result))


def choose_format(options: dict[str, Any]) -> str:
    """Return "goal" or "perfetto", whichever is asked for.

    Raises UsageError for none or both, for an option of the other one, and for a missing option.
    """
    as_goal, perfetto = options["as_goal"], options["perfetto"]
    if not as_goal and perfetto is None:
        raise UsageError("export needs a format. Give --goal, or --perfetto FILE --from DIR.")
    if as_goal and perfetto is not None:
        raise UsageError("--goal and --perfetto cannot be combined. Give one of the two.")
    chosen, other = ("goal", "perfetto") if as_goal else ("perfetto", "goal")
    options_of_other = _PERFETTO_OPTIONS if as_goal else _GOAL_OPTIONS
    for option in options_of_other:
        if options[option.name] is not None:
            raise UsageError(
                f"{option.flag} applies to --{other}, not to --{chosen}. Leave it out."
            )
    if as_goal and options["nranks"] is None:
        raise UsageError("--goal needs the number of ranks. Add -np N.")
    if not as_goal and options["directory"] is None:
        raise UsageError(
            "--perfetto needs a saved run. Add --from DIR, where `emucoll run --out DIR` saved it."
        )
    return chosen


def _export_goal(
    as_json: bool,
    nranks: int,
    allgather: str | None,
    record_bytes: int | None,
    steps: int | None,
    out: str | None,
) -> ExportResult:
    """Write the first `steps` rounds of an AllGather (None: all) in GOAL, the input format of the
    simulator LogGOPSim, to the file `out` or else to stdout. Raises UsageError.
    """
    for flag, value in (("-np", nranks), ("--steps", steps)):
        if value is not None and value < 1:
            raise UsageError(f"{flag} is {value}: expected at least 1")
    # The options have no defaults, so that `choose_format` can tell which were given.
    allgather = "ring" if allgather is None else allgather
    record_bytes = _DEFAULT_RECORD_BYTES if record_bytes is None else record_bytes
    check_known_name("AllGather", allgather)
    if as_json and out is None:
        raise UsageError("--json and the schedule would both go to stdout. Add --out FILE.")
    schedule = find_schedule(allgather)
    rounds = rounds_run(schedule, nranks, steps)
    lines = goal(schedule, nranks, rounds, record_bytes)
    if out is None:
        for line in lines:
            emit(line.encode())
        sys.stdout.flush()
    else:
        save_lines(lines, out)
    traffic_per_rank = schedule.traffic(nranks, rounds, record_bytes)
    return ExportResult(
        ok=True,
        file=out,
        form="goal",
        nranks=nranks,
        allgather=allgather,
        steps=rounds,
        messages=nranks * traffic_per_rank.messages,
        bytes=nranks * traffic_per_rank.sent_bytes,
    )


def _export_perfetto(file: str, directory: str, ranks: tuple[int, ...] | None) -> ExportResult:
    """Write the run in `directory` to `file`, as a trace for Perfetto. It shows these `ranks`, or
    by default the notable ones, such as the slowest and the fastest. Raises UsageError.
    """
    from emucoll.harness.report.perfetto import build_trace
    from emucoll.harness.results.analysis.notable_ranks import label_notable_ranks
    from emucoll.harness.results.saved_run import check_ranks_recorded, load_recorded

    run = load_recorded(directory)
    check_ranks_recorded(run, ranks or ())
    rank_labels = label_notable_ranks(run.ranks, run.totals, run.spec.ranks_per_host, ranks)
    check_file_writable(file, "--perfetto")
    trace = build_trace(run.result, run.recording, rank_labels)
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
            for rank, name in rank_labels.items()
        ],
        servers=[ExportedServer(name=name, spans=count) for name, count in trace.served.items()],
        counters=trace.counters,
    )


def _render_trace_summary(result: ExportResult) -> str:
    """Return a line for each rank, server and set of counters in an exported trace."""
    lines = [f"{rank.name}: {rank.spans} spans" for rank in result.ranks]
    lines += [f"{server.name}: {server.spans} spans" for server in result.servers]
    lines += [f"{process}: {', '.join(names)}" for process, names in result.counters.items()]
    lines.append(f"# The trace {result.file} has {len(result.ranks)} of {result.nranks} ranks.")
    lines.append("# To view it, open it at https://ui.perfetto.dev")
    return "".join(f"{printable(line)}\n" for line in lines)
