"""Whether a script's job would start: NCCL's rules, the limits, and the ranks that differ."""

from pathlib import Path

import pytest

from tests.cli.command import Ended
from tests.interop.script_runs import PREAMBLE, Scripts
from tests.repositories import commit, write

pytestmark = [pytest.mark.ci, pytest.mark.timeout(1200)]

IMPORTS = """\
import os, socket, time, torch, torch.distributed as dist
from datetime import timedelta
rank, n, local = (int(os.environ[name]) for name in ("RANK", "WORLD_SIZE", "LOCAL_RANK"))
"""
"""Like the usual preamble it has three lines, but it does not choose a GPU or create a group."""
START = "torch.cuda.set_device(local); dist.init_process_group('nccl')\n"
TIMED = IMPORTS.removesuffix("\n") + "; " + START


def run(folder: Path, body: str, *options: object, np: int = 1024, preamble: str = TIMED) -> Ended:
    scripts = Scripts(folder)
    return scripts.command(
        "run", "-np", np, "--script", scripts.write(body, "train.py", preamble), *options
    )


def phases_of(ended: Ended) -> dict[str, float]:
    assert ended.exit_code == 0, ended.error
    return {phase["name"]: phase["mean_s"] for phase in ended.document["phases"]}


@pytest.mark.parametrize(
    "real", [("--real-ranks", 1), pytest.param(("--real", "all"), marks=pytest.mark.full)]
)
def test_nccls_refusals_can_be_caught(real: tuple[object, ...], tmp_path: Path) -> None:
    script = Path(__file__).with_name("nccl_rules_script.py")
    assert Scripts(tmp_path).command("run", "-np", 2, "--script", script, *real).exit_code == 0


INIT, REDUCE = "dist.init_process_group('nccl')\n", "dist.all_reduce(torch.ones(1).cuda())\n"
BOUND = "torch.cuda.set_device(local); dist.init_process_group('nccl', device_id=local)\n"
OWN_HOST = "list(range(rank - local, rank - local + 8))"
ON_GPU = "torch.ones(1 << 20).cuda()"
BROKEN = {
    "no device": (INIT + REDUCE, "Duplicate GPU"),
    "four devices": (f"torch.cuda.set_device(rank % 4); {INIT}{REDUCE}", "Duplicate GPU"),
    "objects without a device": (f"{INIT}dist.broadcast_object_list([1])", "Duplicate GPU"),
    "localhost": (f"os.environ['MASTER_ADDR'] = 'localhost'\n{START}", "localhost"),
    "store on rank 0 alone": (
        f"{START}dist.TCPStore('localhost', 4000, None, rank == 0, wait_for_workers=False)",
        "serves a store",
    ),
    "one name for two groups": (  # since PyTorch 2.16, a group of NCCL would be a split
        f"{START}dist.barrier(dist.new_group({OWN_HOST}, backend='gloo'))",
        "same name",
    ),
    "split without all ranks": (f"{BOUND}rank < 2 and dist.new_group([0, 1])", "more often"),
    "large sends": (f"{START}dist.send({ON_GPU}, rank ^ 1)", "wait for each other"),
    "ring of receives": (f"{START}dist.recv({ON_GPU}, (rank - 1) % n)", "wait for each other"),
    "unbatched exchange": (
        f"{START}dist.irecv({ON_GPU}, rank ^ 1); dist.isend({ON_GPU}, rank ^ 1)",
        "wait for each other",
    ),
    "local rank": ("dist.init_process_group('nccl', rank=local, world_size=n)", "its local rank"),
    "last rank": (f"{START}assert rank + 1 < n", "Rank 1023"),
    "one branch": (f"{START}if local == 3 and rank // 8 == 70:\n    1 / 0", "Rank 563"),
    "attribute": (
        f"{START}class Stage:\n    def __init__(self, index):\n        self.index = index\n"
        "stage = Stage(rank // 8)\nassert stage.index != 2",
        "Rank 16",
    ),
    "case": (f"{START}match rank // 8:\n    case 2:\n        1 / 0", "Rank 16"),
    "size": (f"{START}dist.all_reduce(torch.ones(4 + (rank == 20)).cuda())", "5 × float32"),
    "stagger": (f"{START}dist.barrier(); time.sleep(rank % 30 * 21); dist.barrier()", "rank 29"),
    "message on gloo": (
        f"{START}dist.send(torch.ones(1).cuda(), rank ^ 1, dist.new_group(backend='gloo'))",
        "on a GPU",
    ),
    "pinned": (f"{START}x = [torch.empty(1 << 30, pin_memory=True) for _ in range(70)]", "host"),
    "skipped barrier": (f"{START}if dist.get_rank() != 77:\n    dist.barrier()", "rank 77"),
    "small group": (f"{START}group = dist.new_group([5, 6])\nassert group == -100", "train.py:6"),
    "one tensor": (f"{START}torch.empty(1 << 37, device='cuda')", "CUDA out of memory"),
}
CORRECT = {
    "barrier without a device": f"{INIT}dist.barrier()",
    "named device": f"{INIT}dist.all_reduce(torch.ones(1).to(local)); dist.barrier()",
    "reversed devices": f"torch.cuda.set_device(7 - local); {INIT}{REDUCE}",
    "visible device": f"os.environ['CUDA_VISIBLE_DEVICES'] = str(local); {INIT}{REDUCE}",
    "device of a mesh": f"torch.manual_seed(0); dist.init_device_mesh('cuda', (n,))\n{REDUCE}",
    "groups by splits": f"{BOUND}dist.barrier(dist.new_group({OWN_HOST}))",
    "store on each host": f"""{START}
store = dist.TCPStore(socket.gethostname(), 4000, None, local == 0, wait_for_workers=False)
local or store.set("leader", str(rank))
assert int(store.get("leader")) == rank - local
""",
    "wait with a timeout": f"{START}dist.barrier(async_op=True).wait(timedelta(seconds=60))",
    "own socket": f"{START}socket.socket().bind((socket.gethostname(), 0))",
    "communication hook": f"""{START}
from torch.distributed.algorithms.ddp_comm_hooks import powerSGD_hook as power
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(64, 64).cuda())
model.register_comm_hook(power.PowerSGDState(None, start_powerSGD_iter=2), power.powerSGD_hook)
for _ in range(4):
    model(torch.randn(2, 64, device="cuda")).sum().backward()
""",
    "new folder": f"""{START}
assert not os.path.exists("out")
dist.barrier()
os.makedirs("out", exist_ok=True)
{REDUCE}""",
    "file of a host": f"""{START}
local or open(socket.gethostname(), "w").close()
dist.barrier()
open(socket.gethostname()).close()
""",
    "polling for a host's file": f"""{START}
local or open(socket.gethostname(), "w").close()
while not os.path.exists(socket.gethostname()):
    time.sleep(10)
""",
    "shared memory": f"""{START}
from multiprocessing.shared_memory import SharedMemory
memory = None if local else SharedMemory("arrived", create=True, size=8)
dist.barrier()
memory = memory or SharedMemory("arrived")
memory.buf[local] = 1
while not all(memory.buf[:8]):
    time.sleep(0.01)
""",
}


