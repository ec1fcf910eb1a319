"""Puts findings into words. These sentences are both `Finding.text` and the report's verdict.

They are made from a finding's fields, so that a profile of an earlier release gets them, too.
"""

from msgspec.structs import replace

from emucoll.harness.formatting import format_duration, format_size, join_words
from emucoll.harness.report.model import Statement
from emucoll.harness.results.analysis.exact_growth import ALL_ZERO, NONE_FITS, NOT_ENOUGH_SIZES
from emucoll.harness.results.analysis.growth import CONSTANT, TERMS
from emucoll.harness.runtime.ranks.frames import short_path
from emucoll.harness.runtime.ranks.state import START_SKEW
from emucoll.harness.scaling.profile.phases import (
    ALGORITHM,
    ALL_PHASES,
    FORMATION,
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
_MAX_UNCHANGED = 0.999
"""The ratio of two simulated times above which they count as the same."""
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
    if len(laws) == len(TERMS) or {NONE_FITS, NOT_ENOUGH_SIZES, ALL_ZERO} & set(laws):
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


class Wording:
    """Words the findings of a plan or a program. A library overrides what differs."""

    pronoun = "It"
    """The subject of the sentence about a finding's growth."""
    interval = "90% interval {} to {}"

    def __init__(self, result: ProfileResult, spec: ProfileSpec) -> None:
        self.result, self.spec = result, spec

    @property
    def rival(self) -> Finding | None:
        """The finding that grows faster than the bottleneck."""
        return self.result.fastest_growing

    @property
    def whole(self) -> str:
        """The time to which shares refer."""
        is_partial = has_warning(self.result, SOCKETS_ONLY)
        return "the time that could be estimated" if is_partial else "the total time"

    def fill_in_texts(self) -> None:
        """Give each finding of the result its text. All else in the result must be final."""

        def with_text(finding: Finding) -> Finding:
            # The code comes last, since a line of source does not end as a sentence does.
            parts = [*self._explain(finding), *self._prove(finding), *self.locate(finding)[:2]]
            texts = [self.summarize(finding), *(statement.text for statement in parts)]
            return replace(finding, text=" ".join(texts))

        # A text depends on which finding is the verdict, so all are made before any is stored.
        result = self.result
        verdict, rival = (
            None if finding is None else with_text(finding)
            for finding in (result.verdict, result.fastest_growing)
        )
        result.findings = list(map(with_text, result.findings))
        result.verdict, result.fastest_growing = verdict, rival

    def bottleneck_statements(self) -> list[Statement]:
        """Return what the bottleneck is, where it is, what helps, and what will overtake it."""
        if (verdict := self.result.verdict) is None:
            opening = "The answer is undecided. " if self.result.findings else ""
            return [Statement("verdict", f"{opening}No bottleneck was identified.")]
        statements = [
            Statement("verdict", self.summarize(verdict)),
            *self.locate(verdict),
            *self._explain(verdict),
            *self._prove(verdict),
            *self._warn_of_memory(verdict),
        ]
        if verdict.largest_size is None:  # an earlier release has the other facts only in its text
            statements.append(Statement("details", verdict.text))
        if (rival := self.rival) is not None:
            statements.append(Statement("later", self.summarize(rival)))
            statements += [statement._replace(label="") for statement in self.locate(rival)]
        return statements

    def summarize(self, finding: Finding) -> str:
        """Say what a finding is about, how it grows, and what it amounts to."""
        name, at_target = self.name(finding), f"{self.spec.target:,} ranks"
        verdict, where = self.result.verdict, ""
        if finding == verdict:
            lead = f"At {at_target}, the bottleneck is {name}."
        elif verdict is None or finding != self.rival:
            lead = f"At {at_target}, another cost is {name}."
        else:
            lead = f"In a large enough job, the bottleneck will instead be {name}."
            if None in (verdict.share_at_target, finding.share_at_target):  # they are incomparable
                lead = f"{name[0].upper()}{name[1:]} grows faster than the bottleneck."
            where = f" at {at_target}"
        amount = "It grows with the job, but no fit supports a figure for that size."
        if finding.at_target is not None:
            amount = (
                f"{self.pronoun} {describe_growth(finding)}, and reaches "
                f"{_format(finding, finding.at_target)}{where} ({self._basis(finding)})"
                f"{self._describe_share(finding)}."
            )
        sentences = (
            lead,
            amount,
            _describe_other_shares(finding),
            self._describe_largest_size(finding),
            finding.growth_note,
        )
        return " ".join(filter(None, sentences))

    def name(self, finding: Finding) -> str:
        """Return what a finding is about, as a noun with its attributes."""
        entity, phase = finding.entity, finding.phase
        if (group_phase := parse_group_phase(phase)) is not None:
            return f"the time that a rank spends {describe_group_phase(group_phase)}"
        if phase == START_SKEW:
            return f"the late start of {'the last ranks' if entity == 'rank' else entity}"
        if (phase, finding.resource) == (f"{PROGRAM}.connect", "connections") and (
            finding.caller and not finding.source_line
        ):
            return "the number of connections to the store that emucoll opens for the program"
        owner = {"rank": "each rank", "root": "the root", "store": "the store"}.get(entity, entity)
        place = _describe_place(phase)
        match finding.resource:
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

    def locate(self, finding: Finding) -> list[Statement]:
        """Return where the finding's code is, and the line itself if it is the user's."""
        if finding.location is None:
            return []
        function = "" if finding.caller is None else f" in {finding.caller}"
        text = f"The code is at {short_path(finding.location)}{function}"
        if finding.source_line is None:
            return [Statement("code", f"{text}.", has_path=True)]
        source = Statement("", finding.source_line, has_path=True, is_source=True)
        calls = [
            Statement("", f"called from {caller}", has_path=True)
            for caller in finding.callers[: -_MAX_CALLERS - 1 : -1]
        ]
        return [Statement("code", f"{text}:", has_path=True), source, *calls]

    def _prove(self, finding: Finding) -> list[Statement]:
        """Return what the job gains without the finding's cost, and what has shown that."""
        sentences, experiment, target = [], finding.experiment, self.spec.target
        subject = "this line" if finding.source_line else "this cost"
        if experiment is not None:
            without, before = _distinct_durations(experiment.without_s, experiment.with_s)
            if experiment.without_s < _MAX_UNCHANGED * experiment.with_s:
                sentences.append(
                    f"Without {subject}, {experiment.n:,} ranks would start in {without} instead "
                    f"of {before} (simulated)."
                )
            else:
                sentences.append(
                    f"With {experiment.n:,} ranks, {subject} does not matter yet, and the job "
                    f"takes about {before} with it and without it (simulated)."
                )
        if finding.saves_s is not None and (experiment is None or experiment.n != target):
            saving = format_duration(finding.saves_s)
            sentences.append(f"At {target:,} ranks, removing it would save {saving} (projected).")
        statements = [Statement("proof", " ".join(sentences))] if sentences else []
        if finding.hides is not None:
            text = f"The cost at {finding.hides} would take its place, so both have to go."
            if finding.saves_with_hidden_s is not None:
                text += f" That would save {format_duration(finding.saves_with_hidden_s)}."
            statements.append(Statement("also", text, has_path=True))
        return statements

    def _warn_of_memory(self, verdict: Finding) -> list[Statement]:
        """Return the line at which a rank needs most memory, unless that is the verdict."""
        memory = [
            each for each in self.result.findings if each.resource == "memory" and each.excerpt
        ]
        if not memory or verdict.resource == "memory" or memory[0].per_rank_at_target is None:
            return []
        size = format_size(memory[0].per_rank_at_target)
        text = f"At {memory[0].location}, a rank will need {size} of memory (projected)."
        return [Statement("memory", text, has_path=True)]

    def _explain(self, finding: Finding) -> list[Statement]:
        statements = []
        if finding.cause is not None and finding.known_fix is not None:
            statements = [Statement("cause", finding.cause), Statement("remedy", finding.known_fix)]
        is_builtin = finding.entity in _REAL_SERVER_OPTIONS.keys() - self.spec.real_servers
        if is_builtin and (finding.kind, finding.resource) == ("measured", "cpu"):
            text = (
                f"This is emucoll's own {finding.entity}, which is written in Python. Add "
                f"{_REAL_SERVER_OPTIONS[finding.entity]} to measure the real one."
            )
            statements.append(Statement("note", text))
        return statements

    def _basis(self, finding: Finding) -> str:
        """Return how the amount at the target was found, and its interval if it has one."""
        is_simulated = (
            finding.kind == "simulated"
            and not has_warning(self.result, TARGET_NOT_SIMULATED)
            and parse_group_phase(finding.phase) is None
        )
        label = "simulated" if is_simulated else "projected"
        if finding.at_target_low is None or finding.at_target_high is None:
            return label
        ends = (_format(finding, end) for end in (finding.at_target_low, finding.at_target_high))
        return f"{label}; {self.interval.format(*ends)}"

    def _describe_largest_size(self, finding: Finding) -> str | None:
        if finding.largest_size is None or finding.at_largest_size is None:
            return None
        share = "" if finding.share is None else f" ({finding.share:.0%})"
        amount = _format(finding, finding.at_largest_size)
        return f"At {finding.largest_size:,} ranks, it is {amount}{share}."

    def _describe_share(self, finding: Finding) -> str:
        """Return the end of the sentence about the amount at the target, without its full stop."""
        if (share := finding.share_at_target) is None:
            return ""
        of_whole = f"{share:.0%} of {self.whole}"
        if UNITS.get(finding.resource) == "s":
            return f", which is {of_whole}"
        if finding.time_at_target_s is None:
            return f". That takes {of_whole}"
        return f". That takes {format_duration(finding.time_at_target_s)}, which is {of_whole}"


def _describe_place(phase: str) -> str:
    """Return the phase as words that follow a noun, or nothing if it would add no information."""
    if phase in (SERVER_PHASE, ALL_PHASES):
        return ""
    if phase == MERGED_GATHERS:
        return " in the AllGathers"
    owner, _, operation = phase.partition(".")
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


def _format(finding: Finding, amount: float) -> str:
    unit = UNITS.get(finding.resource)
    if unit is None:
        return f"{amount:,.0f}"
    return format_duration(amount) if unit == "s" else format_size(amount)
