"""The Ray driver of one run: a STRICT_SPREAD placement group, and on each node an actor that runs
the host's command.

It reads its request from stdin and lives until stdin ends. On stdout it reports, as lines of JSON,
the hosts, their failures, or why the cluster cannot be used. It runs as a script and imports
nothing of emucoll, so that Ray sends the actor's code along, and a node without emucoll can report
that.
"""

import json
import os
import select
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from typing import Any

CPU_CLAIM = 0.001
"""The CPUs that an actor reserves. `emucoll check` makes two runs on the same nodes at once."""


class HostActor:
    """Runs one command on its node."""

    def run(self, command: list[str], token: dict[str, Any]) -> str | None:
        """Run the command to its end with the join `token` on its stdin, and return its last lines
        if it has failed.
        """
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, bufsize=0, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
        ) as host:
            assert host.stdin is not None and host.stdout is not None
            # If Ray kills this actor, the pipe closes, and that ends the command, too.
            host.stdin.write(json.dumps({**token, "ends_with_stdin": True}).encode() + b"\n")
            lines = host.stdout.read().decode(errors="replace").splitlines()
        return "\n".join(lines[-3:]) if host.returncode else None


def _choose_nodes(nodes: list[dict[str, Any]], chosen: list[str]) -> dict[str, str]:
    """Return the address of each node to use, by its name: of those in `chosen`, or else of all
    that have CPUs. Raises LookupError.
    """
    usable = [node for node in nodes if node["Alive"] and node["Resources"].get("CPU")]
    pairs = sorted((node["NodeManagerHostname"], node["NodeManagerAddress"]) for node in usable)
    by_address = {address: address for _, address in pairs}
    # If host names are not unique, the addresses serve as names.
    has_unique_names = len(dict(pairs)) == len(pairs)
    by_name = dict(pairs) if has_unique_names else by_address
    if len(by_name) < 2:
        raise LookupError(
            f"the cluster has fewer than two nodes with CPUs ({', '.join(by_name) or 'none'}). "
            "Add nodes, or run without --launcher."
        )
    known = by_name | by_address  # the user may choose a node by either
    for name in chosen:
        if name not in known:
            raise LookupError(f"{name} is not a node with CPUs. Choose among {', '.join(by_name)}")
    return {name: known[name] for name in chosen} or by_name


def _run_actors(
    ray: Any, nodes: dict[str, str], request: dict[str, Any], emit: Callable[..., None]
) -> None:
    """Run the request's command on each node, and `emit` its failures until stdin ends. `nodes` has
    the address of each node by its name.
    """
    # Each node has a resource "node:ADDRESS". Claiming a little of it pins an actor to that node.
    bundles = [{"CPU": CPU_CLAIM, f"node:{address}": CPU_CLAIM} for address in nodes.values()]
    group = ray.util.placement_group(bundles, strategy="STRICT_SPREAD")
    strategy = ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy
    actor_class = ray.remote(num_cpus=CPU_CLAIM)(HostActor)
    actors = [
        actor_class.options(scheduling_strategy=strategy(group, index)).remote()
        for index in range(len(nodes))
    ]
    running = {
        actor.run.remote(request["command"], {**request["token"], "name": name}): name
        for name, actor in zip(nodes, actors, strict=True)
    }
    # Poll every 0.1 s. Stdin becomes readable only when the controller closes it.
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        ended_calls, _still_running = ray.wait(list(running), timeout=0)
        for ended in ended_calls:
            try:
                failure = ray.get(ended)
            except ray.exceptions.RayError as error:  # the actor itself has failed
                failure = str(error).strip().splitlines()[-1]
            name = running.pop(ended)
            if failure is not None:
                emit(host=name, failure=failure)
    if running:  # give the commands a moment to end by themselves
        ray.wait(list(running), num_returns=len(running), timeout=2)


def main() -> None:
    """Join the Ray cluster, and run the host's command of the request on stdin on its nodes."""
    request = json.loads(sys.stdin.readline())
    # Keep the real stdout for our events, and send whatever Ray prints to stderr.
    events_descriptor = os.dup(1)
    os.dup2(2, 1)

    def emit(**event: object) -> None:
        """Report an event to the controller, as one line of JSON."""
        os.write(events_descriptor, json.dumps(event).encode() + b"\n")

    has_token = {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & os.environ.keys()
    if has_token or Path("~/.ray/auth_token").expanduser().exists():
        os.environ.setdefault("RAY_AUTH_MODE", "token")
    import ray  # only now: it reads its mode when it is imported

    try:
        ray.init(address=os.environ.get("RAY_ADDRESS") or "auto", log_to_driver=False)
        nodes = _choose_nodes(ray.nodes(), request["hosts"])
    except LookupError as error:
        emit(error=str(error))
    except (OSError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        emit(
            error="cannot join a Ray cluster. Run this command on one of its nodes, and set "
            f"RAY_ADDRESS. If the cluster needs a token, also set RAY_AUTH_TOKEN.\n{error}"
        )
    else:
        emit(hosts=list(nodes))
        _run_actors(ray, nodes, request, emit)


if __name__ == "__main__":
    main()
