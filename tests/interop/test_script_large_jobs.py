"""What harms a script only in a large job, although each of its ranks ends well."""

from pathlib import Path

import pytest

from tests.interop.script_runs import Scripts

pytestmark = [pytest.mark.ci, pytest.mark.timeout(900)]


@pytest.mark.full
def test_only_unnoticed_overflows_of_large_groups_count(tmp_path: Path) -> None:
    body = """
        def add_up(*values, dtype=torch.float16):
            dist.all_reduce(total := torch.tensor(values, dtype=dtype, device="cuda"))
            return total
        weight = torch.nn.Parameter(torch.ones(1, device="cuda"))
        scaler, optimizer = torch.amp.GradScaler(init_scale=512), torch.optim.SGD([weight])
        scaler.scale(weight.sum()).backward()
        dist.all_reduce(gradient := weight.grad.half())
        weight.grad.copy_(gradient); scaler.step(optimizer); scaler.update()
        assert scaler.get_scale() == 256
        assert not add_up(100).isfinite().all()
        add_up(float("inf"))
        add_up(2**31 - 1, dtype=torch.int32)
        dist.all_reduce(tokens := torch.tensor(100.0).half().cuda())
        assert torch.isfinite(1 / tokens)
        dist.all_reduce(torch.tensor(1, dtype=torch.uint8).cuda())
        import random; noise = random.Random(rank).uniform
        dist.all_reduce(torch.tensor([noise(100, 200), 1]).half().cuda())
        dist.all_reduce(torch.tensor([noise(0, 1), 100]).half().cuda())
    """
    ended = Scripts(tmp_path).run(body)
    assert ended.exit_code == 0 and "overflow" in ended.warnings
    calls = ended.document["script"]["collectives"]
    lines = [call["location"] for call in calls if call["overflows"]]
    assert lines == ["train.py:16", "train.py:18", "train.py:21"]


def test_ranks_take_turns_under_a_lock_that_they_share(tmp_path: Path) -> None:
    body = """
        import fcntl, filelock, time
        def hold(path, how=fcntl.LOCK_EX, lock=fcntl.flock, seconds=1):
            with open(path, "a+") as file:
                lock(file, how)
                time.sleep(seconds)
            time.sleep(100)
        hold("all")
        hold("/dev/shm/turns-of-a-host", lock=fcntl.lockf)
        hold("readers", fcntl.LOCK_SH)
        hold(f"own-{rank}")
        hold(f"host-{rank // 8}")
        hold("cache", seconds=0 if rank else 50)
        try: hold("election", fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError: pass
        with filelock.FileLock("package"): time.sleep(1)
    """
    # A rank that sleeps under a lock wakes up once the others, which wait for it, are idle.
    ended = Scripts(tmp_path).run(body)
    assert ended.exit_code == 0 and "shared-lock" in ended.warnings
    locks = ended.document["script"]["locks"]
    turns = {Path(row["file"]).name: (row["ranks"], round(row["held_s"])) for row in locks}
    assert turns == {
        "all": (1024, 1),
        "package": (1024, 1),
        "turns-of-a-host": (8, 1),
        "cache": (1024, 0),
    }
    phases = {phase["name"]: phase["mean_s"] for phase in ended.document["phases"]}
    assert phases["turns"] == pytest.approx(sum(row["seconds"] for row in locks))
    assert phases["turns"] >= 1023 + 1023 + 7


@pytest.mark.full
def test_the_programs_that_all_ranks_start_are_counted_by_line(tmp_path: Path) -> None:
    body = """
        import ctypes.util, subprocess
        subprocess.run(["true"])
        if rank == 0: os.system("true")
        if rank % 8 == 0: os.popen("true").close()
        ctypes.util.find_library("m")
        dist.all_reduce(torch.tensor(rank).cuda())
    """
    ended = Scripts(tmp_path).run(body)
    counts = {row["location"]: row["count"] for row in ended.document["script"]["processes"]}
    assert counts == {"train.py:5": 1024, "train.py:6": 1, "train.py:7": 128}
    assert "script-commands" in ended.warnings