@pytest.mark.full
@pytest.mark.parametrize("name", BROKEN)
def test_a_broken_script_is_blamed(name: str, tmp_path: Path) -> None:
    body, words = BROKEN[name]
    ended = run(tmp_path, body, preamble=IMPORTS)
    assert ended.exit_code == 1, ended.document["error"]
    assert words in f"{ended.error['what']} {ended.error['cause']}", ended.error


@pytest.mark.full
@pytest.mark.parametrize("name", CORRECT)
def test_a_correct_script_passes(name: str, tmp_path: Path) -> None:
    ended = run(tmp_path, CORRECT[name], preamble=IMPORTS)
    assert ended.document["error"] is None
    if name == "shared memory":  # the other cases may run while this one does
        assert not list(Path("/dev/shm").glob("pymp-*-arrived"))


@pytest.mark.full
def test_pytorchs_barrier_after_each_group_counts_all_ranks(tmp_path: Path) -> None:
    """The ranks that emucoll adds have to catch up through the earlier barriers."""
    body = f"""os.environ["TORCH_DIST_INIT_BARRIER"] = "1"
{START}dist.init_device_mesh("cuda", (n // 4, 4))
"""
    ended = run(tmp_path, body, "--deadline", "5min", np=300, preamble=IMPORTS)
    assert ended.document["error"] is None
    assert {call["answer"] for call in ended.document["script"]["store_calls"]} <= {
        "exact",
        "fitted",
    }


WAITS_IN_VAIN = {
    "barrier": "c10d._store_based_barrier(rank, store, 'x', n + 1, timedelta(minutes=30))",
    "retries": """
while True:
    try:
        store.wait(["never"], timedelta(seconds=10))
    except RuntimeError:
        pass
""",
    "spinning": "store.add('count', 1)\nwhile store.add('count', 0) <= n:\n    pass",
}


@pytest.mark.full
@pytest.mark.parametrize("name", WAITS_IN_VAIN)
def test_a_wait_for_absent_ranks_is_undecided_before_the_deadline(
    name: str, tmp_path: Path
) -> None:
    store = "c10d = dist.distributed_c10d; store = c10d._get_default_store()\n"
    ended = run(tmp_path, store + WAITS_IN_VAIN[name], "--deadline", "5min")
    assert (ended.exit_code, ended.error["code"]) == (4, "undecided")


