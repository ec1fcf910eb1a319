"""The Ray driver of one run: a STRICT_SPREAD placement group, and on each node an actor that runs
the host's command.

It reads its order from stdin and lives until stdin ends. On stdout it tells, as lines of JSON, the
hosts, their failures, or a refusal. It runs as a script and imports nothing of emucoll, so that Ray
sends the actor's code along, and a node without emucoll can say so.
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

    def run(self, command: list[str], ticket: dict[str, Any]) -> str | None:
        """Run the command to its end, and return its last lines if it has failed."""
        pipe = subprocess.PIPE
        with subprocess.Popen(
            command, 0, stdin=pipe, stdout=pipe, stderr=subprocess.STDOUT
        ) as host:
            assert host.stdin is not None and host.stdout is not None
            host.stdin.write(json.dumps({**ticket, "ends_with_stdin": True}).encode() + b"\n")
            said = host.stdout.read().decode(errors="replace").splitlines()
        return "\n".join(said[-3:]) if host.returncode else None


def _choose_nodes(nodes: list[dict[str, Any]], chosen: list[str]) -> dict[str, str]:
    """Return the address of each node to use, by its name. Raises LookupError."""
    usable = [node for node in nodes if node["Alive"] and node["Resources"].get("CPU")]
    pairs = sorted((node["NodeManagerHostname"], node["NodeManagerAddress"]) for node in usable)
    by_address = {address: address for _, address in pairs}
    found = dict(pairs) if len(dict(pairs)) == len(pairs) else by_address
    if len(found) < 2:
        raise LookupError(
            f"the cluster has only one machine with CPUs, or none ({', '.join(found)}): add nodes, "
            "or run there without --launcher"
        )
    known = found | by_address
    for name in chosen:
        if name not in known:
            raise LookupError(f"{name} is no node with CPUs: choose among {', '.join(found)}")
    return {name: known[name] for name in chosen} or found


def _run_actors(
    ray: Any, nodes: dict[str, str], order: dict[str, Any], tell: Callable[..., None]
) -> None:
    """Run the command on each node, and tell of failures until stdin ends."""
    bundles = [{"CPU": CPU_CLAIM, f"node:{address}": CPU_CLAIM} for address in nodes.values()]
    group = ray.util.placement_group(bundles, strategy="STRICT_SPREAD")
    place = ray.util.scheduling_strategies.PlacementGroupSchedulingStrategy
    remote = ray.remote(num_cpus=CPU_CLAIM)(HostActor)
    actors = [
        remote.options(scheduling_strategy=place(group, at)).remote() for at in range(len(nodes))
    ]
    running = {
        actor.run.remote(order["command"], {**order["ticket"], "name": name}): name
        for name, actor in zip(nodes, actors, strict=True)
    }
    while not select.select([sys.stdin], [], [], 0.1)[0]:
        for ended in ray.wait(list(running), timeout=0)[0]:
            try:
                failure = ray.get(ended)
            except ray.exceptions.RayError as error:
                failure = str(error).strip().splitlines()[-1]
            name = running.pop(ended)
            if failure is not None:
                tell(host=name, failure=failure)
    if running:
        ray.wait(list(running), num_returns=len(running), timeout=2)


def main() -> None:
    """Carry out the order on stdin."""
    order, news = json.loads(sys.stdin.readline()), os.dup(1)
    os.dup2(2, 1)  # Ray prints, too

    def tell(**what: object) -> None:
        os.write(news, json.dumps(what).encode() + b"\n")

    has_token = {"RAY_AUTH_TOKEN", "RAY_AUTH_TOKEN_PATH"} & os.environ.keys()
    if has_token or Path("~/.ray/auth_token").expanduser().exists():
        os.environ.setdefault("RAY_AUTH_MODE", "token")
    import ray  # only now: it reads its mode when it is imported

    try:
        ray.init(address=os.environ.get("RAY_ADDRESS") or "auto", log_to_driver=False)
        nodes = _choose_nodes(ray.nodes(), order["hosts"])
    except LookupError as error:
        tell(refusal=str(error))
    except (OSError, ValueError, RuntimeError, ray.exceptions.RayError) as error:
        tell(
            refusal="cannot join a Ray cluster: run this on one of its nodes, with "
            "RAY_ADDRESS and, "
            f"if it asks for a token, RAY_AUTH_TOKEN\n{error}"
        )
    else:
        tell(hosts=list(nodes))
        _run_actors(ray, nodes, order, tell)


if __name__ == "__main__":
    main()
