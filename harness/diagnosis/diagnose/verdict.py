"""Weighs what logs, dumps, RAS and timeouts say, and gives one verdict."""

from collections.abc import Callable, Iterator, Sequence
from itertools import groupby

from emucoll.harness.diagnosis.diagnose.common_cause import by_groups, by_hosts
from emucoll.harness.diagnosis.diagnose.findings import COLLECT, Finding, Kind
from emucoll.harness.diagnosis.diagnose.flight_recorder import DEFAULT_GROUP, MAX_RANKS
from emucoll.harness.diagnosis.diagnose.loader import Sources
from emucoll.harness.diagnosis.diagnose.schema import Culprit, DiagnoseResult
from emucoll.harness.diagnosis.diagnose.stuck_collectives import Collectives
from emucoll.harness.diagnosis.diagnose.stuck_initializations import Initializations
from emucoll.harness.diagnosis.init_analysis.naming import format_ranks
from emucoll.harness.results.schema import RunError, RunWarning
from emucoll.harness.runtime.processes.skip_cleanup import pause_gc

MAX_EVIDENCE = 3
"""The most sentences for one culprit, and the most files that a warning names."""
_ORDER = {kind: number for number, kind in enumerate(Kind)}


def diagnose(
    names: Sequence[str], progress: Callable[[float], None] = lambda _: None
) -> DiagnoseResult:
    """Diagnose the job that left these files. Raises UsageError for one that does not exist."""
    with pause_gc():
        return _Diagnosis(Sources(names, progress)).result()


