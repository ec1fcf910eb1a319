"""Flight-recorder dumps as real jobs write them."""

import json
import pickle
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.dump_format import rank_in_name
from emucoll.harness.diagnosis.diagnose.events import EventKind
from emucoll.harness.diagnosis.diagnose.flight_recorder import Dumps
from emucoll.harness.diagnosis.diagnose.stuck_collectives import Collectives
from tests.unit.diagnosis.diagnose.pipeline_simulator import Pipeline


def entry(operation: str, number: int, p2p: int = 0, **fields: object) -> dict:
    return {
        "process_group": ["3", "tp"],
        "collective_seq_id": number,
        "p2p_seq_id": p2p,
        "profiling_name": f"nccl:{operation}",
        "is_p2p": operation.startswith(("send", "recv")),
        "input_sizes": [] if operation.endswith("coalesced") else [[8]],
        "state": "scheduled",
        "time_created_ns": 86_400 * 10**9,
    } | fields


def read(*ranks: list[dict], statuses: list[tuple[int, int]] | None = None) -> Collectives:
    """Read the dumps of one group. `statuses` has each rank's last enqueued and completed call."""
    dumps, config = Dumps(), {"3": {"desc": "tp", "ranks": str(list(range(len(ranks))))}}
    for rank, entries in enumerate(ranks):
        content = {"version": "2.10", "pg_config": config, "entries": entries}
        if statuses:
            keys = "last_enqueued_collective", "last_completed_collective"
            content["pg_status"] = {"5": dict(zip(keys, map(str, statuses[rank]), strict=True))}
        dumps.add(f"trace_{rank}", json.dumps(content).encode())
    return Collectives(dumps, len(ranks), frozenset())


def blamed(collectives: Collectives) -> list[tuple[str, list[int], bool]]:
    findings = collectives.findings()
    return [(finding.kind.code, sorted(finding.ranks), finding.certain) for finding in findings]


@pytest.mark.parametrize(
    ("others", "expected"),
    [
        ((7, 7), ("never-returned", [0], False)),
        ((6, 6), ("never-came", [1, 2], True)),
        ((2, 2), ("never-came", [1, 2], False)),
        (None, ("never-came", [1, 2], False)),
    ],
)
def test_status_tells_finished_from_absent(others: tuple | None, expected: tuple) -> None:
    statuses = others and [(7, 6), others, others]
    assert blamed(read([entry("all_reduce", 7)], [], [], statuses=statuses)) == [expected]


def test_empty_dumps_of_a_healthy_job() -> None:
    collectives = read([], [], statuses=[(9, 9), (9, 9)])
    assert collectives.has_completed_calls
    assert blamed(collectives) == []
    assert not read([], []).has_completed_calls


def test_a_wrapped_buffer_does_not_prove_absence() -> None:
    elsewhere = entry("all_reduce", 900, process_group=["4", ""], state="completed", record_id=950)
    assert blamed(read([entry("all_reduce", 7)], [elsewhere])) == [("never-came", [1], False)]


@pytest.mark.parametrize("retired", [True, False])
def test_gloo_retires_an_entry_after_the_call_has_returned(retired: bool) -> None:
    barrier = entry("barrier", 9, profiling_name="gloo:barrier")
    collectives = read([barrier], [barrier | {"retired": retired}])
    assert (collectives.stuck_in, blamed(collectives)) == ({}, [])


def test_a_missing_dump_is_blamed_for_the_last_call_of_the_others() -> None:
    opening = entry("barrier", 1, profiling_name="gloo:barrier", process_group=["0", "default_pg"])
    last = entry("all_reduce", 1, profiling_name="gloo:all_reduce", process_group=["1", ""])
    entries = [call | {"retired": True} for call in (opening, last)]
    content = {"version": "2.10", "pg_config": {}, "entries": entries}
    dumps = Dumps()
    for rank in (1, 2):
        dumps.add(f"trace_{rank}", json.dumps(content).encode())
    (finding,) = Collectives(dumps, 3, frozenset()).findings()
    assert (finding.ranks, finding.phase) == ({0}, "all_reduce #1 of process group 1")


def test_events_and_lines() -> None:
    queued = [entry("all_reduce", 7), entry("broadcast", 8)]
    collectives = read(queued, [], statuses=[(8, 6), (6, 6)])
    waits, idle = collectives.events()
    assert (waits.kind, waits.rank, waits.time_s) == (EventKind.WAITS, 0, 86_400)
    assert waits.what == "all_reduce #7 of process group 3 (tp)"
    assert (idle.kind, idle.rank) == (EventKind.PROGRESS, 1)
    (finding,) = collectives.findings()
    assert finding.lines == (idle.line, waits.line)


