"""`emucoll attach`: lends this host to a run that waits for hosts, as a pod of Kubernetes does."""

import socket

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.runtime.launch.host import run_host
from emucoll.harness.runtime.rpc.join_token import JoinToken, keys_from_environment
from emucoll.harness.spec.launch import ATTACH_TIMEOUT_S
from emucoll.harness.spec.options.option import TIME, Option
from emucoll.harness.spec.run import is_endpoint

_OPTIONS = [
    Option("--name NAME", "Name of this host in the run [its host name]."),
    Option(
        "--launch-timeout T",
        "Time to wait for the controller [600s].",
        TIME,
        default=ATTACH_TIMEOUT_S,
    ),
]


# This command prints no result, so it has neither `--json` nor the decorator of the others.
@click.command("attach", params=[option.to_click() for option in _OPTIONS])
@click.argument("controller", metavar="HOST:PORT")
def attach(controller: str, name: str | None, launch_timeout: float) -> None:
    """Run workers on this host for one `emucoll run --launcher attach:N` at HOST:PORT. Both need
    the same EMUCOLL_SECRET.

    Exit codes: 0 the run has ended, well or not; 2 usage; 3 the controller was not reached, or
    lost.
    """
    _host, _, port = controller.rpartition(":")
    if not is_endpoint(controller) or not 0 < int(port) < 65536:
        raise UsageError(f"{controller!r}: expected the controller's HOST:PORT")
    token = JoinToken(
        name=name or socket.gethostname(),
        controller=f"tcp://{controller}",
        credentials=keys_from_environment().credentials,
        connect_s=launch_timeout,
    )
    start_fork_server()  # the process from which this host's workers are forked
    raise SystemExit(run_host(token))