class _Diagnosis:
    """The diagnosis of one job."""

    def __init__(self, sources: Sources) -> None:
        self._sources, self._dumps, self._logs = sources, sources.dumps, sources.logs.finish()
        self._inits = Initializations(self._logs, sources.cut, sources.began)
        listed = (max(group.members, default=-1) for group in self._dumps.groups.values())
        in_dumps = 1 + max((*listed, *self._dumps.by_rank), default=-1)
        sizes = in_dumps, self._inits.nranks, sources.ras.nranks, sources.timeouts.nranks
        self._nranks = min(MAX_RANKS, max(sizes))
        self._host_of = {rank: gpu[0] for gpu, rank in sources.ras.rank_of.items()}
        self._host_of |= {rank: each.host for rank, each in self._inits.processes.items()}
        self._seen = self._inits.processes.keys() | self._dumps.by_rank.keys()
        self._unseen = frozenset(range(self._nranks)) - self._seen
        self._initializing = self._inits.waiting()
        self._collectives = Collectives(self._dumps, self._nranks, self._initializing)

    def result(self) -> DiagnoseResult:
        """Return the document."""
        read = self._sources.read
        result = DiagnoseResult(
            ok=True,
            nranks=self._nranks or None,
            read=read,
            warnings=list(self._warnings()),
            next=COLLECT,
        )
        if all(each.kind == "other" or each.why for each in read):
            names = "; ".join(
                f"{each.file}{f': {each.why}' * bool(each.why)}" for each in read[:MAX_EVIDENCE]
            )
            what = "no NCCL log, flight-recorder dump, RAS status or PyTorch timeout could be read"
            what += f"; {len(self._sources.empty)} files are empty" * bool(self._sources.empty)
            result.ok, result.error = False, RunError(what=what, evidence=names, next=COLLECT)
        elif self._dumps.misnamed is not None:
            result.summary = f"I can't tell whose the dumps are: {self._dumps.misnamed}"
            result.next = "let the name of each dump end in its rank in the job, counted from 0"
        elif (mixed := self._sign_of_mixed_jobs()) is not None:
            result.summary = f"I can't tell: these are files of several jobs: {mixed}"
            result.next = "give the files of one job, and of one attempt of it"
        elif findings := self._findings():
            self._blame(result, findings)
        else:
            self._acquit(result)
        return result

    def _sign_of_mixed_jobs(self) -> str | None:
        worlds = (each for each in self._dumps.groups.values() if each.description == DEFAULT_GROUP)
        sizes = sorted({len(each.members) for each in worlds} - {0})
        if len(sizes) > 1:
            return f"dumps have {' and '.join(map(str, sizes[:MAX_EVIDENCE]))} ranks"
        for source, nranks in (("logs", self._inits.nranks), ("RAS", self._sources.ras.nranks)):
            if sizes and nranks > sizes[0]:
                return f"dumps have {sizes[0]} ranks, {source} {nranks}"
        return self._dumps.clash

    def _findings(self) -> list[Finding]:
        """Return what all sources say: causes before symptoms, and then the oldest first."""
        sources = self._sources
        initializing, collectives = self._initializing, self._collectives
        of_logs, of_dumps = self._inits.findings(collectives.stuck_in), collectives.findings()
        if initializing and not self._inits.is_whole:  # who never came may be initializing, too
            of_dumps = [each._replace(certain=False) for each in of_dumps]
        if self._inits.nranks < self._nranks:  # their largest communicator is only a group
            of_logs = (each._replace(ranks=frozenset(), certain=False) for each in of_logs)
            of_dumps = self._doubt_who_may_be_initializing(of_dumps)
        of_ras = sources.ras.findings()
        if sources.ras.nranks < self._nranks:  # it has seen a part of the job, or another one
            of_ras = (each._replace(certain=False) for each in of_ras)
        findings = [*of_logs, *of_dumps, *of_ras, *sources.timeouts.findings(self._nranks)]
        kinds = {each.kind for each in findings}
        has_timed_out = Kind.TIMED_OUT in kinds
        missing_counts = sources.timeouts.missing_counts
        for index, each in enumerate(findings):
            is_symptom = each.kind is Kind.NOBODY_RETURNED and kinds & {Kind.DIED, Kind.FAILED}
            if is_symptom or self._dumps.unknown_versions or self._may_be_mixed():
                findings[index] = each._replace(certain=False)
            elif each.kind is Kind.NO_DUMP and has_timed_out:
                findings[index] = each._replace(kind=Kind.NO_TRACE)
            elif each.kind is Kind.NO_TRACE and len(each.ranks) in missing_counts:
                findings[index] = each._replace(kind=Kind.NEVER_CAME, certain=True)
        return sorted(findings, key=lambda each: (_ORDER[each.kind], each.since or "~"))

    def _doubt_who_may_be_initializing(self, findings: list[Finding]) -> list[Finding]:
        """Return the findings of dumps where no log tells who waits in an initialization."""
        absent = (each.ranks for each in findings if each.kind is Kind.NEVER_CAME)
        if (group := self._collectives.unused_group_among(frozenset().union(*absent))) is None:
            return findings
        advice = (
            f"some of them may only wait for the others to initialize {group}, which no dump "
            f"shows: give NCCL's logs too, or {Kind.NEVER_CAME.advice}"
        )
        return [
            each._replace(certain=False, advice=advice) if each.kind is Kind.NEVER_CAME else each
            for each in findings
        ]

    def _may_be_mixed(self) -> bool:
        return self._inits.has_other_jobs or len(self._logs.versions) > 1

    def _blame(self, result: DiagnoseResult, findings: list[Finding]) -> None:
        """Name those who certainly hold the job up; if there are none, the likeliest."""
        relevant = [each for each in findings if each.kind is not Kind.LATE] or findings
        blamed = [each for each in relevant if each.certain]
        blamed = blamed or [each for each in relevant if each.kind is relevant[0].kind]
        named: set[int] = set()
        for kind, alike in groupby(blamed, key=lambda each: each.kind):
            # A group in which nobody returns is a symptom if one of its ranks is named already.
            own = [each for each in alike if named.isdisjoint(each.ranks)]
            if own:
                ranks = frozenset().union(*(each.ranks for each in own))
                others = [
                    each
                    for each in relevant
                    if each.kind is not kind and (each.ranks <= ranks or each.ranks > ranks)
                ]
                timed = next(
                    (each for each in (*own, *others) if each.since and each.ranks), own[0]
                )
                result.culprits.append(
                    self._culprit(
                        own[0]._replace(ranks=ranks, phase=timed.phase, since=timed.since)
                    )
                )
                result.evidence += _evidence(own) + _evidence(others)[:1]
                named |= ranks
        self._conclude(result, blamed[0], named)
        of_ras = {rank for each in findings if each.kind is Kind.BEHIND for rank in each.ranks}
        if blamed[0].certain and of_ras - named:
            result.evidence.append(
                f"RAS counts fewer collectives for {format_ranks(of_ras - named)}, as it does "
                "for ranks that only wait"
            )

    def _conclude(self, result: DiagnoseResult, found: Finding, named: set[int]) -> None:
        """Give the verdict, and say so if the files do not determine the ranks."""
        first, worst = result.culprits[0], found.kind
        result.verdict = "late" if worst is Kind.LATE else "hang"
        result.summary, result.next = first.what, found.advice or worst.advice
        if worst in (Kind.NO_TRACE, Kind.NO_DUMP) and 2 * len(self._seen) < self._nranks:
            result.verdict, result.culprits = "unknown", []
            result.summary, result.next = f"I can't tell: {self._coverage()}", COLLECT
        elif worst in (Kind.BEHIND, Kind.NO_DUMP) and not any(self._sources.timeouts.findings(0)):
            result.verdict = "unknown"
            result.summary = f"I can't tell whether it hangs; {first.what}"
        elif not first.ranks or (
            worst is Kind.NO_TRACE and len(first.ranks) > 1 and not first.group
        ):
            result.summary = f"I can't tell which rank it is; {first.what}"
        elif not first.certain and (
            self._unseen - named or any(each.unread for each in result.read)
        ):
            result.summary = f"I can't tell, as files are missing or torn; perhaps {first.what}"
            result.next = f"give the whole files; next time {COLLECT}"

    def _culprit(self, found: Finding) -> Culprit:
        ranks, group = found.ranks, None
        if len(ranks) == self._nranks:
            group = "the whole job"
        elif len(ranks) > 1:
            names = (
                by_hosts(ranks, self._host_of, self._nranks),
                by_groups(ranks, self._dumps.groups.values())
                or next((name for name, members in self._inits.groups() if members == ranks), None),
            )
            group = "; ".join(filter(None, names)) or None
        process = self._inits.processes.get(min(ranks)) if len(ranks) == 1 else None
        where = group or (process and f"process {process.host}:{process.pid}")
        who = f"{format_ranks(ranks)}{f' ({where})' * bool(where)}: " if ranks else ""
        return Culprit(
            ranks=sorted(ranks),
            group=group,
            phase=found.phase,
            kind=found.kind.code,
            what=who + found.kind.text if ranks else found.evidence,
            certain=found.certain,
            since=found.since,
        )

    def _acquit(self, result: DiagnoseResult) -> None:
        """Give the verdict where nobody is blamed: healthy only if the files would show a hang."""
        has_calls = any(dump.calls for dump in self._dumps.by_rank.values())
        is_up = any(
            each.nranks and each.seen > each.incomplete for each in self._logs.communicators
        )
        complaints = [each for each in self._logs.troubles if each.communicator is None]
        result.evidence = [f"NCCL's logs: {each.what}" for each in complaints[:MAX_EVIDENCE]]
        if errors := self._sources.ras.unexplained:
            result.summary = (
                f"I can't tell: RAS says {errors}, and the lines with ranks are missing"
            )
            result.next = "give the whole output of ncclras -v"
        elif self._sources.ras.is_read and not self._seen:
            result.summary = "I can't tell: RAS names no rank, but it also says OK while all wait"
        elif any(file.folded for file in self._logs.files):
            result.summary = "I can't tell: Ray has left out lines that resemble others"
            result.next = "set RAY_DEDUP_LOGS=0 in the driver's environment"
        elif fatal := next((each for each in complaints if each.kind == "warning"), None):
            result.summary, result.next = f"I can't tell whether it hangs; {fatal.what}", fatal.next
        elif self._dumps.unknown_versions:
            result.summary = "I can't tell: nobody is seen waiting, in dumps of an unknown format"
        elif not (has_calls or is_up):
            result.summary = "I can't tell: the files show no whole initialization or collective"
        elif 2 * len(self._seen) <= self._nranks:
            result.summary = f"I can't tell: {self._coverage()}"
        else:
            what = " and ".join(["initialization"] * is_up + ["collective"] * has_calls)
            result.verdict, result.summary = "healthy", f"every {what} in these files has ended"
            result.next = None if has_calls else f"to see a hang in a later collective, {COLLECT}"

    def _coverage(self) -> str:
        return f"logs and dumps show {len(self._seen):,} of {self._nranks:,} ranks"

    def _warnings(self) -> Iterator[RunWarning]:
        """Yield what is missing, and what could not be read."""
        unread = [each for each in self._sources.read if each.why]
        unread.sort(key=lambda each: "torn" in (each.why or ""))  # refusals are named first
        for each in unread[:MAX_EVIDENCE]:
            yield RunWarning(code="unread", text=f"{each.file}: {each.why}")
        if (more := len(unread) - MAX_EVIDENCE) > 0:
            yield RunWarning(code="unread", text=f"{more:,} more files; --json names them")
        for what, seen in (("dump", self._dumps.by_rank), ("Init line", self._inits.processes)):
            if seen and (missing := set(range(self._nranks)) - seen.keys()):
                yield RunWarning(code="missing", text=f"no {what} of {format_ranks(missing)}")
        if stale := self._collectives.stale:
            text = f"left out, as older than the others' or of another job: {format_ranks(stale)}"
            yield RunWarning(code="stale", text=f"dumps {text}")
        if empty := self._sources.empty:
            yield RunWarning(code="empty", text=f"empty files: {len(empty):,}, such as {empty[0]}")
        if versions := sorted(self._dumps.unknown_versions):
            text = (
                f"dumps of the unknown format {', '.join(versions[:MAX_EVIDENCE])} were read as if "
                "their keys meant the same, so nothing is certain: try a newer emucoll"
            )
            yield RunWarning(code="unknown-release", text=text)
        if self._inits.has_other_jobs:
            text = (
                "some communicators share no process, as those of several jobs: ranks are numbered "
                "within theirs, and nothing is certain; give the files of one job"
            )
            yield RunWarning(code="mixed-jobs", text=text)
        elif self._may_be_mixed():
            releases = ", ".join(list(self._logs.versions)[:MAX_EVIDENCE])
            text = (
                f"the logs are of the releases {releases}, so nothing is certain: give the files "
                "of one job; if they are, let all ranks load the same library"
            )
            yield RunWarning(code="mixed-jobs", text=text)


def _evidence(findings: list[Finding]) -> list[str]:
    sentences = list(dict.fromkeys(each.evidence for each in findings))
    more = len(sentences) - MAX_EVIDENCE
    return sentences[:MAX_EVIDENCE] + [f"and {more:,} more like these"] * (more > 0)
