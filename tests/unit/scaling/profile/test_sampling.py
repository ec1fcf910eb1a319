"""Samples: what py-spy and perf write, and what they see of a real process."""

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from pathlib import Path

import msgspec
import pytest

from emucoll.harness.runtime.tcp import worker
from emucoll.harness.scaling.profile import samplers
from emucoll.harness.scaling.profile.folding import OUTSIDE_USERS_CODE
from emucoll.harness.scaling.profile.hot_functions import hottest_function, self_counts, self_times
from emucoll.harness.scaling.profile.samplers import (
    SAMPLE_INTERVAL_S,
    Perf,
    PySpy,
    fold_perf_stacks,
)
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples, load_samples, save_samples
from emucoll.harness.scaling.profile.sampling import (
    Sampler,
    SamplingFailed,
    drop_idle_samples,
    keep_bring_up_stacks,
    limit_outside_samples,
)

RAW = f"""\
main (a.py:1);serve (b.py:2);read (b.py:9) 12
main (a.py:1);serve (b.py:2) 3
<module> (x.py:1);_call_with_frames_removed (<frozen importlib._bootstrap>:241) 9
main (a.py:1);{worker._serve.__name__} (emucoll/harness/runtime/tcp/worker.py:440) 5
main (a.py:1);{worker._prepare.__name__} (emucoll/harness/runtime/tcp/worker.py:450) 4
Thread.run (threading.py:9);ThreadedChildWatcher._do_waitpid (asyncio/unix_events.py:1) 9
 7
not a line
"""


def test_stacks_outside_bring_ups_are_dropped(tmp_path: Path) -> None:
    (tmp_path / "raw").write_text(RAW)
    assert keep_bring_up_stacks(PySpy("py-spy").stacks(tmp_path / "raw")) == {
        "main (a.py:1);serve (b.py:2);read (b.py:9)": 12,
        "main (a.py:1);serve (b.py:2)": 3,
    }


# As perf 6.1 prints it, addresses shortened.
SCRIPT = """\

   120/123 \n\t            4a26 [unknown] (/usr/lib/libz.so.1.2.13)
\t            627b [unknown] (/usr/lib/libz.so.1.2.13)
\t            709b deflate (/usr/lib/libz.so.1.2.13)
\t           891f4 start_thread (/usr/lib/libc.so.6)

   120/121 \n\tffffffff81a0b2c4 tcp_sendmsg ([kernel.kallsyms])
\t            709b c10d::detail::Daemon<int (*)(int); true>::run() (/x/libtorch_cpu.so)

   120/120 \n\t            1234 Py_RunMain (/usr/lib/libpython3.11.so.1.0)
"""


def test_perf_stacks_are_folded_outermost_first() -> None:
    assert fold_perf_stacks(SCRIPT) == {
        "start_thread (libc.so.6);deflate (libz.so.1.2.13);without a symbol (libz.so.1.2.13)": 1,
        "c10d::detail::Daemon<int (*)(int), true>::run() (libtorch_cpu.so);"
        "tcp_sendmsg ([kernel.kallsyms])": 1,
    }


def sampled(role: str, n: int, counts: Mapping[str, int], bring_ups: int = 1) -> RoleSamples:
    return RoleSamples(
        role=role,
        n=n,
        bring_ups=bring_ups,
        every_s=0.01,
        stacks=[stack.split(";") for stack in counts],
        counts=list(counts.values()),
    )


def test_own_time_is_of_one_rank_in_one_bring_up() -> None:
    few = sampled("rank", 10, {"a (x.py:1);b (x.py:2)": 40, "a (x.py:1)": 4}, bring_ups=4)
    many = sampled("rank", 20, {"a (x.py:1);b (x.py:2)": 160, "c (x.py:9);b (x.py:2)": 40})
    own = self_times([few, many])
    assert set(own) == {("rank", "b (x.py:2)")}  # a is not seen at the largest size
    assert own["rank", "b (x.py:2)"].seconds == {10: 0.01, 20: pytest.approx(0.1)}
    assert own["rank", "b (x.py:2)"].sample_s[20] == pytest.approx(0.1 / 200)


def test_own_time_is_of_whole_allgathers() -> None:
    """Of 100 steps each 25 were run: what is called there counts four times."""
    stacks = {
        "_run_lockstep (emucoll/collectives/driver.py:97);send (a.py:1)": 50,
        "send (a.py:1)": 10,
    }
    cut = msgspec.structs.replace(sampled("rank", 10, stacks), steps=4.0)
    own = self_times([cut])["rank", "send (a.py:1)"]
    assert own.seconds == {10: pytest.approx((4 * 50 + 10) * 0.01 / 10)}
    assert own.sample_s == {10: pytest.approx(own.seconds[10] / 60)}


def test_own_time_is_of_one_root() -> None:
    """All roots are in one process."""
    of_four = msgspec.structs.replace(sampled("root", 512, {"a (x.py:1)": 40}), roots=4)
    assert self_times([of_four])["root", "a (x.py:1)"].seconds == {512: pytest.approx(0.1)}


