"""`emucoll check` on emucoll itself: ten regressions, each caught by the right gate, and harmless
changes, which pass.
"""

import json
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any, NamedTuple

import pytest

pytestmark = pytest.mark.full
CHECKOUT = Path(__file__).resolve().parents[2]
CHECK = "tests/scale/check.toml"


class Edit(NamedTuple):
    """Of one file: `before` becomes `after`, wherever it stands."""

    file: str
    before: str
    after: str


TCPSTORE = "emucoll/formation/tcpstore.py"
NCCL = "emucoll/formation/nccl.py"
PLANS = "emucoll/plans/nccl.py"
STORE = "emucoll/servers/store.py"
SET = "            await store.set(address_key(job.comm, r), pack_address(listener.address))\n"
REGRESSIONS = {
    "a message more": (Edit(TCPSTORE, SET, SET + SET), "ranks.messages"),
    "a root asked three times": (
        Edit(
            NCCL,
            "        backoff = self.backoff()\n        while True:\n",
            "        for _ in range(2):\n"
            "            asked = await connect_bootstrap(\n"
            "                rank, root.root, job, self.backoff(), root.magic\n"
            "            )\n"
            "            asked.close()\n"
            "        backoff = self.backoff()\n        while True:\n",
        ),
        "root.connections",
    ),
    "a loop of n²": (
        Edit(
            PLANS,
            "    ring_check = RING_CHECK_BITMAP if bitmap else RING_CHECK_NESTED\n",
            "    def iterations(extent):\n"
            "        largest = RING_CHECK_BITMAP.iterations(extent._replace(nranks=1024))\n"
            "        more = 0.02 * largest * (extent.nranks / 1024) ** 2\n"
            "        return RING_CHECK_BITMAP.iterations(extent) + round(more)\n"
            "    slower = replace(RING_CHECK_BITMAP, iterations=iterations)\n"
            "    ring_check = slower if bitmap else RING_CHECK_NESTED\n",
        ),
        "allgathers.ring_check.mean_s",
    ),
    "a slower store": (
        Edit(
            STORE,
            "        watching = ",
            "        from time import thread_time\n"
            "        async def slow():\n"
            "            last = thread_time()\n"
            "            while True:\n"
            "                await asyncio.sleep(0.005)\n"
            "                until = thread_time() + 0.15 * (thread_time() - last)\n"
            "                while thread_time() < until:\n"
            "                    pass\n"
            "                last = thread_time()\n"
            "        self._slow = asyncio.create_task(slow())\n"
            "        watching = ",
        ),
        "store.cpu_s",
    ),
    "a larger record": (
        Edit(PLANS, 'Gather("allgathers.peer_info", schedule, peer_info)',
             'Gather("allgathers.peer_info", schedule, round(1.1 * peer_info))'),
        "ranks.bytes",
    ),
    "a leak": (
        Edit(TCPSTORE, SET, SET + '            _LEAKED.append(bytearray(b"x" * 1024))\n'),
        "rss_bytes_per_rank",
    ),
    "a connection more": (
        Edit(TCPSTORE, SET, SET + "            (await StoreClient.open(rank, job)).close()\n"),
        "ranks.connections",
    ),
    "twice the stagger": (Edit(NCCL, "local_id * 0.001", "local_id * 0.002"), "total_s"),
    "one way only": (
        Edit(
            "emucoll/collectives/__init__.py",
            "        RING_BIDIR,",
            '        type(RING)("ring-bidir", "", "sized", "lockstep"),',
        ),
        "rounds",
    ),
    "a wrong byte": (
        Edit(
            "emucoll/collectives/driver.py",
            "                    lines[transfer.to].send(data)\n",
            "                    wrong = data[:-1] + b'?'\n"
            "                    lines[transfer.to].send(wrong if rank == 7 else data)\n",
        ),
        "failed",
    ),
}  # fmt: skip
HARMLESS = {
    "renamed in the formation": Edit(TCPSTORE, "following", "successor_rank"),
    "a span around two": Edit(
        TCPSTORE,
        "            listener = rank.network.listen()\n",
        "            network = rank.network\n            listener = network.listen()\n",
    ),
    "an address packed before": Edit(
        TCPSTORE,
        SET,
        "            data = pack_address(listener.address)\n"
        "            await store.set(address_key(job.comm, r), data)\n",
    ),
    "a client removed otherwise": Edit(
        STORE, "del self._clients[channel]\n", "_ = self._clients.pop(channel)\n"
    ),
    "a list made otherwise": Edit(
        STORE, "       replies: list[bytes] = []\n", "       replies = list[bytes]()\n"
    ),
    "renamed in the driver": Edit("emucoll/collectives/driver.py", "fresh", "just_received"),
    "renamed in the network": Edit("emucoll/net/tcp_channel.py", "waits_for", "awaited"),
    "an import more": Edit(
        "emucoll/net/tcp.py", "import mmap\n", "import mmap\nimport textwrap  # noqa\n"
    ),
    "a longer docstring": Edit(
        "emucoll/net/waits.py", "Resume the coroutine.", "Resume the coroutine that waits."
    ),
    "a helper for the root": Edit(
        "emucoll/servers/root.py",
        "            channel.close()\n            if check_in is None:\n",
        "            self._over(channel)\n            if check_in is None:\n",
    ),
}  # fmt: skip


