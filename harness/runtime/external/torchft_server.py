"""Run a real lighthouse or manager of torchft until stdin is closed.

This script runs under the Python that torchft was built for, which may be older than emucoll's.
It therefore imports nothing of emucoll. It loads the extension by its path, since the package
around that imports torch.

Each line on stdin and stdout is a JSON value. The script answers with the fields of the
extension's classes, reads which server to start, and answers with that server's port.
"""

import importlib.util
import json
import os
import signal
import sys
from datetime import timedelta


def _send(value: object) -> None:
    sys.stdout.write(json.dumps(value) + "\n")
    sys.stdout.flush()


def _main(extension: str, log_level: str) -> None:
    signal.pthread_sigmask(signal.SIG_SETMASK, ())  # the parent has held signals back
    os.environ["RUST_LOG"] = log_level
    spec = importlib.util.spec_from_file_location("_torchft", extension)
    assert spec is not None and spec.loader is not None
    try:
        module = importlib.util.module_from_spec(spec)
        spec.loader.exec_module(module)
    except ImportError as error:
        _send({"error": str(error)})
        return
    _send({"fields": {name: dir(value) for name, value in vars(module).items()}})

    class_name, arguments, durations_s = json.loads(sys.stdin.readline())
    try:
        durations = {name: timedelta(seconds=seconds) for name, seconds in durations_s.items()}
        server = getattr(module, class_name)(**arguments, **durations)
    except (RuntimeError, OverflowError, TimeoutError) as error:
        _send({"error": str(error)})
        return
    _send({"port": int(server.address().rpartition(":")[2])})
    sys.stdin.read()
    server.shutdown()


if __name__ == "__main__":
    _main(*sys.argv[1:])
