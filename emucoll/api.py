"""emucoll's commands as Python functions that return their results.

The options have the same names as on the command line, with underscores for dashes. Example:

    from emucoll.api import law, project, run, spec, specs

    options = {"formation": "tcpstore", "steps": 1, "world": "virtual", "cluster": "ethernet-64"}
    result = run(spec(np=64, **options))
    assert result.ok, result.error
    print(result.formation.seconds, result.work.store.requests)

    runs = [run(run_spec) for run_spec in specs(np=[4, 8, 16, 32, 64], **options)]
    growth = law("store.requests", runs)
    assert growth.law == "n"

    projection = project(np=16, cluster="ethernet-64", plan="nccl-2.27.7", draws=0)
    print(projection.plans[0].total_s)

Without `world` and `cluster` the ranks use real sockets. Invalid options raise `UsageError`. A run
that fails returns a result whose `ok` is False and whose `error` explains it.

Values are written as on the command line, for example `hop_delay="5ms"`. A notebook already runs an
event loop, so call the functions there through `await asyncio.to_thread(run, spec)`.
"""

from emucoll.harness.api import *  # noqa: F403
from emucoll.harness.api import __all__ as __all__
