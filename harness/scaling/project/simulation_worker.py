"""A process that simulates runs in virtual time: `python -m
emucoll.harness.scaling.project.simulation_worker FOLDER`.

Each line of stdin is a `Request`, and is answered with an `Answer` on stdout. Modules that the user
has written are also looked for in FOLDER.
"""

import json
import sys

import msgspec

from emucoll.errors import EmucollError, UsageError
from emucoll.harness.runtime.processes.helper import init_helper, send_to_parent
from emucoll.harness.scaling.project.simulate import Answer, Request, simulate
from emucoll.loading import look_in


def main() -> None:
    """Answer the requests on stdin until it ends."""
    look_in(sys.argv[1])
    for line in sys.stdin:
        request = msgspec.convert(json.loads(line), Request)
        try:
            answer = Answer(times=simulate(request.task()))
        except EmucollError as error:
            answer = Answer(error=str(error), usage=isinstance(error, UsageError))
        send_to_parent(msgspec.to_builtins(answer))


if __name__ == "__main__":
    init_helper()
    main()
