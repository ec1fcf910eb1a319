"""Every shipped signature is reached by a message of its kind, and users can add their own."""

import signal
import time
import tomllib
from pathlib import Path

import pytest

from emucoll.errors import UsageError
from emucoll.harness.diagnosis import search_limit
from emucoll.harness.diagnosis.diagnose.evidence import Evidence
from emucoll.harness.diagnosis.diagnose.findings import Kind
from emucoll.harness.diagnosis.diagnose.loader import JobFiles
from emucoll.harness.diagnosis.diagnose.verdict import diagnose
from tests.unit.diagnosis.diagnose.stderr_lines import completed_inits

WARN = "n1:5:6 [0] x.cc:1 NCCL WARN "
XID = "[5.000001] NVRM: Xid (PCI:0000:1a:00): "
FULL_GPU = (
    "torch.OutOfMemoryError: CUDA out of memory. Tried to allocate 64.00 MiB. GPU 1 has a total "
    "capacity of 79.18 GiB of which 20.00 MiB is free. {} Of the allocated memory {} is allocated "
    "by PyTorch, and 4.00 MiB is reserved by PyTorch but unallocated."
)
"""The text of PyTorch's CUDACachingAllocator.cpp."""
PROCESS = "Process 501 has 77.00 GiB memory in use."
OWN = "Including non-PyTorch memory, this process has {} GiB memory in use."
MESSAGES = {
    "gpu-fell-off-the-bus": "NVRM: GPU 0000:1a:00.0: GPU has fallen off the bus.",
    "xid-ecc": XID + "95, pid=5, Uncontained",
    "xid-nvlink": XID + "74, pid=5, NVLink: fatal error detected",
    "ecc": "RuntimeError: HIP error: hipErrorECCNotCorrectable",
    "xid-application": XID + "31, pid=5, MMU Fault",
    "xid": XID + "119, pid=5, Timeout waiting for RPC",
    "nvlink": "RuntimeError: CUDA error: uncorrectable NVLink error detected during the execution",
    "no-gpu": "RuntimeError: No HIP GPUs are available",
    "oom-killer": "slurmstepd: error: Detected 1 oom_kill event in StepId=4.0.",
    "nccl-gpu-memory": WARN + "Cuda failure 2 'out of memory'",
    "gpu-memory-of-another-process": FULL_GPU.format(PROCESS, "1.00 GiB"),
    "gpu-memory": "torch.OutOfMemoryError: HIP out of memory. Tried to allocate 2 GiB",
    "vllm-gpu-memory": "ValueError: No available memory for the cache blocks. Try increasing",
    "host-memory": "MemoryError",
    "open-files": WARN + "failed to create /dev/shm/nccl-a, error Too many open files (24)",
    "nccl-shared-memory-access": WARN + "Error while attaching /dev/shm/nccl-a: Permission denied",
    "nccl-shared-memory": WARN + "Error while creating shared memory segment /dev/shm/nccl-a",
    "shared-memory": "ERROR: Unexpected bus error. Perhaps insufficient shared memory",
    "data-loader-killed": "RuntimeError: DataLoader worker (pid 9) is killed by signal: Killed.",
    "device-assert": "x.cu:1: f: block: [0,0,0], thread: [1,0,0] Assertion `i < n` failed.",
    "illegal-access": "Memory access fault by GPU node-4 (Agent handle: 0x5) on address 0x7",
    "gpu-hang": "HW Exception by GPU node-2 (Agent handle: 0x5) reason :GPU Hang",
    "launch-failure": "RuntimeError: CUDA error: unspecified launch failure",
    "two-jobs-share-a-root": WARN + "Bootstrap Root : mismatch in rank count from procs 4 : 8",
    "rank-twice": WARN + "Bootstrap Root : rank 1 of 4 ranks has already checked in",
    "nccl-versions": WARN + "Mismatched NCCL version detected : rank 1 version 22105",
    "old-nccl": "ImportError: /x/torch/lib/libtorch_cuda.so: undefined symbol: ncclCommRegister",
    "duplicate-gpu": WARN + "Duplicate GPU detected : rank 0 and rank 1 both on CUDA device 1a000",
    "device-ordinal": "RuntimeError: CUDA error: invalid device ordinal",
    "no-interface": WARN + "Bootstrap : no socket interface found",
    "no-network-plugin": WARN + "Failed to initialize any NET plugin",
    "address-in-use": "torch.distributed.DistNetworkError: code: -98, name: EADDRINUSE",
    "command-line": "train.py: error: unrecognized arguments: --fast",
    "launch-refused": "slurmstepd: error: execve(): pythn: No such file or directory",
    "disk-full": "OSError: [Errno 122] Disk quota exceeded",
    "old-driver": WARN + "Cuda failure 'CUDA driver version is insufficient for CUDA runtime'",
    "no-kernel-image": "CUDA error (a.h:1): no kernel image is available for execution",
    "memory-registration": WARN + "Call to ibv_reg_mr failed with error Cannot allocate memory",
    "collective-fingerprint": "RuntimeError: Detected mismatch between collectives on ranks.",
    "different-models": "RuntimeError: DDP expects same model across all ranks, but Rank 1 has 4 "
    "params, while rank 0 has inconsistent 5 params.",
    "size-mismatch": "  what():  [enforce fail] op.preamble.length <= op.nbytes. 8 vs 4",
    "node-failure": "srun: error: Node failure on n7",
    "time-limit": "=>> PBS: job killed: walltime 3610 exceeded limit 3600",
    "preempted": "slurmstepd: error: *** JOB 5 ON n1 CANCELLED AT x DUE TO PREEMPTION ***",
    "hangup": "api.SignalException: Process 5 got signal: 1",
    "cancelled": "KeyboardInterrupt",
    "rdma-completion": WARN + "NET/IB : Got completion from peer 10.0.0.1<5> with error 12",
    "nic-event": WARN + "NET/IB : mlx5_0:1 Got async event : port error",
    "monitored-barrier": "RuntimeError: Rank 1 successfully reached monitoredBarrier, but",
    "store-connection": "client socket has timed out after 9ms while trying to connect to (a, 1).",
    "store-lost": "torch.distributed.DistNetworkError: Failed to recv, got 0 bytes.",
    "connection-failed": WARN + "socketStartConnect: Connect to 10.0.0.1<5> failed : No route",
    "peer-gone": "RuntimeError: [gloo/pair.cc:5] Read error [10.0.0.1]:5: Connection reset by peer",
    "nccl-peer-gone": WARN + "Call to send failed : Broken pipe",
    "aborted-communicator": "RuntimeError: NCCL communicator was aborted on rank 1.",
    "rendezvous-timeout": "torch.distributed.elastic.rendezvous.api.RendezvousTimeoutError",
    "gloo-address": "DistStoreError: wait timeout after 5ms, keys: /default_pg/0//cpu//0/1",
    "agent-barrier": "DistStoreError: for key prefix: torchelastic/agent (missing_ranks=[Rank 1])",
    "store-barrier": "DistStoreError: for key prefix: mine (world_size=4, missing_ranks=[1, 2])",
    "store-keys": "DistStoreError: wait timeout after 5ms, keys: /a",
    "store-timeout": "RuntimeError: Socket Timeout",
    "gloo-timeout": "RuntimeError: Timed out waiting 5ms for send operation to complete",
    "ddp-check-timeout": "RuntimeError: DDP expects same model across all ranks, but Rank 1 has 4 "
    "params, while rank 0 has inconsistent 0 params.",
    "nccl-timeout": "[E x.cpp:1] Some NCCL operations have failed or timed out.",
    "watchdog-stuck": "[E x.cpp:1] [Rank 1] Heartbeat monitor timed out!",
    "nccl-misuse": WARN + "AllReduce : sendbuff argument is NULL",
    "segmentation-fault": "*** SIGSEGV received at time=5 on cpu 1 ***",
    "native-crash": "double free or corruption (out)",
    "checkpoint": "api.CheckpointException: CheckpointException ranks:dict_keys([5])",
    "gpu-error": "RuntimeError: cuDNN error: CUDNN_STATUS_EXECUTION_FAILED",
    "ray-import": "RuntimeError: The actor with name A failed to import on the worker. See:",
    "ray-worker-died": "ray.exceptions.ActorDiedError: The actor died unexpectedly",
    "vllm-worker-died": "RuntimeError: Engine core initialization failed. See root cause above.",
    "nccl-system-error": "RuntimeError: NCCL error in: x.cpp:1, unhandled system error",
    "nccl-error": "RuntimeError: NCCL error in: x.cpp:1, invalid usage, NCCL version 2.21.5",
}


