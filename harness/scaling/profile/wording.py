"""Puts findings into words. These sentences are both `Finding.text` and the report's verdict.

They are made from a finding's fields, so that a profile of an earlier release gets them, too.
"""

from collections.abc import Callable

from msgspec.structs import replace

from emucoll.errors import ErrorCode
from emucoll.harness.formatting import format_duration, format_size, join_words
from emucoll.harness.report.model import Statement
from emucoll.harness.results.analysis.curves import ALL_ZERO, CONSTANT, NONE_FITS, NOT_ENOUGH_SIZES
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.ranks.state import DOWNTIME, START_SKEW
from emucoll.harness.scaling.estimate.recording.calls import (
    ALGORITHM,
    CONNECT_PEERS,
    FORM,
    FORMATION,
    LOOK_UP,
    OWN_LOOKUP,
)
from emucoll.harness.scaling.profile.phases import (
    ALL_PHASES,
    MERGED_GATHERS,
    SERVER_PHASE,
    GroupPhase,
    parse_group_phase,
)
from emucoll.harness.scaling.profile.schema import (
    SOCKETS_ONLY,
    TARGET_NOT_SIMULATED,
    UNITS,
    Finding,
    ProfileResult,
)
from emucoll.harness.scaling.profile.spec import ProfileSpec
from emucoll.programs.program import PROGRAM

_REAL_SERVER_OPTIONS = {"root": "--root libnccl", "store": "--store torch"}
"""The option that runs the real server in place of emucoll's own."""
_MAX_CALLERS = 4
MAX_LAWS = 3
"""If more laws than these fit, the exponent says more than a list of them."""
_STEPS_OF_EMUCOLL = {
    FORM: "the formation of the ring",
    LOOK_UP: "the exchange of addresses",
    OWN_LOOKUP: "the formation's lookup of addresses",
    CONNECT_PEERS: "the set-up of the connections to peers",
}
"""Words for the operations that are named after emucoll's functions, which no user calls."""
_COUNTED = {
    "requests": "the number of requests",
    "connections": "the number of connections",
    "bytes": "the amount of data",
}
_GROUP_PARTS = {
    "calls": "calling new_group for",
    "colors": "exchanging the colors that split off",
    "store": "waiting for the store in",
    "formation": "connecting the members of",
    "steps": "running the AllGathers and the local work of",
    "store_barrier": "waiting in the store barriers of",
}
"""What ranks do in each part of a kind of groups. The groups follow as the object."""


def has_warning(result: ProfileResult, code: str) -> bool:
    """Return whether the profile has a warning with this code."""
    return any(warning.code == code for warning in result.warnings)


def describe_growth(finding: Finding) -> str:
    """Return how a finding grows, as the predicate of a sentence."""
    laws = finding.laws or [finding.law]
    if len(laws) > MAX_LAWS or {NONE_FITS, NOT_ENOUGH_SIZES, ALL_ZERO} & set(laws):
        if finding.exponent is None:
            return "grows at an unknown rate"
        return f"grows roughly as n^{finding.exponent:z.1f}"
    growing = " or ".join(law for law in laws if law != CONSTANT)
    if CONSTANT in laws:
        return f"is constant or grows as {growing}" if growing else "is constant"
    return f"grows as {growing}"


def describe_group_phase(phase: GroupPhase) -> str:
    """Return what ranks do in the phase, such as `waiting for the store in the dp groups`."""
    activity = _GROUP_PARTS.get(phase.part, f"the phase {phase.part} of")
    return f"{activity} the {phase.kind} groups"


def name_cost(finding: Finding) -> str:
    """Return what a finding about a phase or a call is about, as a noun with its attributes."""
    entity, phase = finding.entity, finding.phase
    if (group_phase := parse_group_phase(phase)) is not None:
        return f"the time that a rank spends {describe_group_phase(group_phase)}"
    if phase == DOWNTIME:
        return "the time until the crashed or paused process is back"
    if phase == START_SKEW:
        return f"the late start of {'the last ranks' if entity == 'rank' else entity}"
    is_connecting = (phase, finding.resource) == (f"{PROGRAM}.connect", "connections")
    if is_connecting and finding.caller and not finding.source_line:
        return "the number of connections to the store that emucoll opens for the program"
    owner = {"rank": "each rank", "root": "the root", "store": "the store"}.get(entity, entity)
    place = _describe_place(phase)
    match finding.resource:
        case "cpu" if entity == "rank" and phase in (PROGRAM, FORMATION, ALGORITHM):
            return f"the CPU time of a rank{place}"  # perhaps only the leaders run this code
        case "cpu":
            return f"the CPU time of {owner}{place}"
        case "wait" if entity in _REAL_SERVER_OPTIONS:
            return f"the time that ranks wait for {owner}{place}"
        case "wait":
            return f"the time that {'a rank' if entity == 'rank' else owner} waits{place}"
        case "memory":
            return f"the memory of {'all ranks together' if entity == 'rank' else owner}"
        case _:
            # A result of a newer release may name a resource that this one does not know.
            counted = _COUNTED.get(finding.resource, finding.resource)
            return counted + (place or " of all ranks together")


