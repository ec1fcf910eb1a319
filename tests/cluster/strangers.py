"""Clients without a run's keys, until killed: `python -m tests.cluster.strangers HOST PORT`."""

import socket
import sys
import time
from contextlib import suppress

import zmq

from emucoll.harness.runtime.rpc.messages import Hello, encode


def main(host: str, port: int) -> None:
    old = zmq.Context().socket(zmq.DEALER)
    old.connect(f"tcp://{host}:{port}")
    old.send(encode(Hello(protocol=6, token="", process="worker 0", host="old", loop="uvloop")))
    silent = []
    while True:
        with suppress(OSError), socket.create_connection((host, port)) as talkative:
            silent.append(socket.create_connection((host, port)))
            talkative.sendall(b"GET / HTTP/1.1\r\n" * 10_000)
        time.sleep(0.05)


if __name__ == "__main__":
    main(sys.argv[1], int(sys.argv[2]))