@pytest.mark.full
def test_ranks_that_broadcast_in_turn_stand_for_the_later_ones(tmp_path: Path) -> None:
    body = """
    for sender in range(n):
        record = [{"lr": 0.1} if sender == rank else None]
        dist.broadcast_object_list(record, sender)
        assert record == [{"lr": 0.1}]
    dist.gather(torch.ones(1).cuda(), None if rank else [*torch.ones(n, 1).cuda()])
    """
    ended = run(tmp_path, body, "--real-ranks", "0,1,2,3,150,299", np=300)
    assert ended.document["error"] is None
    *_, gather = ended.document["script"]["collectives"]
    assert (gather["op"], gather["connected_peers"]) == ("gather", 299)


def test_every_limit_is_listed(tmp_path: Path) -> None:
    body = """
        buffers = [torch.empty(1 << 30, dtype=torch.uint8, device="cuda") for _ in range(3)]
        dist.barrier()
        rank or time.sleep(3600)
        dist.barrier()
        slow = dist.new_group(backend="gloo", timeout=timedelta(milliseconds=100))
    """
    cluster = "h100-roce-98k+limits.gpu_memory=2GiB+limits.host_memory=512MiB"
    ended = run(tmp_path, body, "--cluster", cluster, np=256)
    assert (ended.exit_code, ended.error["code"]) == (1, "would-fail")
    locations = [failure["location"] for failure in ended.document["fails"]]
    assert locations == ["train.py:8", "train.py:7", "train.py:4", None]
    assert ended.document["total_s"] > 3600


@pytest.mark.full
def test_ranks_that_load_onto_one_gpu_add_up(tmp_path: Path) -> None:
    body = "torch.empty(1 << 30, dtype=torch.uint8, device='cuda:0')"
    ended = run(tmp_path, body, "--cluster", "h100-roce-98k+limits.gpu_memory=7GiB")
    assert "GPU 0, which all ranks of a host use, would need 8 GiB" in ended.error["what"]


@pytest.mark.full
def test_a_gather_needs_buffers_for_each_peer_unless_they_are_shared(tmp_path: Path) -> None:
    body = """
        os.environ["NCCL_NET_SHARED_BUFFERS"] = "0"
        dist.gather_object(rank, [None] * n if rank == 0 else None)
    """
    ended = run(tmp_path, body, np=8192)
    assert ended.document["script"]["ranks"][0]["connection_gpu_bytes"] == 8191 * (10 << 20)
    assert "The GPU of rank 0" in ended.error["what"]
    assert ended.document["script"]["collectives"][0]["seconds"] > 8191 * 2e-3


@pytest.mark.full
def test_pauses_count_and_move_the_clocks(tmp_path: Path) -> None:
    body = """
        import subprocess
        began_at = time.monotonic()
        time.sleep(rank)
        assert time.monotonic() - began_at >= rank
        subprocess.run(["sleep", "1"])
    """
    ended = run(tmp_path, body, np=4096)
    assert 4095 + 0.9 < phases_of(ended)["pauses"] < 4095 + 600
    assert "slow-start" in ended.warnings


TURNS = {
    "ranks": ("for turn in range(n):\n    turn == rank and time.sleep(2)\n    dist.barrier()", 256),
    "local ranks": (
        "for turn in range(8):\n    turn == local and time.sleep(2)\n    dist.barrier()",
        8,
    ),
    "chain": (
        "token = torch.ones(1).cuda()\nrank and dist.recv(token, rank - 1)\ntime.sleep(2)\n"
        "rank + 1 < n and dist.send(token, rank + 1)",
        256,
    ),
    "all at once": (
        "for turn in range(8):\n    time.sleep(2 * (turn == 7))\n    dist.barrier()",
        1,
    ),
}


@pytest.mark.full
@pytest.mark.parametrize("name", TURNS)
def test_turns_add_up(name: str, tmp_path: Path) -> None:
    body, turns = TURNS[name]
    phases = phases_of(run(tmp_path, body, np=256))
    assert phases["pauses"] + phases.get("turns", 0) == pytest.approx(2 * turns, rel=0.1)


@pytest.mark.full
def test_endless_polling_is_undecided(tmp_path: Path) -> None:
    ended = run(tmp_path, "while not os.path.exists('ready'):\n    time.sleep(60)", np=2)
    assert ended.exit_code == 4 and "train.py:5" in ended.error["what"]