def describe_range(low: float | None, high: float | None, unit: str | None) -> str:
    """Return the range of a projected amount, as the end of a remark in parentheses."""
    if low is None or high is None:
        return ""
    if low == high:
        return " from a formula that fits the sizes that ran"
    ends = [format_amount(end, unit) for end in (low, high)]
    return "" if ends[0] == ends[1] else f"; between {ends[0]} and {ends[1]}"


class Wording:
    """Words the findings of a profile. `name` says what a finding is about."""

    def __init__(
        self, result: ProfileResult, spec: ProfileSpec, name: Callable[[Finding], str] = name_cost
    ) -> None:
        self._result, self._spec, self._name = result, spec, name

    def fill_in_texts(self) -> None:
        """Give each finding of the result its text. All else in the result must be final."""

        def with_text(finding: Finding) -> Finding:
            # The code comes last, since a line of source does not end as a sentence does.
            parts = [
                *self._explain(finding),
                *self._describe_experiment(finding),
                *_locate(finding)[:2],
            ]
            texts = [self._summarize(finding), *(statement.text for statement in parts)]
            return replace(finding, text=" ".join(texts))

        # A text depends on which finding is the verdict, so all are made before any is stored.
        result = self._result
        verdict = result.verdict and with_text(result.verdict)
        rival = result.fastest_growing and with_text(result.fastest_growing)
        result.findings = list(map(with_text, result.findings))
        result.verdict, result.fastest_growing = verdict, rival

    def statements(self) -> list[Statement]:
        """Return the bottleneck with its code and its remedy, and the other costs that matter."""
        result = self._result
        verdict, rival = result.verdict, result.fastest_growing
        if verdict is None and result.ok:
            text = f"Nothing grows enough to matter at {self._spec.target:,} ranks."
            return [Statement("verdict", text)]
        if verdict is None and result.error and result.error.code == ErrorCode.INTERRUPTED:
            statements = [Statement("verdict", "The profile was interrupted before its verdict.")]
        elif verdict is None:
            opening = "The answer is undecided. " if result.findings else ""
            statements = [Statement("verdict", f"{opening}No bottleneck was identified.")]
        else:
            statements = [
                Statement("verdict", self._summarize(verdict)),
                *_locate(verdict),
                *self._explain(verdict),
                *self._describe_experiment(verdict),
            ]
            if verdict.largest_size is None:  # an earlier release has other facts only in its text
                statements.append(Statement("details", verdict.text))
        # Without a verdict, the first finding is one of the candidates.
        candidates = result.findings[:1] if verdict is None else []
        for finding in result.findings:
            if (finding.highlight or finding in candidates) and finding != rival:
                statements += self._mention("also", finding)
        return statements if rival is None else [*statements, *self._mention("later", rival)]

    def _mention(self, label: str, finding: Finding) -> list[Statement]:
        """Return the short form of a finding other than the bottleneck."""
        verdict, details = self._result.verdict, []
        if verdict is None or finding.location != verdict.location:
            details = _locate(finding)
        if details and finding.highlight in ("large", "own") and finding.known_fix is not None:
            details.append(Statement("", describe_cause(finding, self._result)))
        summary = Statement(label, self._summarize(finding))
        return [summary, *(statement._replace(label="") for statement in details)]

    def _summarize(self, finding: Finding) -> str:
        """Say what a finding is about, how it grows, and what it amounts to."""
        sentences = (
            self._introduce(finding),
            _describe_line_total(finding),
            self._describe_amount(finding),
            _describe_other_shares(finding),
            self._describe_largest_size(finding),
            finding.growth_note,
        )
        return " ".join(filter(None, sentences))

    def _introduce(self, finding: Finding) -> str:
        name, at_target = self._name(finding), f"At {self._spec.target:,} ranks"
        verdict = self._result.verdict
        if finding == verdict:
            return f"{at_target}, the bottleneck is {name}."
        if verdict is not None and finding == self._result.fastest_growing:
            if None in (verdict.share_at_target, finding.share_at_target):  # they are incomparable
                return f"{name[0].upper()}{name[1:]} grows faster than the bottleneck."
            return f"In a large enough job, the bottleneck will instead be {name}."
        if finding.highlight == "own":
            return f"{at_target}, the largest cost of your own code is {name}."
        if finding.highlight == "uncertain":
            return f"{at_target}, a cost that may be larger than it seems is {name}."
        return f"{at_target}, {'one' if verdict is None else 'another'} cost is {name}."

    def _describe_amount(self, finding: Finding) -> str:
        if finding.at_target is None:
            return f"No fit supports a figure for it at {self._spec.target:,} ranks."
        unit, where = UNITS.get(finding.resource), ""
        if finding == self._result.fastest_growing:  # whose first sentence names no size
            where = f" at {self._spec.target:,} ranks"
        basis = self._basis(finding) + describe_range(
            finding.at_target_low, finding.at_target_high, unit
        )
        amount = f"{format_amount(finding.at_target, unit)}{where} ({basis})"
        text = f"It {describe_growth(finding)}, and reaches {amount}"
        if (seconds := finding.time_at_target_s) is not None:
            text += f". That takes {format_duration(seconds)}"
            if finding.time_low_s != finding.time_high_s:
                text += (
                    f" (projected{describe_range(finding.time_low_s, finding.time_high_s, 's')})"
                )
        if finding.share_at_target is None:
            return f"{text}."
        whole = "the total time"
        if has_warning(self._result, SOCKETS_ONLY):
            whole = "the time that could be estimated"
        link = ", which is" if unit == "s" or seconds is not None else ". That takes"
        return f"{text}{link} {finding.share_at_target:.0%} of {whole}."

    def _basis(self, finding: Finding) -> str:
        """Return how the amount at the target was found."""
        if finding.at_target_low is not None or parse_group_phase(finding.phase) is not None:
            return "projected"
        if finding.largest_size == self._spec.target:
            return finding.kind
        # Earlier releases gave no range for some projected amounts.
        is_projected = finding.kind == "measured" or has_warning(self._result, TARGET_NOT_SIMULATED)
        return "projected" if is_projected else "simulated"

    def _describe_largest_size(self, finding: Finding) -> str | None:
        if finding.largest_size in (None, self._spec.target) or not finding.at_largest_size:
            return None
        share = "" if finding.share is None else f" ({finding.share:.0%})"
        amount = format_amount(finding.at_largest_size, UNITS.get(finding.resource))
        return f"At {finding.largest_size:,} ranks, it is {amount}{share}."

    def _describe_experiment(self, finding: Finding) -> list[Statement]:
        """Return what the job gains without the finding's cost, if an experiment has shown that."""
        experiment, target, statements = finding.experiment, self._spec.target, []
        if experiment is not None:
            subject = "this line" if finding.source_line else "this cost"
            without, before = _distinct_durations(experiment.without_s, experiment.with_s)
            if finding.saves_s is not None:
                text = (
                    f"emucoll simulated {experiment.n:,} ranks again without {subject}, and they "
                    f"started in {without} instead of {before}."
                )
            else:
                text = (
                    "No run has confirmed a saving, since the experiment had only "
                    f"{experiment.n:,} ranks, where the cost hardly matters."
                )
            if finding.saves_s is not None and experiment.n != target:
                saving = _describe_saving(finding)
                text = f"At {target:,} ranks, removing {subject} would save {saving}. {text}"
            statements.append(Statement("saving", text))
        if finding.hides is not None:
            text = f"The cost at {finding.hides} would take its place, so both have to go."
            statements.append(Statement("also", text, has_path=True))
        return statements

    def _explain(self, finding: Finding) -> list[Statement]:
        statements = []
        if finding.cause is not None and finding.known_fix is not None:
            statements = [Statement("cause", finding.cause)]
            if self._result.advice is None:
                untried = " This remedy was not simulated." if finding.real_code else ""
                statements.append(Statement("remedy", finding.known_fix + untried))
        is_builtin = finding.entity in _REAL_SERVER_OPTIONS.keys() - self._spec.real_servers
        is_emulated = is_builtin and finding.phase == SERVER_PHASE
        if is_emulated and (finding.kind, finding.resource) == ("measured", "cpu"):
            text = (
                f"This is emucoll's own {finding.entity}, which is written in Python. Add "
                f"{_REAL_SERVER_OPTIONS[finding.entity]} to measure the real one."
            )
            statements.append(Statement("note", text))
        return statements