def evidence_of(text: str, folder: Path) -> Evidence:
    (folder / "log").write_text(text + "\n")
    return JobFiles([str(folder / "log")], lambda _: None).evidence


def test_every_signature_has_a_message_here(repository: Path) -> None:
    table = tomllib.loads((repository / "harness/diagnosis/signatures.toml").read_text())
    assert [row["name"] for row in table["signature"] if row["role"] != "harmless"] == [*MESSAGES]


def test_all_shipped_advice_is_in_sentences(repository: Path) -> None:
    """Advice from several sources is joined with spaces."""
    table = tomllib.loads((repository / "harness/diagnosis/signatures.toml").read_text())
    advice = [row["next"] for row in table["signature"] if "next" in row]
    advice += [kind.advice for kind in Kind]
    assert [text for text in advice if not (text[0].isupper() and text.endswith("."))] == []


@pytest.mark.sampled
@pytest.mark.parametrize("name", MESSAGES)
def test_a_message_reaches_its_signature(name: str, tmp_path: Path) -> None:
    (event,) = evidence_of(MESSAGES[name], tmp_path).events
    assert (event.recognized.signature.name, event.may_be_handled) == (name, False)


@pytest.mark.parametrize(
    ("processes", "allocated", "is_other"),
    [
        (f"{PROCESS} Process 901 has 2.15 GiB memory in use.", "1.00 GiB", True),
        (f"{OWN.format('2.15')} {PROCESS}", "900.00 MiB", True),
        (PROCESS, "75.50 GiB", False),  # in a container, that is the rank itself
        (f"Process 7 has 0.50 GiB memory in use. {OWN.format('78.60')}", "77.00 GiB", False),
    ],
)
def test_the_memory_of_another_process_is_named(
    processes: str, allocated: str, is_other: bool, tmp_path: Path
) -> None:
    (event,) = evidence_of(FULL_GPU.format(processes, allocated), tmp_path).events
    assert ("79.18 GiB another process holds 77.00 GiB" in event.recognized.cause) == is_other
    assert ("micro-batch" in event.recognized.advice) != is_other