def test_the_hottest_is_the_innermost_of_emucolls() -> None:
    ours = "serve (emucoll/s.py:1);scan (emucoll/u.py:5)"
    few = sampled(
        "store", 10, {f"{ours};zip (z.py:1)": 5, f"{ours};a (z.py:9)": 5, "b (p.py:1)": 9}
    )
    assert hottest_function([few], "store") == "scan (emucoll/u.py:5)"
    assert hottest_function([few], "root") is None
    real = sampled(
        "root",
        10,
        {
            "serve (l.so);recv (libc.so);tcp ([kernel.kallsyms])": 3,
            "serve (l.so);recv (libc.so);copy ([kernel.kallsyms])": 3,
            "serve (l.so);malloc (libc.so)": 4,
        },
    )
    assert hottest_function([real], "root") == "recv (libc.so)"
    assert self_counts(few, few.counts)["zip (z.py:1)"] == 5


def test_samples_survive_saving_and_loading(tmp_path: Path) -> None:
    assert load_samples(str(tmp_path)) is None
    samples = Samples(sampled=[sampled("root", 7, {"a (x.py:1)": 1})])
    save_samples(samples, str(tmp_path))
    assert load_samples(str(tmp_path)) == samples


@contextmanager
def begun(code: str) -> Iterator[subprocess.Popen[bytes]]:
    """A process that has printed its first line."""
    with subprocess.Popen([sys.executable, "-c", code], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        process.stdout.readline()
        try:
            yield process
        finally:
            process.kill()


@pytest.mark.ci
def test_py_spy_sees_a_busy_process(monkeypatch: pytest.MonkeyPatch) -> None:
    """And says nothing of one that was seen at nothing of the run."""
    code = "def {0}():\n while True: pass\nprint(1, flush=True)\n{0}()"
    with (
        begun(code.format("burn")) as busy,
        begun(code.format("_run_module_code")) as waiting,
        Sampler() as sampler,
    ):
        sampler.attach({"worker 0": busy.pid, "store": waiting.pid})
        until = time.process_time() + 0.3
        while time.process_time() < until:
            pass
        busy.kill()
        waiting.kill()
        found = sampler.collect()
    assert any("burn" in stack for stack in found["rank"])
    assert set(found) == {"rank"}


COMPRESS = """
import os, threading, zlib
def compress(data=os.urandom(1 << 20)):
    while True: zlib.compress(data)
threading.Thread(target=compress, daemon=True).start()
print(1, flush=True)
threading.Event().wait()
"""


@pytest.mark.ci
def test_perf_samples_compiled_code() -> None:
    if Perf.find() is None:
        pytest.skip("perf is missing")
    with subprocess.Popen([sys.executable, "-c", COMPRESS], stdout=subprocess.PIPE) as busy:
        assert busy.stdout is not None
        busy.stdout.readline()
        with Sampler(real={"root"}) as sampler:
            sampler.attach({"root": busy.pid})
            until = time.process_time() + 0.5
            while time.process_time() < until:
                pass
            busy.kill()
            found = sampler.collect()
    assert not sampler.unsampled
    assert any("deflate (libz" in stack for stack in found["root"])


def test_idle_samples_of_the_event_loop_are_dropped() -> None:
    """Of 400 samples, each 5 ms, 1 s of CPU explains 200: of those in the loop 50 were work."""
    waits = "main (a.py:1);Runner.run (asyncio/runners.py:86)"
    works = f"{waits};serve (emucoll/s.py:1)"
    seen = Counter({waits: 250, works: 150})
    assert drop_idle_samples(seen, 200 * SAMPLE_INTERVAL_S) == {waits: 50, works: 150}
    assert drop_idle_samples(seen, 100 * SAMPLE_INTERVAL_S) == {works: 150}
    assert drop_idle_samples(seen, 500 * SAMPLE_INTERVAL_S) == seen
    assert drop_idle_samples(Counter({waits: 3}), 0.0) == {waits: 3}, "something has to stand there"


def test_samples_outside_a_program_are_limited_to_their_share_of_the_cpu() -> None:
    main, outside = ("main (mine.py:3)",), (OUTSIDE_USERS_CODE,)
    seen = Counter[tuple[str, ...]]({main: 10, outside: 500})
    assert limit_outside_samples(seen, 1.0, total_cpu_s=4.0) == {main: 10, outside: 30}
    assert limit_outside_samples(seen, 1.0, total_cpu_s=99.0) == seen


def test_without_perf_the_others_are_sampled(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    with Sampler(real={"store"}, with_controller=True) as sampler:
        sampler.attach({"store": os.getpid()})
        until = time.process_time() + 0.3
        while time.process_time() < until:
            pass
        assert set(sampler.collect()) == {"controller"}
    assert "install linux-perf" in sampler.unsampled["store"]


def test_missing_py_spy_is_reported(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    monkeypatch.setattr(samplers.sys, "executable", str(tmp_path / "python"))
    monkeypatch.setenv("PATH", str(tmp_path))
    with pytest.raises(SamplingFailed, match="pip install py-spy"):
        Sampler()


def test_missing_ptrace_permission_is_reported(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    fake = tmp_path / "py-spy"
    fake.write_text("#!/bin/sh\necho 'Error: Permission Denied: Try running again'\nexit 1\n")
    fake.chmod(0o755)
    monkeypatch.setattr(samplers.sys, "executable", str(tmp_path / "python"))
    with Sampler() as sampler:
        sampler.attach({"worker 0": os.getpid()})
        with pytest.raises(SamplingFailed, match="CAP_SYS_PTRACE"):
            sampler.collect()
