"""Gathers RAS's output from all files of a job, and offers the conclusions."""

from collections.abc import Iterator
from functools import cached_property

from emucoll.errors import UsageError
from emucoll.harness.diagnosis.diagnose.clock import find_time
from emucoll.harness.diagnosis.diagnose.events import Event, EventKind
from emucoll.harness.diagnosis.diagnose.findings import Finding
from emucoll.harness.diagnosis.diagnose.ras.analysis import Analysis
from emucoll.harness.diagnosis.diagnose.ras.json_format import PROTOCOL_LINE, split_documents
from emucoll.harness.diagnosis.diagnose.ras.text import RasText, Reports
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.formatting import join_words, pluralize
from emucoll.harness.spec.text_files import to_utf8

_ASK_AGAIN = (
    "Query RAS again in a minute, and pass both reports. Use `ncclras -f json` if your release "
    "supports it."
)
_MAX_DATE_LENGTH = 40


class RasStatus:
    """Everything that RAS has reported about a job. Read all files first: the conclusions are
    made once, when anything but `is_read` is first asked for.
    """

    def __init__(self) -> None:
        self._reports = Reports()

    def text_reader(self, name: str) -> RasText:
        """Return the reader for the lines of one text file."""
        return RasText(name, self._reports)

    def add_json(self, name: str, data: bytes) -> int:
        """Read a file of answers or events, and return the number of their communicators. Raises
        UsageError if a part of it cannot be read; what precedes that part is kept.
        """
        count, text, foreign_lines = 0, self.text_reader(name), 0
        data, number = to_utf8(data), 1
        number += data.count(b"\n", 0, max(0, data.find(b"{")))
        for document, rest in split_documents(data):
            count += self._reports.add_document(name, document)
            number += document.count(b"\n")
            is_in_text = False
            for offset, line in enumerate(rest.decode(errors="replace").split("\n")):
                # The lines above the totals of an answer in text are of no use.
                is_in_text = (is_in_text or "compiled with CUDA" in line) and "(total)" not in line
                if not (text.feed(number + offset, line) or is_in_text or _is_filler(line.strip())):
                    foreign_lines += 1
            number += rest.count(b"\n")
        if foreign_lines:
            raise UsageError(
                f"RAS's JSON was read, but {pluralize(foreign_lines, 'other line')} after it "
                "could not be. Put other text in a separate file"
            )
        return count

    @property
    def is_read(self) -> bool:
        """Whether any answer or monitor output was found."""
        reports = self._reports
        return bool(
            reports.parsers or reports.json_answers or reports.has_events or reports.torn_files
        )

    @property
    def nranks(self) -> int:
        """The number of GPUs that RAS knows, or 0 if the output does not tell."""
        return self._analysis.nranks

    @property
    def host_by_rank(self) -> dict[int, str]:
        """The addresses of the ranks that RAS lists."""
        return {rank: gpu.node for gpu, rank in self._analysis.rank_by_gpu.items()}

    @property
    def shows_standstill(self) -> bool:
        """Whether the last two answers have the same counts and statuses."""
        return self._analysis.history.stands_still

    @property
    def repeats_counts(self) -> bool:
        """Whether two answers have the same counts, even if they may be only moments apart."""
        return self.shows_standstill or self._analysis.history.formats_agree

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each cause."""
        return self._analysis.findings()

    def events(self) -> Iterator[Event]:
        """Yield one event for each rank or process of which RAS tells something."""
        return self._analysis.events()

    @property
    def reports_problem(self) -> bool:
        """Whether RAS reports anything that rules out calling the job healthy."""
        history = self._analysis.history
        harmless = {"MISMATCH"} if history.has_advanced else set()
        return (
            history.stands_still
            or bool(self._reports.torn_files)
            or any(
                answer.problems - harmless or "ABORT" in answer.statuses
                for answer in history.current
            )
        )

    def inconclusive(self, collect_advice: str) -> tuple[str, str] | None:
        """Return a summary and advice for the case that there is no finding, or None if nothing of
        RAS was read.
        """
        if not self.is_read:
            return None
        history = self._analysis.history
        answers = history.current
        problems = sorted({problem for answer in answers for problem in answer.problems})
        statuses = {status for answer in answers for status in answer.statuses}
        says = f"RAS reports {join_words(problems)}"
        if torn := self._reports.torn_files:
            return (
                f"The JSON report of RAS in {min(torn)} is truncated or corrupt.",
                "Pass the complete output.",
            )
        if not answers:
            return (
                "RAS's monitor shows no dead process, which does not rule out a hang.",
                "Also pass the output of `ncclras -v`.",
            )
        if any(answer.is_cut for answer in answers):
            summary = f"{says}, but the lines that name the ranks are missing."
            return summary, "Pass the complete output of `ncclras -v`."
        if "ERROR" in problems:
            lost = (event.rank for event in self.events() if event.kind is EventKind.LOST_PEER)
            ranks = [rank for rank in lost if rank is not None]
            who = (
                f"{format_ranks(ranks)} only lost a peer"
                if ranks
                else "no rank has an error of its own"
            )
            summary = f"It is unclear which rank is at fault. {says}, but {who}."
            return summary, "Also pass NCCL's logs and stderr, whose warnings name the peer."
        if history.has_advanced:
            summary = (
                "There is no sign of a hang, because the job advanced between two RAS reports."
            )
            return (
                summary,
                "If the job has stopped since then, query RAS twice more, a minute apart.",
            )
        if history.stands_still:
            summary = (
                "It is unclear which rank is at fault. No collective was launched between two RAS "
                "reports, but no rank is behind."
            )
            return (
                summary,
                f"RAS does not count sends, receives or completed calls. {collect_advice}",
            )
        if problems:
            return f"{says}, but no rank stands out.", _ASK_AGAIN
        if not statuses:
            summary = "This RAS report shows no communicator."
            return (
                summary,
                f"RAS learns of a communicator only after its bootstrap. {collect_advice}",
            )
        if unusual := sorted(statuses - {"RUNNING"}):
            summary = (
                "No rank stands out. All ranks of a communicator have the status "
                f"{join_words(unusual)}."
            )
            return summary, collect_advice
        return (
            "RAS reports no problem. That does not rule out a hang, because it also says OK while "
            "all ranks wait.",
            collect_advice,
        )

    @cached_property
    def _analysis(self) -> Analysis:
        reports = self._reports
        answers = [*reports.json_answers, *(parser.finish() for parser in reports.parsers)]
        return Analysis(answers, reports.declared_dead, reports.logged_dead)


def _is_filler(line: str) -> bool:
    """Tell whether a line between JSON documents is blank, a reply of the socket or a date."""
    is_date = len(line) <= _MAX_DATE_LENGTH and find_time(line) is not None
    return not line or is_date or PROTOCOL_LINE.fullmatch(line) is not None
