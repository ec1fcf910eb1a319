"""The models of absent ranks, against Python's own evaluation of each rank's contribution."""

import hashlib
import pickle
import random

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.extra.numpy import arrays

from emucoll.harness.runtime.script.fit.objects import fit_objects
from emucoll.harness.runtime.script.fit.pickles import are_equal
from emucoll.harness.runtime.script.fit.population import JobShape, Population
from emucoll.harness.runtime.script.fit.tensors import fit_tensors
from emucoll.hosts import host_address, host_name

N, TP, PP = 98_304, 8, 16
DP = N // TP // PP
ALL = np.arange(N)


def settle(fit, contribute, numbers=()):
    """Add the ranks that the fit asks for, as a run does."""
    shape = JobShape(N, 8, numbers)
    for members in (ALL[:TP], ALL[: TP * DP : TP], ALL[:: TP * DP]):
        shape.add_group(members)
    samples = {rank: contribute(rank) for rank in (0, 60_757)}
    while True:
        model, evidence = fit(samples, Population(shape, ALL))
        if not evidence.wanted or len(samples) >= 24:
            return model, evidence, samples
        samples |= {rank: contribute(rank) for rank in evidence.wanted[:4]}


def chunk(total, count, index):
    size = -(-total // count)
    start = min(size * index, total)
    return start, min(size, total - start)


def nested_chunk(rank, total=53_248):
    start, size = chunk(total // TP, DP, rank // TP % DP)
    return (rank % TP * (total // TP) + start if size else total), size, total


def stage(rank):
    index = rank // (TP * DP)
    layers = {f"layers.{2 * index + i}.weight": (rank % TP * 512, 512) for i in range(2)}
    return layers | ({"embedding": None} if index == 0 else {})


REGULAR_OBJECTS = {
    "constant": lambda rank: {"lr": 0.1, "name": "run"},
    "host": lambda rank: (rank, host_name(rank // 8), host_address(rank // 8), f"cuda:{rank % 8}"),
    "coordinates": lambda rank: [rank // (TP * DP), rank // TP % DP, rank % TP],
    "sum of coordinates": lambda rank: rank // (TP * DP) * 1000 + rank // TP % DP * 7 + rank % TP,
    "neighbour": lambda rank: ((rank + 1) % N, (rank - 1) % N),
    "rank 0 alone": lambda rank: {"seed": 7} if rank == 0 else None,
    "local leader": lambda rank: host_name(rank // 8) if rank % 8 == 0 else None,
    "last rank": lambda rank: rank == N - 1,
    "first half": lambda rank: "train" if rank < N // 2 else "evaluate",
    "even shards": lambda rank: (*chunk(2 * N, N, rank), 2 * N),
    "uneven shards": lambda rank: [
        (*chunk(rows, N, rank), rows) for rows in (53_248, 128_257, 100)
    ],
    "shards of shards": nested_chunk,
    "balanced shards": lambda rank: (10**6 // N + (rank < 10**6 % N), 10**6),
    "pipeline stages": stage,
    "lists of three lengths": lambda rank: [rank] * (rank % 3),
    "fractions": lambda rank: rank / 4,
    "squares": lambda rank: rank * rank,
    "numpy": lambda rank: np.int64(3 * rank),
}


@pytest.mark.ci
@pytest.mark.sampled
@pytest.mark.parametrize("name", REGULAR_OBJECTS)
def test_regular_objects_are_predicted_for_every_rank(name):
    contribute = REGULAR_OBJECTS[name]
    model, evidence, samples = settle(fit_objects, lambda rank: pickle.dumps(contribute(rank)))
    assert evidence.is_confirmed, list(samples)
    absent = np.setdiff1d(ALL[::7], list(samples))
    blobs = list(model.pickles(absent))
    assert list(map(pickle.loads, blobs)) == list(map(contribute, absent.tolist()))
    real_sizes = [len(pickle.dumps(contribute(rank))) for rank in absent.tolist()]
    assert model.sizes(absent).tolist() == list(map(len, blobs)) == real_sizes


IRREGULAR_OBJECTS = {
    "random integer": lambda rank: random.Random(rank).randrange(10**6),
    "random float": lambda rank: random.Random(rank).random(),
    "digest": lambda rank: hashlib.md5(str(rank).encode()).hexdigest(),
    "random length": lambda rank: [0] * random.Random(rank).randrange(50),
}


@pytest.mark.sampled
@pytest.mark.ci
@pytest.mark.parametrize("name", IRREGULAR_OBJECTS)
def test_irregular_objects_are_not_confirmed_and_still_load(name):
    contribute = IRREGULAR_OBJECTS[name]
    model, evidence, samples = settle(fit_objects, lambda rank: pickle.dumps(contribute(rank)))
    assert not evidence.is_confirmed
    assert len(samples) < 12
    assert {type(pickle.loads(blob)) for blob in model.pickles(ALL[:50])} == {type(contribute(0))}


def one_hot(index, length, value):
    row = np.zeros(length, dtype=np.int64)
    row[index] = value
    return row


REGULAR_TENSORS = {
    "ones": lambda rank: np.ones(3, dtype=np.float32),
    "rank and host": lambda rank: np.array([rank, rank // 8, 5]),
    "halves": lambda rank: np.array([rank / 2], dtype=np.float32),
    "flags": lambda rank: np.array([rank % 8 == 0, True]),
    "long range": lambda rank: np.arange(1000) + 1000 * rank,
    "ranks by host": lambda rank: one_hot(rank // 8, N // 8, 1),
    "own element": lambda rank: one_hot(rank, N, rank),
}


@pytest.mark.sampled
@pytest.mark.parametrize("name", REGULAR_TENSORS)
def test_regular_tensors_sum_as_those_of_all_ranks(name):
    contribute = REGULAR_TENSORS[name]
    model, evidence, samples = settle(fit_tensors, contribute)
    assert evidence.is_confirmed, list(samples)
    absent = np.setdiff1d(ALL[::97], list(samples))
    total = sum(counts @ rows.astype(float) for rows, counts in model.distinct(absent, slice(None)))
    assert (total == sum(contribute(rank).astype(float) for rank in absent)).all()
    assert (model.predict(absent[:3]) == [contribute(rank) for rank in absent[:3]]).all()


def test_gradients_are_guessed_without_more_ranks():
    _, evidence, samples = settle(fit_tensors, lambda rank: np.random.default_rng(rank).random(9))
    assert not evidence.is_confirmed
    assert len(samples) == 2


def test_pickles_are_compared_by_value():
    name = "".join(["a", "b"])
    shared, separate = [name, name, range(3)], [name, "".join(["a", "b"]), range(3)]
    assert pickle.dumps(shared) != pickle.dumps(separate)
    assert are_equal(pickle.dumps(shared), pickle.dumps(separate))
    assert not are_equal(pickle.dumps(shared), pickle.dumps([name, name, range(4)]))


EXTREME_INTEGERS = st.sampled_from([0, 1, -1, 2**31, 2**62 - 1, -(2**62) + 1, 2**63 - 1, -(2**63)])
VALUES = [
    *(EXTREME_INTEGERS, st.integers(), st.floats(), st.booleans(), st.none()),
    *(st.text("a{}0-19"), st.binary(min_size=8, max_size=8), st.lists(st.integers(0, 2))),
]


def small_job(data, values):
    nranks = data.draw(st.integers(2, 40))
    ranks = data.draw(st.lists(st.integers(0, nranks - 1), min_size=1, max_size=8, unique=True))
    population = Population(JobShape(nranks, 8, (3, 10)), np.arange(nranks))
    return {rank: data.draw(values) for rank in ranks}, population


@given(st.data())
@settings(max_examples=60, deadline=None, database=None)
def test_any_objects_give_pickles_that_load(data):
    kinds = data.draw(st.lists(st.sampled_from(VALUES), min_size=1, max_size=2))
    samples, population = small_job(data, st.tuples(*kinds).map(pickle.dumps))
    model, _ = fit_objects(samples, population)
    blobs = list(model.pickles(population.ranks))
    assert {len(pickle.loads(blob)) for blob in blobs} == {len(kinds)}
    assert model.sizes(population.ranks).tolist() == list(map(len, blobs))


@pytest.mark.ci
@given(st.data())
@settings(max_examples=60, deadline=None, database=None)
def test_any_tensors_give_rows_of_their_type(data):
    dtype = np.dtype(data.draw(st.sampled_from(["int64", "uint64", "uint8", "bool", "float32"])))
    length = data.draw(st.integers(0, 4))
    samples, population = small_job(data, arrays(dtype, length))
    model, _ = fit_tensors(samples, population)
    rows = model.predict(population.ranks)
    assert (rows.shape, rows.dtype) == ((len(population.ranks), length), dtype)