def describe_cause(finding: Finding, result: ProfileResult) -> str:
    """Return a known cause, with its remedy unless the result has remedies that were simulated."""
    return f"{finding.cause} {finding.known_fix}" if result.advice is None else f"{finding.cause}"


def _locate(finding: Finding) -> list[Statement]:
    """Return where the finding's code is, and the line itself if it is the user's."""
    if finding.real_code is not None:
        return [Statement("code", f"The real code is {finding.real_code}.", has_path=True)]
    if finding.location in (None, finding.function):  # a library's function is named already
        return []
    assert finding.location is not None
    function = "" if finding.caller is None else f" in {finding.caller}"
    text = f"The code is at {short_path(finding.location)}{function}"
    if finding.source_line is None:
        return [Statement("code", f"{text}.", has_path=True)]
    source = Statement("", finding.source_line, has_path=True, is_source=True)
    innermost_first = finding.callers[::-1][:_MAX_CALLERS]
    calls = [Statement("", f"called from {caller}", has_path=True) for caller in innermost_first]
    return [Statement("code", f"{text}:", has_path=True), source, *calls]


def _describe_line_total(finding: Finding) -> str | None:
    """Say what the user's line takes altogether, if that is clearly more than this finding."""
    own_s = finding.at_target if UNITS.get(finding.resource) == "s" else finding.time_at_target_s
    if not finding.line_s or not own_s or finding.line_s < 1.1 * own_s:
        return None
    together = format_duration(finding.line_s)
    return f"With the other costs that {finding.user_location} leads to, it takes about {together}."


