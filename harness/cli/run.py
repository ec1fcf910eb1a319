"""`emucoll run`: starts n ranks over real TCP, forms the ring, runs the AllGather, and verifies
every byte.
"""

import sys
from typing import Any

import click

from emucoll.harness.cli.ending import exit_on_error, finish, write_stderr
from emucoll.harness.cli.grouped import RUN_GROUPS, GroupedCommand
from emucoll.harness.cli.parting import start_fork_server
from emucoll.harness.options.options import make_spec, spec_options
from emucoll.harness.progress import Progress
from emucoll.harness.results.schema import RunResult
from emucoll.harness.run import worlds
from emucoll.harness.spec.spec import Spec
from emucoll.harness.text.failure import render_failure


@click.command("run", cls=GroupedCommand, groups=RUN_GROUPS)
@spec_options
@click.option(
    "--json",
    "as_json",
    is_flag=True,
    help="Print one JSON document to stdout (schema emucoll.run/1).",
)
@click.option("--quiet", is_flag=True, help="Show no progress on stderr.")
def run(as_json: bool, quiet: bool, **options: Any) -> None:
    """Run ranks for real on this machine, or in virtual time.

    Exit codes: 0 ok, 1 wrong data or a rank raised, 2 usage or refused, 3 the harness failed, 130
    interrupted.
    """
    if options["world"] == "loopback":
        start_fork_server()
    from emucoll.harness.text.table import render

    spec: Spec | None = None
    progress = Progress(enabled=not quiet)

    def failed(result: RunResult) -> RunResult:
        """Add what is known of the input to the result."""
        if spec is not None:
            result.spec, result.seed, result.nranks = spec, spec.seed, spec.nranks
        return result

    with exit_on_error(as_json, failed, progress):
        spec = make_spec(options)
        result = worlds.run(spec, progress)
    if result.error is not None and not as_json and not sys.stdout.isatty():
        write_stderr(
            render_failure(result)
        )  # on a terminal the table, which ends with it, is enough
    finish(result, render(result), as_json, result.exit_code)
