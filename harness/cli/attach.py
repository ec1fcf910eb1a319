"""`emucoll attach`: lends this host to a run that waits for hosts, as a pod of Kubernetes does."""

import socket

import click

from emucoll.errors import UsageError
from emucoll.harness.cli.forkserver import start_fork_server
from emucoll.harness.cli.help import HELP_SETTINGS, DocumentedCommand
from emucoll.harness.runtime.launch.host import run_host
from emucoll.harness.runtime.rpc.join_token import JoinToken, keys_from_environment
from emucoll.harness.spec.launch import ATTACH_TIMEOUT_S
from emucoll.harness.spec.options.option import TIME, Option
from emucoll.harness.spec.run import is_endpoint

_OPTIONS = [
    Option("--name NAME", "Name of this host in the run. Default: its host name."),
    Option(
        "--launch-timeout T",
        "How long to wait for the controller. Default: 600s.",
        TIME,
        default=ATTACH_TIMEOUT_S,
    ),
]


# This command prints no result, so it has neither `--json` nor the decorator of the others.
@click.command(
    "attach",
    cls=DocumentedCommand,
    context_settings=HELP_SETTINGS,
    params=[option.to_click() for option in _OPTIONS],
)
@click.argument("controller", metavar="HOST:PORT")
def attach(controller: str, name: str | None, launch_timeout: float) -> None:
    """Add this host to a run that is waiting for hosts.

    Use this command where emucoll cannot start processes on the hosts itself, as on Kubernetes.
    HOST:PORT is the address of an `emucoll run --launcher attach:N`. Both commands need the same
    secret of at least 32 characters in the environment variable `EMUCOLL_SECRET`. The host leaves
    after one run.

        # On the host n0:
        emucoll run -np 4096 --launcher attach:2 --control-port 7000
        # On each of two other hosts:
        emucoll attach n0:7000

    The exit code is 0 when the run has ended, even if the run failed. It is 3 if the controller
    could not be reached or was lost.

    For a guide, see docs/guides/use-several-hosts.md.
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
