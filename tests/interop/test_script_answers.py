"""The answers to a script's collectives, against what the script computes for all ranks itself.

Each script asserts that its answer is right, so a wrong answer makes it fail.
"""

import os
from pathlib import Path

import pytest

from tests.interop.script_runs import Scripts

pytestmark = [pytest.mark.full, pytest.mark.timeout(900)]

NRANKS = int(os.environ.get("EMUCOLL_SCRIPT_RANKS", "1536"))
TOOLS = """
import hashlib, random
def gather(of):
    answer = [None] * n
    dist.all_gather_object(answer, of(rank))
    assert answer == [of(r) for r in range(n)]
def reduce(of, op="SUM", expect=sum):
    answer = torch.tensor(of(rank), device="cuda")
    dist.all_reduce(answer, op=getattr(dist.ReduceOp, op))
    assert answer.item() == expect(of(r) for r in range(n))
def noise(r, limit):
    return random.Random(r).randrange(limit)
"""
REGULAR = {
    "hosts": """
        hosts = [None] * n
        dist.all_gather_object(hosts, (socket.gethostname(), os.environ["LOCAL_RANK"]))
        assert len(set(hosts)) == n and len({name for name, _ in hosts}) == n // 8
        addresses = [None] * n
        dist.all_gather_object(addresses, socket.gethostbyname(socket.gethostname()))
        assert addresses == [socket.gethostbyname(name) for name, _ in hosts]
        reduce(lambda r: r)
    """,
    "mesh": """
        from torch.distributed.device_mesh import init_device_mesh
        mesh = init_device_mesh("cuda", (4, n // 32, 8), mesh_dim_names=("pp", "dp", "tp"))
        coordinates = [None] * n
        dist.all_gather_object(coordinates, tuple(mesh.get_coordinate()))
        assert all(mesh.mesh[at] == r for r, at in list(enumerate(coordinates))[::13])
        for name in mesh.mesh_dim_names:
            group, total = mesh.get_group(name), torch.tensor([rank], device="cuda")
            dist.all_reduce(total, group=group)
            assert total.item() == sum(dist.get_process_group_ranks(group))
    """,
    "tensor collectives": """
        rows = torch.empty(2 * n, dtype=torch.int64, device="cuda")
        dist.all_gather_into_tensor(rows, torch.tensor([rank, 3], device="cuda"))
        assert rows.tolist() == [value for r in range(n) for value in (r, 3)]
        share = torch.empty(1, dtype=torch.int64, device="cuda")
        dist.reduce_scatter_tensor(share, torch.arange(n, device="cuda") + rank)
        assert share.item() == n * rank + n * (n - 1) // 2
        received = torch.empty(n, dtype=torch.int64, device="cuda")
        dist.all_to_all_single(received, torch.arange(n, device="cuda") + n * rank)
        assert received.tolist() == [n * r + rank for r in range(n)]
        own = torch.zeros(n, device="cuda")
        own[rank] = rank + 1
        dist.all_reduce(own)
        assert own.tolist() == [r + 1 for r in range(n)]
        total = torch.tensor([rank % 8], device="cuda")
        dist.reduce(total, dst=0)
        assert rank or total.item() == 28 * n // 8
        dist.scatter(share, list(torch.arange(n, device="cuda").split(1)) if rank == 0 else None)
        assert share.item() == rank
    """,
    "ring": """
        got = torch.zeros(1, dtype=torch.int64, device="cuda")
        receiving = dist.irecv(got, (rank - 1) % n)
        dist.isend(torch.tensor([2 * rank], device="cuda"), (rank + 1) % n).wait()
        receiving.wait()
        assert got.item() == 2 * ((rank - 1) % n)
    """,
    "messages to rank 0": """
        value = torch.tensor([rank], device="cuda")
        if rank:
            dist.send(value, 0)
        for source in range(1, n) if rank == 0 else ():
            dist.recv(value, source)
            assert value.item() == source
    """,
    "broadcasts within hosts": """
        group, _ = dist.new_subgroups(8)
        names = [f"leader {rank}"]
        dist.broadcast_object_list(names, src=rank // 8 * 8, group=group)
        assert names == [f"leader {rank // 8 * 8}"]
    """,
    "store": """
        import pickle
        store = dist.distributed_c10d._get_default_store()
        store.set(f"address/{rank}", f"{socket.gethostname()}:{7000 + rank % 8}")
        store.set(f"info/{rank}", pickle.dumps({"rank": rank}))
        after = (rank + 1) % n
        assert store.get(f"address/{after}") == b"host-%05d:%d" % (after // 8, 7000 + after % 8)
        assert pickle.loads(store.get(f"info/{after}")) == {"rank": after}
        if rank % 8 == 0:
            store.set(f"leader/{rank // 8}", str(rank))
        assert int(store.get(f"leader/{rank // 8}")) == rank // 8 * 8
        if store.add("arrived", 1) == n:
            store.set("all", "")
        store.wait(["all"])
        assert store.add("arrived", 0) == n
    """,
}
IRREGULAR = {
    "random integers": "gather(lambda r: noise(r, 10**6))",
    "random flags": "gather(lambda r: noise(r, 2) == 0)",
    "rare flags": "reduce(lambda r: int(noise(r, 100) == 0))",
    "random floats": "reduce(lambda r: float(noise(r, 4096)) / 4096, 'MAX', max)",
    "digests": "gather(lambda r: hashlib.sha1(b'%d' % r).hexdigest())",
    "random lengths": "gather(lambda r: list(range(noise(r, 9))))",
    "growing strings": "gather(lambda r: 'a' * (r % 100))",
    "one odd rank": "gather(lambda r: 'a' * (1000 if r == 5 else 1))",
    "one bad host": "reduce(lambda r: int(r // 8 != 77), 'MIN', min)",
    "every seventh rank": "gather(lambda r: r if r % 7 == 0 else None)",
    "every 37th rank": "reduce(lambda r: int(r % 37 == 11))",
    "first hundred": "reduce(lambda r: int(r < 100))",
    "primes": "reduce(lambda r: int(r > 1 and all(r % d for d in range(2, int(r**0.5) + 1))))",
    "cubes": "reduce(lambda r: r**3 % 1009)",
    "bit counts": "gather(lambda r: r.bit_count())",
    "logarithms": "reduce(lambda r: r.bit_length())",
    "balanced samples": "gather(lambda r: len(range(r, 1_000_003, n)))",
    "permutation": "gather(lambda r: r * 7919 % n)",
    "uneven tensors": """
        parts = [torch.empty(1 + noise(r, 3), dtype=torch.int64, device="cuda") for r in range(n)]
        dist.all_gather(parts, torch.full((1 + noise(rank, 3),), rank, device="cuda"))
        assert [part[0].item() for part in parts] == list(range(n))
    """,
    "broadcast of a random sum": """
        total = torch.tensor(noise(rank, 1000), device="cuda")
        dist.all_reduce(total)
        values = [total.item()]
        dist.broadcast_object_list(values)
        assert values == [sum(noise(r, 1000) for r in range(n))]
    """,
    "broadcast of a tensor from a rare flag": """
        total = torch.tensor(int(rank == 5), device="cuda")
        dist.all_reduce(total)
        doubled = total * 2
        dist.broadcast(doubled, 0)
        assert doubled.item() == 2
    """,
    "random keys in the store": """
        store = dist.distributed_c10d._get_default_store()
        store.set(f"key/{noise(rank, 10**9)}", "")
        store.wait([f"key/{noise((rank + 1) % n, 10**9)}"])
    """,
    "a file for each rank": """
        os.makedirs("parts", exist_ok=True)
        open(f"parts/{rank}", "w").close()
        dist.barrier()
        assert all(os.path.exists(f"parts/{r}") for r in range(n))
    """,
    "a count of files": """
        os.makedirs("parts", exist_ok=True)
        open(f"parts/{rank}", "w").close()
        dist.barrier()
        count = [len(os.listdir("parts"))]
        dist.broadcast_object_list(count)
        assert count == [n]
    """,
}


