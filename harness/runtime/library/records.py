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
_WORD_BYTES, _HALF_BYTES = 4, 2


class NotExtrapolable(Exception):
    """The sample's records do not show what those of other hosts would be."""


class CutOffRank(Exception):
    """A real record has only the low 16 bits of a rank. The arguments are its sender and a text."""


class Records:
    """The records of one AllGather, as the measured rank and as the other real ranks get them."""

    def __init__(
        self, real: Mapping[int, bytes], gpus: int, measured: int, pids: Mapping[int, int]
    ) -> None:
        """`real` has the records of the real ranks, and `pids` their process ids. They are on the
        first two or three hosts of `gpus` ranks, and on that of the `measured` rank. Raises
        NotExtrapolable and CutOffRank.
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
        self.irregular_offsets: list[int] = []
        """Where the real records of a later host have other counts or indexes than predicted."""
        if len(hosts) < SAMPLE_HOSTS:
            return
        sample_pids = np.reshape([pids[rank] for rank in sample], (len(hosts), gpus, 1))
        self._check_third_host(hosts, sample_pids)
        if measured not in sample:
            as_sent = words.reshape(hosts.shape)
            self._check_ranks_of_own_host(as_sent)
            self.irregular_offsets = self._compare_own_host(as_sent, sample_pids)

    def _compare_own_host(self, hosts: Words, pids: npt.NDArray[np.int64]) -> list[int]:
        """Return the offsets of the small numbers that the sample predicts wrongly. The number of
        a rank is left out: the prediction is right then, and the real record is not.
        """
        predicted = hosts[0] + np.uint32(self._own_host) * (hosts[1] - hosts[0])
        is_irregular = _is_small(hosts, pids) & (predicted != self._of_own_host)
        is_irregular &= ~_is_rank(hosts.astype(np.int64))
        return [int(word) * _WORD_BYTES for word in np.flatnonzero(is_irregular.any(axis=0))]

    def _check_ranks_of_own_host(self, hosts: Words) -> None:
        """Raise CutOffRank if a field that holds a rank on the sample hosts has only the low bits
        of one on the measured rank's host. It may be half a word, or have been one on its way.
        """
        halves = hosts.view(np.uint16).astype(np.int64)
        own = self._of_own_host.view(np.uint16).astype(np.int64)
        expected = halves[0] + self._own_host * self._gpus
        expected_high, expected_low = np.divmod(expected, 1 << 16)
        # The next half is the field's high one if it is zero in the sample, and else another field.
        own_high = np.zeros_like(own)
        own_high[:, :-1] = np.where(halves[:, :, 1:].any(axis=0), 0, own[:, 1:])
        is_cut_off = _is_rank(halves) & (own == expected_low) & (own_high != expected_high)
        for gpu, half in np.argwhere(is_cut_off)[:1]:
            sent = int(own_high[gpu, half] << 16 | own[gpu, half])
            raise CutOffRank(
                self._own_host * self._gpus + int(gpu),
                f"the field at byte {half * _HALF_BYTES} of its {self.record_bytes} bytes is "
                f"{sent:#x} instead of rank {expected[gpu, half]} ({expected[gpu, half]:#x})",
            )

    def _check_third_host(self, hosts: Words, pids: npt.NDArray[np.int64]) -> None:
        """Raise NotExtrapolable if a small number does not grow by a fixed step."""
        values = hosts.view(np.int32).astype(np.int64)
        is_linear = values[2] - values[1] == values[1] - values[0]
        for gpu, word in np.argwhere(_is_small(hosts, pids) & ~is_linear)[:1]:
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


def _is_small(hosts: Words, pids: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Return which words of each GPU's record are counts or indexes on the sample hosts."""
    values = hosts.view(np.int32).astype(np.int64)
    return np.asarray((np.abs(values) < _SMALL).all(axis=0) & (values != pids).any(axis=0))


def _is_rank(values: npt.NDArray[np.int64]) -> npt.NDArray[np.bool_]:
    """Return which fields of each GPU's record name the same GPU of its host in the sample."""
    hosts, gpus, _ = values.shape
    first_ranks = np.arange(hosts).reshape(-1, 1, 1) * gpus
    return np.asarray((values[0] < gpus) & (values - first_ranks == values[0]).all(axis=0))
