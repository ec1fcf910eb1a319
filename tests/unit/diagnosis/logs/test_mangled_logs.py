"""Logs of jobs that went well, as people find them: nothing in them may look like another job,
another rank's numbers or a hang.
"""

import random
import time
from collections.abc import Callable

import pytest

from emucoll.harness.diagnosis.init_analysis.phases import describe_communicators
from emucoll.harness.diagnosis.nccl_logs import torn_lines
from emucoll.harness.diagnosis.nccl_logs.parser import LogReader
from emucoll.harness.diagnosis.nccl_logs.records import (
    Origin,
    ProcessSeen,
    Record,
    StepReached,
    Version,
    Warn,
)
from tests.unit.diagnosis.logs.jobs import Job, false_claims, mangled
from tests.unit.diagnosis.logs.logs import (
    complete,
    described,
    init,
    log_of,
    only_communicator,
    start,
)

TIMES = "0.20 0.10 0.30 0.01 0.05 0.01 0.02 0.01"


def records(text: str) -> list[Record]:
    reader = LogReader()
    for line in text.split("\n"):
        reader.feed(line)
    return reader.records()


def job(*prefixes: str) -> str:
    """One rank for each prefix, their lines side by side; `{}` is another number in every line."""
    ranks = []
    for rank, prefix in enumerate(prefixes):
        lines = [
            start(prefix, rank, len(prefixes), "0xfade", f"0x5{rank:03x}"),
            f"{prefix} NCCL INFO Channel 00/0 : {rank}[0] -> {rank}[1] via NET/IB/0\n",
            complete(prefix, rank, len(prefixes), "0xfade", f"0x5{rank:03x}"),
            init(prefix, rank, len(prefixes), "0.70", TIMES),
        ]
        ranks.append([line.replace("{}", str(10 + at)) for at, line in enumerate(lines)])
    return "".join(line for lines in zip(*ranks, strict=True) for line in lines)


def is_healthy(text: str, ranks: int, hosts: int) -> bool:
    (found,) = described(text)
    (total,) = (phase for phase in found.phases if phase.name == "total")
    return (found.seen, found.incomplete, total.ranks, found.host_names) == (ranks, 0, ranks, hosts)


@pytest.mark.parametrize("part", range(3))
def test_nothing_untrue_is_said_of_a_mangled_log(part: int) -> None:
    _try(range(part * 8, part * 8 + 8))


@pytest.mark.full
def test_nothing_untrue_is_said_of_a_thousand_mangled_logs() -> None:
    _try(range(1000))


def _try(seeds: range) -> None:
    for seed in seeds:
        chance = random.Random(seed)
        jobs = Job(chance)
        text = mangled(chance, jobs.lines())
        assert false_claims(jobs, text) == [], f"seed {seed}"


# -- whose line it is


@pytest.mark.parametrize(
    "prefixes",
    [
        ("14:03:{}ab7:61:71 [0]", "14:03:{}ab8:62:72 [1]"),  # NCCL_DEBUG_TIMESTAMP_FORMAT=%T
        ("2026-05-01 14:03:{}.250ab7:61:71 [0]", "2026-05-01 14:03:{}.250ab8:62:72 [1]"),
        ("I0501 14:03:{}.250000 71 init.cc:9] ab7:61:71 [0][main]", "ab8:62:72 [1][main]"),
        ("2026-05-01T14:03:{}.250Z stdout F ab7:61:71 [0]", "ab8:62:72 [1]"),
        ("[pod/a-0/main] ab7:1:7 [0]", "[pod/a-1/main] ab8:1:7 [0]"),
    ],
)
def test_what_stands_before_a_host_is_no_part_of_its_name(prefixes: tuple[str, str]) -> None:
    assert is_healthy(job(*prefixes), ranks=2, hosts=2)


