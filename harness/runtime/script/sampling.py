"""Collects what real ranks contribute at the same point of the script, and fits a model to it."""

from typing import NamedTuple

import numpy as np

from emucoll.harness.runtime.script.fit import pickles
from emucoll.harness.runtime.script.fit.objects import Listed, Templates, fit_objects
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.search import FEWEST_SAMPLES, Evidence
from emucoll.harness.runtime.script.fit.tensors import copies_of, fit_tensors
from emucoll.harness.runtime.script.fit.terms import Integers
from emucoll.harness.runtime.script.lines import describe_caller
from emucoll.harness.runtime.script.messages import Model, Payload, Stack, Trust
from emucoll.harness.runtime.script.recording import Verdict
from emucoll.harness.runtime.script.roster import Roster

_MAX_ROUNDS, _RANKS_PER_ROUND = 8, 4
_MOST_SAMPLES_OF_A_GUESS = 12
"""With so many samples, the models of all regular contributions in the tests of the fit are right.
Further ones only confirm a model.
"""
BULK = "It carries weights or gradients, which absent ranks are given as copies."
_IRREGULAR = "The real ranks' contributions follow no rule that emucoll knows."
_UNCONFIRMED = "Too few ranks could run to confirm a rule for the others."
FROM_GUESS = "The real ranks may have computed their contributions from a guessed answer."


class Fitted(NamedTuple):
    """A model, with what the samples say about it."""

    model: Model | None
    evidence: Evidence
    samples: int

    @property
    def verdict(self) -> Verdict:
        """The quality of the answers from this model."""
        if self.evidence.is_confirmed:
            text = (
                f"The other ranks' contributions were fitted to those of {self.samples} real ranks."
            )
            return Verdict(Trust.FITTED, text)
        return Verdict(Trust.GUESSED, _IRREGULAR if self.evidence.is_irregular else _UNCONFIRMED)


class Site:
    """The same call on all ranks that make it, whichever group of a kind they are in. Samples from
    all these groups are pooled, so that not every group needs several real ranks.
    """

    def __init__(self, shape: JobShape) -> None:
        self.samples: dict[int, Payload] = {}
        self.trusts: dict[int, Trust] = {}
        self.contributors: dict[object, Integers] = {}
        """The ranks whose contributions are needed, by their group."""
        self._shape = shape
        self._fitted: tuple[tuple[int, int, bool], Fitted] | None = None
        self._samples_by_round: list[int] = []

    def fit(self, roster: Roster, only_copies: bool = False, is_guess: bool = False) -> Fitted:
        """Return the model. With `only_copies`, differing tensors are not taken apart. With
        `is_guess`, no number leaves the range of the samples.
        """
        state = len(self.samples), len(self.contributors), is_guess
        if self._fitted is None or self._fitted[0] != state:
            # The ranks that started last are the held-out ones.
            samples = {r: self.samples[r] for r in roster.recording.ranks if r in self.samples}
            population = Population.of_groups(self._shape, self.contributors.values())
            # A real rank without a sample does not make this call, or will speak for itself.
            silent = [rank for rank in roster.recording.ranks if rank not in samples]
            population = population.where(~np.isin(population.ranks, silent))
            population.stays_within_samples = is_guess
            self._fitted = state, Fitted(*_fit(samples, population, only_copies), len(samples))
        return self._fitted[1]

    def forget_fit(self) -> None:
        """Note that samples or contributors have been replaced, and not just added."""
        self._fitted = None

    @property
    def remains_a_guess(self) -> bool:
        """True if further samples are not worth their ranks. An answer is no better than the
        answers from which its contributions were computed, even if its rule is confirmed.
        """
        has_enough = len(self.samples) >= _MOST_SAMPLES_OF_A_GUESS
        return has_enough and Trust.GUESSED in self.trusts.values()

    def start_ranks(
        self, wanted: list[int], roster: Roster, stack: Stack, is_root: bool = False
    ) -> bool:
        """Start some of the wanted ranks if that may still help, and return whether any started.
        A root always helps, even if that of another group has not reached the call yet.
        """
        rounds, count = self._samples_by_round, len(self.samples)
        was_in_vain = rounds and rounds[-1] == count
        if len(rounds) >= _MAX_ROUNDS or (was_in_vain and not is_root):
            return False
        absent = [rank for rank in wanted if rank not in roster.recording.ranks]
        limit = max(_RANKS_PER_ROUND, FEWEST_SAMPLES - count)
        if has_started := roster.add(
            absent[:limit], f"needed at {describe_caller(stack)['location']}"
        ):
            rounds.append(count)
        return has_started


def _fit(
    samples: dict[int, Payload], population: Population, only_copies: bool
) -> tuple[Model | None, Evidence]:
    if not samples:
        return None, Evidence(is_unconfirmed=True)
    blobs = {rank: blob for rank, blob in samples.items() if isinstance(blob, bytes)}
    if blobs:
        return fit_objects(blobs, population)
    rows = {rank: np.asarray(row) for rank, row in samples.items()}
    if len(set(map(len, rows.values()))) > 1:
        return None, Evidence(is_irregular=True)
    if only_copies and len({row.tobytes() for row in rows.values()}) > 1:
        return copies_of(rows), Evidence(is_irregular=True)
    return fit_tensors(rows, population)


def predicts(model: Model, rank: int, payload: Payload) -> bool:
    """Return whether a model gives the contribution that a rank has really made."""
    ranks = np.array([rank])
    if isinstance(model, Listed | Templates):
        return pickles.are_equal(next(model.pickles(ranks)), bytes(payload))
    return np.array_equal(model.predict(ranks)[0], np.asarray(payload), equal_nan=True)


def refute(verdict: Verdict, rank: int, roster: Roster) -> None:
    """Note that a rank which started later has contradicted a fitted answer."""
    verdict.trust = Trust.GUESSED
    verdict.reason = f"Rank {rank} ran later, and contributed something else than had been fitted."
    roster.recording.is_refuted = True