def test_batches_of_pytorch_2_4_shift_the_numbers_of_collectives() -> None:
    def batch(operation: str, number: int) -> list[dict]:
        return [entry(operation, number), entry("coalesced", number, state="completed")]

    first = [*batch("send 0->1", 1), entry("all_reduce", 2)]
    middle = [*batch("recv 1<-0", 1), *batch("send 1->2", 2), entry("all_reduce", 3)]
    assert blamed(read(first, middle, batch("recv 2<-1", 1))) == [("never-came", [2], False)]


def test_parts_of_a_finished_unequal_all_gather_are_not_open() -> None:
    parts = [entry("_broadcast_oop", 4, input_sizes=[[size]]) for size in (3, 5)]
    collectives = read([*parts, entry("all_reduce", 5)], parts, statuses=[(5, 4), (4, 4)])
    assert blamed(collectives) == [("never-came", [1], True)]


@pytest.mark.parametrize(
    "name",
    [
        "trace_3.pkl.1",
        "trace_3.pkl.2.gz",
        "trace_3.1",
        "trace.3",
        "host1.trace.3",
        "trace_3.pkl.gz",
        "_dump_3",
        "nccl_trace_rank_3.1",
        "comm_lib_trace_rank_3",
        "comm_traces/iteration_20/rank_3",
        "rank_3/trace.pkl.1",
        "rank_3/step_100.pkl",
        "node_rank_0/trace_3.pkl",
        "local_rank_1_rank_3.json",
        "rank_0.tgz:trace_3",
        "a.tgz:x/trace_3",
    ],
)
def test_rank_in_name(name: str) -> None:
    assert rank_in_name(name) == 3


def test_a_rotation_is_no_rank() -> None:
    assert rank_in_name("trace.pkl.1") is None


@pytest.mark.parametrize("is_bare_list", [True, False])
def test_old_formats_are_refused_with_the_cause(is_bare_list: bool) -> None:
    entries = [{"pg_id": 0, "seq_id": 4, "profiling_name": "nccl:all_reduce"}]
    content = entries if is_bare_list else {"version": "1.5", "entries": entries}
    with pytest.raises(UsageError, match=r"PyTorch 2\.2 or 2\.3"):
        Dumps().add("trace_0", pickle.dumps(content, protocol=2))


def diagnose_pipeline(pipeline: Pipeline, folder: Path) -> Collectives:
    pipeline.write_dumps(folder)
    dumps = Dumps()
    for rank in pipeline.ranks:
        dumps.add(f"_dump_{rank}", (folder / f"_dump_{rank}").read_bytes())
    return Collectives(dumps, len(pipeline.ranks), frozenset())


@pytest.mark.ci
def test_planted_culprits_in_random_pipelines(tmp_path: Path) -> None:
    for seed in range(100):
        pipeline = Pipeline(seed)
        findings = diagnose_pipeline(pipeline, tmp_path).findings()
        certain = {rank for finding in findings if finding.certain for rank in finding.ranks}
        named = {rank for finding in findings for rank in finding.ranks}
        # A rank whose GPU has stopped has open calls, so it cannot be certain either.
        assert certain <= ({pipeline.culprit} if pipeline.fault == "cpu" else set()), seed
        # Dumps do not show whether the peer of a stuck send or receive has finished its side.
        is_transfer = pipeline.fault == "gpu" and pipeline.stops_in.name == "p2p"
        if pipeline.has_status and not is_transfer:
            assert named == {pipeline.culprit}, seed
        assert named, seed


@pytest.mark.parametrize(("last_op_id", "expected"), [(12, [2]), (11, [1])])
def test_gaps_in_gloos_numbers_show_sends_and_receives(
    last_op_id: int, expected: list[int]
) -> None:
    def calls(*op_ids: int) -> list[dict]:
        return [
            entry(
                "all_reduce",
                number,
                profiling_name="gloo:all_reduce",
                op_id=op_id,
                retired=number < 4,
            )
            for number, op_id in enumerate(op_ids, 1)
        ]

    (finding,) = read(calls(3, 6, 9, 12), calls(3, 6, 9, last_op_id), calls(3, 6, 9)).findings()
    assert (sorted(finding.ranks), finding.certain) == (expected, False)