def _describe_saving(finding: Finding) -> str:
    """Return a projected saving, which is as uncertain as the time of its cost."""
    assert finding.saves_s is not None
    seconds, low, high = finding.at_target, finding.at_target_low, finding.at_target_high
    if finding.time_at_target_s is not None:
        seconds, low, high = finding.time_at_target_s, finding.time_low_s, finding.time_high_s
    ends = ""
    if seconds and low is not None and high is not None and finding.resource != "memory":
        factor = finding.saves_s / seconds
        ends = describe_range(factor * low, factor * high, "s")
    return f"{format_duration(finding.saves_s)} (projected{ends})"


def _describe_place(phase: str) -> str:
    """Return the phase as words that follow a noun, or nothing if it would add no information."""
    if phase in ("", SERVER_PHASE, ALL_PHASES):
        return ""
    if phase == MERGED_GATHERS:
        return " in the AllGathers"
    owner, _, operation = phase.partition(".")
    if owner in (FORMATION, ALGORITHM) and operation in _STEPS_OF_EMUCOLL:
        return f" in {_STEPS_OF_EMUCOLL[operation]}"
    if owner in (PROGRAM, FORMATION, ALGORITHM):
        return f" in the {owner}'s {f'calls of {operation}' if operation else 'own code'}"
    return f" in the phase {phase}"


def _describe_other_shares(finding: Finding) -> str | None:
    shares = {law: f"{share:.0%}" for law, share in finding.shares_by_law.items()}
    if len(set(shares.values())) < 2:
        return None
    choices = join_words([f"{share} for {law}" for law, share in shares.items()])
    return f"That share depends on the growth, and is {choices}."


def _distinct_durations(first_s: float, second_s: float) -> tuple[str, str]:
    """Format two times with enough digits to tell them apart."""
    texts = format_duration(first_s), format_duration(second_s)
    return texts if texts[0] != texts[1] else (f"{first_s:.5g} s", f"{second_s:.5g} s")


def format_amount(amount: float, unit: str | None) -> str:
    """Format seconds (unit `s`), bytes (`B`), or a count."""
    if not unit:
        return f"{amount:,.0f}"
    return format_duration(amount) if unit == "s" else format_size(amount)
