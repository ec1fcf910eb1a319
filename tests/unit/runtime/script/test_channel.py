"""Messages between a rank and the coordinator."""

import socket
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

from emucoll.harness.runtime.script.channel import Channel


def test_small_and_large_arrays_arrive_in_order_and_can_be_written() -> None:
    large = np.arange(1 << 20)
    messages = [
        {"small": large[:5], "large": large, "strided": large[::2], "bytes": large.view(np.uint8)},
        {"empty": large[:0], "square": large.reshape(1024, 1024).T},
    ]
    near, far = socket.socketpair()
    with ThreadPoolExecutor(1) as pool, near, far:
        sent = pool.map(Channel(near).send, messages)
        for message in messages:
            received = Channel(far).recv()
            assert received.keys() == message.keys()
            for name, array in received.items():
                assert np.array_equal(array, message[name]) and array.flags.writeable
        list(sent)
        assert not Channel(far).poll()


def test_a_message_that_is_cut_off_ends_the_connection() -> None:
    near, far = socket.socketpair()
    with near, far:
        Channel(near).send("a whole message")
        near.sendall(far.recv(4096)[:-1])
        near.close()
        assert Channel(far).poll()
        with pytest.raises(EOFError):
            Channel(far).recv()