def test_a_users_signatures(repository: Path, tmp_path: Path) -> None:
    log, table = tmp_path / "log", [str(repository / "examples/signatures.toml")]
    healthy = f"{completed_inits(2)}\nERROR main: could not upload the metrics\n"
    log.write_text(healthy)
    assert diagnose([str(log)]).outcome == "unknown"
    assert diagnose([str(log)], signature_files=table).outcome == "healthy"
    log.write_text(healthy + "[rank1]: storage client: lost contact with oss7\n")
    result = diagnose([str(log)], signature_files=table)
    (culprit,) = result.culprits
    assert (culprit.ranks, culprit.cause) == ([1], "lost the storage server oss7")
    assert result.next.lower().startswith("ask the storage team")


@pytest.mark.parametrize(
    ("fields", "expected"),
    [
        ("patterns = '('", "not a valid regular expression"),
        ("patterns = 'x*'", "matches an empty line"),
        ("patterns = []", "length >= 1"),
        ("pattern = 'x'", "unknown field `pattern`"),
        ("patterns = 'x'\nrole = 'bad'", "lost-peer"),
        ("patterns = 'x'\ncause = '{y}'", "no pattern has"),
        ("patterns = ", "not valid TOML"),
    ],
)
def test_mistakes_in_a_users_table(fields: str, expected: str, tmp_path: Path) -> None:
    (tmp_path / "mine.toml").write_text(f"[[signature]]\nname = 'mine'\n{fields}\n")
    with pytest.raises(UsageError, match=expected):
        diagnose([str(tmp_path)], signature_files=[str(tmp_path / "mine.toml")])


@pytest.mark.parametrize("unit", ["a", "a.", "1", "1, ", "[rank1]:", "Error", "a1: ", "NCCL "])
def test_a_long_repetitive_line_costs_no_more_than_its_beginning(unit: str, tmp_path: Path) -> None:
    def cpu_s(repeats: int) -> float:
        started_s = time.process_time()
        evidence_of(f"Error {unit * repeats}\n" * 3, tmp_path)
        return time.process_time() - started_s

    assert cpu_s(40_000) < 30 * cpu_s(4000) + 0.2


def test_a_users_pattern_sees_the_message_without_its_labels(tmp_path: Path) -> None:
    table = tmp_path / ".mine.toml"
    table.write_text(
        "[[signature]]\nname = 'a'\nrole = 'killed'\npatterns = '^zork (?P<x>.)'\nnext = 'see {x}'"
    )
    (tmp_path / "log").write_text("[rank2]: zork y\n")
    result = diagnose([str(tmp_path / "log")], signature_files=[str(table)])
    assert (result.culprits[0].ranks, result.next) == ([2], "see y")


@pytest.mark.parametrize(
    "lines",
    [
        ["the data loader has read all twelve shards of the second training set"],
        # Each of these takes only a fraction of a second, but all of them take minutes.
        [f"{'a' * 16}{number}" for number in range(1000, 6000)],
    ],
    ids=["endless", "slow"],
)
def test_a_pattern_that_backtracks_is_stopped_and_named(
    lines: list[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(search_limit, "LIMIT_S", 0.3)
    table = tmp_path / "mine.toml"
    table.write_text(
        "[[signature]]\nname = 'fine'\npatterns = 'zork'\n"
        "[[signature]]\nname = 'greedy'\npatterns = '(\\w+\\s?)+: lost contact'\n"
    )
    (tmp_path / "log").write_text("\n".join(lines) + "\n")
    handler = signal.getsignal(signal.SIGVTALRM)
    with pytest.raises(UsageError, match="the signature 'greedy' is too slow"):
        diagnose([str(tmp_path / "log")], signature_files=[str(table)])
    assert signal.getsignal(signal.SIGVTALRM) == handler
    assert signal.getitimer(signal.ITIMER_VIRTUAL) == (0, 0)
