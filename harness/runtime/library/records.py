"""Makes up the records of impersonated ranks, without knowing what is in a record.

Hosts are alike, so from one host to the next a field stays the same (a bandwidth), grows by a fixed
step (a rank), or is arbitrary (a hash, a pointer). One rule serves all three: in 32-bit words, the
record of host h is that of host 0, plus h times the difference between hosts 1 and 0. Ranks come
out right, constants stay, and hashes differ from host to host. Only socket addresses are recognized
and replaced.
"""

from collections.abc import Mapping

import numpy as np
import numpy.typing as npt

from emucoll.harness.runtime.library.layout import SAMPLE_HOSTS

Words = npt.NDArray[np.uint32]
Ranks = npt.NDArray[np.int64]

FIRST_IMPERSONATED_ADDRESS = 0x7F010000
"""127.1.0.0, to which a host's number is added. `standin/sockets.c` knows it, too."""
_AF_INET, _LOOPBACK_WORD = 2, 0x0100007F
"""How a `sockaddr_in` of 127.0.0.1 begins: the low half of one word, and the next word."""
_SMALL = 4096
"""A field below this on three hosts is taken for a count or an index, and not for a hash."""
_WORD_BYTES = 4


class NotExtrapolable(Exception):
    """The sample's records do not show what those of other hosts would be."""


class Records:
    """The records of one AllGather, as the measured rank and as the other real ranks get them."""

    def __init__(
        self, real: Mapping[int, bytes], gpus: int, measured: int, pids: Mapping[int, int]
    ) -> None:
        """`real` has the records of the real ranks, and `pids` their process ids. They are on the
        first two or three hosts of `gpus` ranks, and on that of the `measured` rank. Raises
        NotExtrapolable.
        """
        ranks = sorted(real)
        sample = [rank for rank in ranks if rank < SAMPLE_HOSTS * gpus]
        self.record_bytes, self._gpus = len(real[measured]), gpus
        if other_sizes := {len(record) for record in real.values()} - {self.record_bytes}:
            raise NotExtrapolable(
                f"the real rank's record has {self.record_bytes} bytes, but in a job of "
                f"{len(sample)} ranks the record has {min(other_sizes)}"
            )
        padding = bytes(-self.record_bytes % _WORD_BYTES)
        joined = np.frombuffer(b"".join(real[rank] + padding for rank in ranks), np.uint32)
        real_words = joined.reshape(len(ranks), len(joined) // len(ranks))
        words, own = real_words[: len(sample)], real_words[ranks.index(measured)]

        # A field on which all agree but the measured rank depends on the job's size, which only
        # that rank knows. Each side gets the value that it expects of its peers.
        others = words[np.not_equal(sample, measured)]
        depends_on_size = (others == others[0]).all(axis=0) & (len(others) > 2)
        self._sample = np.where(depends_on_size, others[0], words)
        hosts = np.where(depends_on_size, own, words)
        hosts = hosts.reshape(len(sample) // gpus, gpus, words.shape[1])
        self._own_host = measured // gpus
        self._of_own_host = hosts[self._own_host] if measured in sample else real_words[-gpus:]

        self._first, self._step = hosts[0], hosts[1] - hosts[0]
        is_address = (words[:, :-1] & 0xFFFF == _AF_INET) & (words[:, 1:] == _LOOPBACK_WORD)
        self._address_words = np.flatnonzero(is_address.all(axis=0))
        self._step[:, self._address_words] = 0  # the family must stay, and the port may
        if len(hosts) > 2:
            self._check_third_host(
                hosts, np.reshape([pids[r] for r in sample], (len(hosts), gpus, 1))
            )

    def _check_third_host(self, hosts: Words, pids: npt.NDArray[np.int64]) -> None:
        """Raise NotExtrapolable if a small number does not grow by a fixed step."""
        values = hosts.view(np.int32).astype(np.int64)
        is_small = (np.abs(values) < _SMALL).all(axis=0) & (values != pids).any(axis=0)
        is_linear = values[2] - values[1] == values[1] - values[0]
        for gpu, word in np.argwhere(is_small & ~is_linear)[:1]:
            first, second, third = values[:, gpu, word]
            raise NotExtrapolable(
                f"the field at byte {word * _WORD_BYTES} of the {self.record_bytes}-byte record "
                f"does not grow linearly. It is {first}, {second} and {third} for GPU {gpu} of the "
                "first three hosts"
            )

    def for_measured(self, ranks: Ranks) -> bytes:
        """Return the messages with the records of any ranks of the whole job."""
        host, gpu = np.divmod(ranks, self._gpus)
        words = self._first[gpu] + host.astype(np.uint32)[:, None] * self._step[gpu]
        addresses = (FIRST_IMPERSONATED_ADDRESS + host).astype(np.uint32)
        for word in self._address_words:
            words[:, word + 1] = addresses.byteswap()
        is_real = host == self._own_host
        words[is_real] = self._of_own_host[gpu[is_real]]
        return self._frame(words)

    def for_sample(self, ranks: Ranks) -> bytes:
        """Return the messages with the records of real ranks."""
        return self._frame(self._sample[ranks])

    def _frame(self, words: Words) -> bytes:
        """Return each record after its length."""
        lengths = np.full((len(words), 1), self.record_bytes, np.uint32)
        framed = np.hstack([lengths, words]).view(np.uint8)
        return framed[:, : _WORD_BYTES + self.record_bytes].tobytes()