@pytest.mark.parametrize(
    "prefixes",
    [
        ("[pod/a-0/main] job:1:7 [0]", "[pod/a-1/main] job:1:7 [0]"),  # kubectl logs --prefix
        ("a-0 main job:1:7 [0]", "a-1 main job:1:7 [0]"),  # stern
        ("a-0  | job:1:7 [0]", "a-1  | job:1:7 [0]"),  # docker compose
        ("14:03:{} a-0: job:1:7 [0]", "14:03:{} a-1: job:1:7 [0]"),  # pdsh
    ],
)
def test_pods_of_equal_names_are_told_by_what_stands_before_them(prefixes: tuple[str, str]) -> None:
    assert is_healthy(job(*prefixes), ranks=2, hosts=1)
    origins = {
        record.origin for record in records(job(*prefixes)) if isinstance(record, ProcessSeen)
    }
    assert len(origins) == 2


def test_text_before_a_line_makes_no_other_process() -> None:
    lines = job("ab7:61:71 [0]", "ab8:62:72 [1]").splitlines()
    for at, text in enumerate(("step 4 loss 2.5", "....", "loading 80", "(x) ")):
        glued = [*lines[: 2 * at], text + lines[2 * at], *lines[2 * at + 1 :]]
        assert is_healthy("\n".join(glued), ranks=2, hosts=2)


def test_a_line_that_lost_a_part_of_its_host_is_its_threads() -> None:
    lines = job("rack4-ab7:61:71 [0]", "rack4-ab8:62:72 [1]").splitlines()
    for lost in (3, 8, 9):
        torn = [*lines[:4], "ab8:9:9 [1] NCCL INFO Chan" + lines[4][lost:], *lines[5:]]
        assert is_healthy("\n".join(torn), ranks=2, hosts=2)


def test_a_file_that_begins_in_the_midst_of_a_name() -> None:
    text = job("rack4-ab7:61:71 [0]", "rack4-ab8:62:72 [1]")
    for cut in range(len("rack4-ab7:61:71 [0] NCCL INFO ncclComm")):
        assert is_healthy(text[cut:], ranks=2, hosts=2)


def test_pods_of_unlike_names_of_which_one_wrote_little() -> None:
    text = job("worker-0:1:7 [0]", "worker-1:1:7 [0]") + "head:1:7 [0] NCCL INFO Using network IB"
    hosts = {record.origin.host for record in records(text) if isinstance(record, ProcessSeen)}
    assert hosts == {"worker-0", "worker-1", "head"}


def test_an_end_that_lost_all_that_stands_before_it_is_told_by_what_it_says() -> None:
    lines = job("ab7:61:71 [0]", "ab8:62:72 [1]").splitlines()
    lines[4] = (
        "ab7:61:71 [0] NCCL IINFO 05-01 14:03 server is up\nNFO " + lines[4].split("INFO ")[1]
    )
    found = only_communicator("\n".join(lines[:6]))
    assert found.incomplete == 0


def test_a_hang_is_found_in_a_mangled_log() -> None:
    lines = job("ab7:61:71 [0]", "ab8:62:72 [1]").splitlines()
    lines[2] = "step 4 loss 2.5" + lines[2]
    hanging = [
        line for line in lines if not ("62:72" in line and ("COMPL" in line or "tim" in line))
    ]
    assert only_communicator("\n".join(hanging)).incomplete_ranks == [[1, 1]]


def test_lines_that_claim_different_ranks_are_of_different_processes() -> None:
    """Pods with equal ids; the name of one ends as the other's."""
    assert is_healthy(job("b7:1:7 [0]", "ab7:1:7 [0]"), ranks=2, hosts=2)


# -- habits of launchers, collectors and terminals


def test_the_newest_line_first() -> None:
    text = job("ab7:61:71 [0]", "ab8:62:72 [1]")
    turned = "\n".join(reversed(text.splitlines()))
    assert is_healthy(turned, ranks=2, hosts=2)
    assert records(turned)[0] == records(text)[1]


def test_lines_that_ray_folded_are_counted() -> None:
    line = complete("(Worker pid=61) ab7:61:71 [0]", 0, 8, "0xfade").rstrip()
    reader = LogReader()
    reader.feed(f"{line}\x1b[32m [repeated 8x across cluster]\x1b[0m")
    reader.records()
    assert reader.counts.folded == 7
    assert reader.counts.init_lines == 1


def test_blanks_and_dashes_changed_by_a_browser_are_restored() -> None:
    text = job("ab7:61:71 [0]", "ab8:62:72 [1]").replace(" ", "\u00a0").replace(" - ", " \u2013 ")
    assert is_healthy(text, ranks=2, hosts=2)