@pytest.mark.full
def test_a_branch_that_no_rank_can_be_found_for_is_named(tmp_path: Path) -> None:
    body = """
        is_special = not (rank * rank + 1) % 1000
        if is_special:
            pass
        if rank == 5:
            pass
        if rank == -1 or n == 1:
            pass
    """
    script = run(tmp_path, body, "--real-ranks", 9, preamble=PREAMBLE).document["script"]
    first, second = script["unseen_branches"]
    assert "`is_special` at train.py:5" in first and "may be on rank 5." in second


@pytest.mark.full
def test_an_overflow_is_the_scripts_fault(tmp_path: Path) -> None:
    body = """
        dist.all_reduce(tokens := torch.tensor(3 << 20, dtype=torch.int32, device="cuda"))
        assert tokens.item() > 0
    """
    ended = run(tmp_path, body)
    assert ended.exit_code == 1 and "train.py:4 has overflowed" in ended.error["cause"]


@pytest.mark.full
def test_a_guess_stays_within_the_real_values_and_is_named_by_the_callers_line(
    tmp_path: Path,
) -> None:
    body = """
        counts = torch.empty(n, dtype=torch.long, device="cuda")
        dist.all_gather_into_tensor(counts, torch.tensor([20 + 12 * (rank > 0)], device="cuda"))
        assert 20 <= counts.min() <= counts.max() <= 32
    """
    document = run(tmp_path, body, "--real-ranks", 1).document
    (call,) = document["script"]["collectives"]
    assert (document["error"], call["answer"], call["location"]) == (None, "guessed", "train.py:5")


@pytest.mark.full
def test_the_advice_settles_a_doubt_about_a_small_group(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = """
        import random
        group, _ = dist.new_subgroups(8)
        dist.all_reduce(total := torch.tensor(random.random(), device="cuda"), group=group)
        assert total.item() < 0
    """
    ended = scripts.run(body, "--real-ranks", 0)
    assert ended.exit_code == 4
    assert scripts.run(body, *ended.error["next"].rstrip(".").split()[-2:]).exit_code == 1


@pytest.mark.full
def test_a_profile_projects_a_timeout(tmp_path: Path) -> None:
    scripts = Scripts(tmp_path)
    body = "dist.barrier()\nrank or time.sleep(n / 10)\ndist.barrier()"
    script = scripts.write(body, preamble=TIMED)
    ended = scripts.command("profile", "--script", script, "-np", "64..512")
    assert ended.exit_code == 0 and ended.document["verdict"]["location"] == "train.py:5"
    assert [(f["location"], f["is_projected"]) for f in ended.document["fails"]] == [
        ("train.py:6", True)
    ]


@pytest.mark.full
def test_the_files_of_a_first_run_do_not_confirm_a_failure(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("EMUCOLL_CONFINE", "off")  # an overlay would take the change back
    body = """
        assert os.system("test -e out")  # emucoll does not notice this kind of look
        dist.barrier()
        os.system("mkdir -p out")  # and it cannot take this change back
        dist.all_reduce(torch.ones(1).cuda())
    """
    ended = run(tmp_path, body)
    assert ended.exit_code == 4 and "--real-ranks" in ended.error["next"]


@pytest.mark.full
def test_ranks_that_sleep_in_an_earlier_poll_still_add_to_a_counter(tmp_path: Path) -> None:
    body = """
        store = dist.distributed_c10d._get_default_store()
        if rank == 0:
            time.sleep(0.2)
            store.set("go", "1")
        while not store.check(["go"]):
            time.sleep(0.05)
        store.add("left", 1)
        while store.add("left", 0) < n:
            time.sleep(0.05)
    """
    ended = run(tmp_path, body, np=300)
    assert ended.exit_code == 0, ended.error


@pytest.mark.full
def test_a_kept_base_is_not_used_after_a_file_that_it_read_has_changed(tmp_path: Path) -> None:
    body = """\
with open(os.path.join(os.environ["DATA"], "steps.txt")) as file:
    for _ in range({} * int(file.read())):
        dist.all_reduce(torch.ones(2).cuda())
"""
    scripts, data = Scripts(tmp_path), tmp_path / "data"
    outside = {"DATA": str(data), "TORCHINDUCTOR_CACHE_DIR": str(tmp_path / "inductor")}
    variables = scripts.environment() | outside | {"XDG_CACHE_HOME": str(tmp_path / "cache")}
    commit(scripts.folder, {"train.py": TIMED + body.format(1)})

    def check(factor: str, steps: str) -> int:
        write(scripts.folder, {"train.py": TIMED + body.format(factor)})
        write(data, {"steps.txt": steps})
        options = ("--script", "train.py", "--base", "main", "--target", 1024)
        return scripts.commands("check", *options, cwd=scripts.folder, env=variables).exit_code

    assert check("2 // 2", steps="40") == 0
    assert check("4", steps="10") == 1, "although it makes as many calls as the kept base"