def clone_into(folder: Path) -> Path:
    """Clone this checkout as it is committed, and return the clone."""
    subprocess.run(["git", "clone", "-q", str(CHECKOUT), str(folder / "emucoll")], check=True)
    return folder / "emucoll"


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return clone_into(tmp_path_factory.mktemp("check"))


def checked(clone: Path, edit: Edit) -> dict[str, Any]:
    """What the check says of the clone with that change."""
    subprocess.run(["git", "checkout", "-q", "."], cwd=clone, check=True)
    shutil.copy(CHECKOUT / CHECK, clone / CHECK)
    file = clone / edit.file
    text = file.read_text()
    assert edit.before in text
    text = text.replace(edit.before, edit.after)
    if "_LEAKED" in text:
        text = text.replace("\n\nclass ", "\n_LEAKED = []\n\n\nclass ", 1)
    if "self._over(" in text:
        text += "\n    def _over(self, channel: Channel) -> None:\n        channel.close()\n"
    file.write_text(text)
    command = [
        sys.executable,
        "-m",
        "emucoll.harness.cli.main",
        "check",
        CHECK,
        "--base",
        "HEAD",
        "--json",
    ]
    told = subprocess.run([*command, "--quiet"], cwd=clone, capture_output=True)
    document: dict[str, Any] = json.loads(told.stdout)
    assert document["verdict"] is not None, document["error"]
    return document


@pytest.mark.parametrize(
    "name",
    [
        pytest.param(name, marks=[pytest.mark.alone] if metric.endswith(".cpu_s") else [])
        for name, (_, metric) in REGRESSIONS.items()
    ],
)
def test_a_regression_is_caught(clone: Path, name: str) -> None:
    edit, metric = REGRESSIONS[name]
    document = checked(clone, edit)
    failed = [gate["metric"] for gate in document["gates"] if gate["verdict"] == "fail"]
    assert document["verdict"] == "fail", document["gates"][:3]
    assert metric in failed
    print(f"{name}: {document['seconds']:.0f} s, {document['gates'][0]}")


def assert_passes(clone: Path, name: str) -> None:
    document = checked(clone, HARMLESS[name])
    not_passed = [gate for gate in document["gates"] if gate["verdict"] != "pass"]
    assert document["verdict"] == "pass", json.dumps(not_passed, indent=1)


@pytest.mark.alone  # beside other tests, noise can leave the gates on CPU time inconclusive
def test_a_harmless_change_passes(clone: Path) -> None:
    """The study `harmless-changes` checks each of the changes ten times."""
    assert_passes(clone, "an import more")