def test_a_version_behind_a_time() -> None:
    (record,) = records("2026-05-01T14:03:00.000000001Z NCCL version 2.22.3+cuda12.5")
    assert record == Version(None, "NCCL", "2.22.3+cuda12.5")


# -- lines of 2026


def test_a_field_that_nobody_knows() -> None:
    text = complete("ab7:61:71 [0]", 0, 1, "0xfade").replace(
        " - Init", " numa node 3 onCpu 12 - Init"
    )
    (communicator,) = log_of(text).finish()
    assert communicator.members[0].completed


@pytest.mark.parametrize(
    ("line", "level", "where", "tid"),
    [
        ("ab7:61:71 [0] bootstrap.cc:9 (root) NCCL ATTN a stranger", "ATTN", "bootstrap.cc:9", 71),
        ("ab7:61 NCCL DIAG a stranger", "DIAG", None, 0),
        ("ab7:61:71 [0] [FATAL ERROR]: a stranger", "FATAL", None, 71),
        (
            "E0501 14:03:00.25 71 a.cc:9] ab7:61:71 [0][main] NCCL ERROR a stranger",
            "FATAL",
            None,
            71,
        ),
    ],
)
def test_levels_of_warnings(line: str, level: str, where: str | None, tid: int) -> None:
    *_, warn = records(line)
    assert warn == Warn(Origin("", "ab7", 61, tid), where, "a stranger", level, line=1)  # type: ignore[arg-type]


def test_the_number_of_kept_warnings_is_bounded() -> None:
    lines = [f"ab7:61:71 [0] a.cc:1 NCCL WARN number {number}" for number in range(1000)]
    warns = [record for record in records("\n".join(lines)) if isinstance(record, Warn)]
    assert len(warns) < 500
    assert sum(1 + warn.more for warn in warns) == 1000


def test_ncclx_names_its_communicators() -> None:
    text = complete("ab7:61:71 [0][main]", 0, 1, "0xfade")
    text = text.replace("ncclCommInitRankConfig", "commDesc: tp group:3")
    (communicator,) = log_of(text).finish()
    assert (communicator.comm_id, communicator.members[0].completed) == ("0xfade", True)


def test_how_far_an_initialization_came() -> None:
    prefix = "ab7:61:71 [0] NCCL INFO "
    text = start("ab7:61:71 [0]", 0, 2, "0xfade")
    text += f"{prefix}Channel 00/02 : 0 1\n"
    text += f"{prefix}Channel 00/0 : 0[0] -> 1[0] via NET/IB/0\n" * 9
    text += f"{prefix}Connected all rings\n"
    steps = [record.step for record in records(text) if isinstance(record, StepReached)]
    assert steps == ["connecting", "connected"]


# -- work


def test_a_torn_line_costs_later_ones_nothing(monkeypatch: pytest.MonkeyPatch) -> None:
    tried = []
    monkeypatch.setattr(torn_lines, "parse", lambda *_: tried.append(1))
    torn = init("ab7:61:71 [0]", 0, 2, "0.70", TIMES)[:100]
    records("\n".join([torn, *(f"epoch {step} (took {step} s)" for step in range(1000))]))
    assert tried == []


def _growth(text: Callable[[int], str], size: int) -> float:
    """How much more CPU four times as much text takes."""

    def seconds(size: int) -> float:
        lines, took = text(size), []
        for _ in range(3):
            began = time.process_time()
            records(lines)
            took.append(time.process_time() - began)
        return min(took)

    return seconds(4 * size) / seconds(size)


def test_time_grows_with_bytes_and_not_with_their_square() -> None:
    assert _growth(lambda size: "x1/" * size + " ab7:61:71 [0] NCCL INFO comm", 4_000) < 9
    assert _growth(lambda size: job(*(f"pod-{pod}:1:7 [0]" for pod in range(size))), 40) < 9


def test_duplicated_lines_change_nothing() -> None:
    text = job("ab7:61:71 [0]", "ab8:62:72 [1]")
    assert describe_communicators(log_of(text).finish()) == describe_communicators(
        log_of(text + text).finish()
    )