def run(folder: Path, body: str) -> dict:
    scripts = Scripts(folder)
    name = scripts.write(TOOLS + "if True:\n    " + body.lstrip("\n ").replace("\n    ", "\n"))
    return scripts.command("run", "-np", NRANKS, "--script", name).document


def answers_with_data(document: dict) -> list[str]:
    script = document["script"]
    calls = (*script["collectives"], *script["store_calls"])
    return [call["answer"] for call in calls if call["op"] not in ("barrier", "set", "send")]


@pytest.mark.parametrize("name", REGULAR)
def test_regular_answers_are_right_and_not_guessed(name: str, tmp_path: Path) -> None:
    document = run(tmp_path, REGULAR[name])
    assert document["error"] is None
    assert "guessed" not in answers_with_data(document)
    assert len(document["script"]["real_ranks"]) <= 24


@pytest.mark.parametrize("name", IRREGULAR)
def test_a_wrong_answer_is_neither_exact_nor_the_scripts_fault(name: str, tmp_path: Path) -> None:
    document = run(tmp_path, IRREGULAR[name])
    answers = answers_with_data(document)
    assert document["exit_code"] in (0, 4), document["error"]
    if document["exit_code"] == 4:
        assert "exact" not in answers
    real_ranks = len(document["script"]["real_ranks"])
    print(f"\n{name}: {'right' if document['ok'] else 'wrong'}, {answers}, {real_ranks} real ranks")


@pytest.mark.full
def test_a_sum_over_hosts_and_their_leaders_reaches_every_rank(tmp_path: Path) -> None:
    body = """
        host, _ = dist.new_subgroups(8)
        leaders, leader = dist.new_group(range(0, n, 8)), rank // 8 * 8
        dist.reduce(count := torch.ones(1).cuda(), leader, group=host)
        if rank == leader:
            dist.barrier(leaders)
            dist.all_reduce(count, group=leaders)
        dist.broadcast(count, leader, group=host)
        assert count.item() == n
    """
    assert Scripts(tmp_path).run(body).document["error"] is None


@pytest.mark.full
def test_a_receive_from_any_source_is_named_as_undecided(tmp_path: Path) -> None:
    body = """
        gloo = dist.new_group(backend="gloo")
        if rank == 0:
            sources = [dist.recv(torch.ones(1), group=gloo) for _ in range(n - 1)]
        else:
            dist.send(torch.ones(1), 0, gloo)
    """
    ended = Scripts(tmp_path).run(body, np=64)
    assert ended.exit_code == 4 and "from any source" in ended.error["what"]


def test_the_summary_counts_the_lines_by_their_kind_of_answer(tmp_path: Path) -> None:
    body = """
        dist.barrier()
        dist.broadcast(torch.ones(1, device="cuda"), 0)
        dist.all_reduce(torch.tensor([rank], device="cuda"))
    """
    scripts = Scripts(tmp_path)
    command = "run", "-np", 64, "--script", scripts.write(body)
    shown = scripts.commands(*command, cwd=scripts.folder, env=scripts.environment()).out.decode()
    text = " ".join(shown.replace("#", "").split())
    assert "were exact at 2 lines and fitted to the real ranks at 1 line." in text
