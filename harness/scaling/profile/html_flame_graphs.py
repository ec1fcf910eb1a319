"""Builds a page's section about CPU: the flame graph of each role's samples.

`export_files` gives the same samples to other programs, as SVG and as speedscope files.
"""

import msgspec

from emucoll import __version__
from emucoll.harness.formatting import format_seconds
from emucoll.harness.report.html.flame_svg import flame_svg
from emucoll.harness.report.model import Block, Flame, Legend, Missing, Section
from emucoll.harness.results.analysis.call_tree import (
    CallTree,
    Profile,
    build_tree,
    prune_tree,
    to_speedscope,
)
from emucoll.harness.results.file_names import FLAMES_SUFFIX, ROLES, SPEEDSCOPE_SUFFIX
from emucoll.harness.results.schema import RunResult
from emucoll.harness.scaling.profile.library.stacks import KERNEL, up_to_library
from emucoll.harness.scaling.profile.samples import RoleSamples, Samples
from emucoll.harness.scaling.profile.schema import ProfileResult

_MIN_SHARE = 0.0005
"""The least share of a flame graph's width that is drawn: narrower bars cannot be seen."""
_ORANGE, _BLUE, _GREEN, _GREY = "#f9a36b", "#8ec5f5", "#8fd6a4", "#d3d7de"  # for dark text
_USERS_CODE = "your code, and what it calls"
_PACKAGE_COLOURS = {
    _USERS_CODE: _ORANGE,
    "emucoll": _BLUE,
    "harness": _GREEN,
    "everything else": _GREY,
    "the library": _BLUE,
    "libc and the emulated CUDA": _GREEN,
    "the kernel": _GREY,
}
"""The colours of flame graphs by the package that a function is from."""


def flames_section(
    result: RunResult | ProfileResult, samples: Samples | None, command: str
) -> Section | Missing:
    """Return each role's flame graph at the largest size, or why there are none.
    `command` is the command line that repeats the run or profile.
    """
    at_largest_size = [by_size[-1] for by_size in _samples_by_role(samples).values()]
    if not at_largest_size:
        return _explain_no_samples(result, command)
    used = {
        _package(frame, sampled)
        for sampled in at_largest_size
        for stack in sampled.stacks
        for frame in stack
    }
    blocks: list[Block] = [
        Legend([entry for entry in _PACKAGE_COLOURS.items() if entry[0] in used])
    ]
    blocks += map(_sampled_chart, at_largest_size)
    # A simulation has found the job's time, so these samples are mostly of emucoll's own code.
    is_closed = isinstance(result, ProfileResult) and result.total_at_target_s is not None
    return Section("flames", "Where the CPU time goes on this machine", blocks, is_closed)


def _explain_no_samples(result: RunResult | ProfileResult, command: str) -> Missing:
    """Return the reason why no stacks were sampled, and what to do about it."""
    if isinstance(result, RunResult):
        advice = "Run `emucoll profile … --out DIR`, which samples the ranks and the servers."
        return Missing("flames", "`emucoll run` does not sample stacks.", advice)
    for warning in result.warnings:
        if warning.code == "not-sampled":
            return Missing("flames", warning.text, f"Fix that, and then run `{command}` again.")
    if result.spec is not None and not result.spec.sample:
        return Missing(
            "flames",
            "Sampling was turned off.",
            f"Run `{command}` with --sample, and without --no-sample.",
        )
    return Missing(
        "flames", "No stacks were sampled, or samples.json is gone.", f"Run `{command}`."
    )


def export_files(samples: Samples | None) -> dict[str, bytes]:
    """Return two files for each role, by name: an SVG flame graph of its largest size, and a
    speedscope file with all sizes.
    """
    files = {}
    for role, by_size in _samples_by_role(samples).items():
        profiles = [
            Profile(f"{role}, {sampled.n:,} ranks", sampled.stacks, _seconds_by_stack(sampled))
            for sampled in by_size
        ]
        document = to_speedscope(f"emucoll {role}", profiles, f"emucoll {__version__}")
        flame = _call_tree(by_size[-1])
        cpu = format_seconds(flame.total_s[0])  # node 0 is the tree's root
        title = f"{role}, {by_size[-1].n:,} ranks: {cpu} of CPU time per initialization"
        svg = flame_svg(flame, title)
        files[f"{role}{FLAMES_SUFFIX}"] = svg.encode(errors="backslashreplace")
        files[f"{role}{SPEEDSCOPE_SUFFIX}"] = msgspec.json.encode(document)
    return files


def _samples_by_role(samples: Samples | None) -> dict[str, list[RoleSamples]]:
    """Return each role's samples by ascending size. Roles idle at the largest size are left out."""
    by_size = sorted([] if samples is None else samples.sampled, key=lambda sampled: sampled.n)
    by_role = {role: [sampled for sampled in by_size if sampled.role == role] for role in ROLES}
    return {role: runs for role, runs in by_role.items() if runs and any(runs[-1].counts)}


def _seconds_by_stack(sampled: RoleSamples) -> list[float]:
    """Return the CPU seconds of each stack in one bring-up, all processes of the role together."""
    sample_s = sampled.every_s / max(1, sampled.bring_ups)
    return [count * sample_s for count in sampled.counts]


def _call_tree(sampled: RoleSamples) -> CallTree:
    """Merge a role's stacks into a call tree, without calls below _MIN_SHARE of the whole."""
    tree = build_tree(sampled.role, sampled.stacks, _seconds_by_stack(sampled))
    return prune_tree(tree, _MIN_SHARE)


def _sampled_chart(sampled: RoleSamples) -> Flame:
    """Return a flame graph of a role's samples as they were taken, coloured by package."""
    flame = _call_tree(sampled)
    colours = [_PACKAGE_COLOURS[_package(function, sampled)] for function in flame.names]
    caption = f"{sampled.role}: {sum(sampled.counts):,} samples at {sampled.n:,} ranks"
    remarks = [f"; self time {format_seconds(self_s)}" for self_s in flame.own_s]
    return Flame(flame_svg(flame, caption, colours, remarks))


def _package(function: str, sampled: RoleSamples) -> str:
    """Return the key in `_PACKAGE_COLOURS` of a function that is named as `name (file:line)`."""
    if sampled.real_ranks is not None:  # perf has sampled a process of the library
        if function == KERNEL:
            return "the kernel"
        return "the library" if up_to_library([function]) else "libc and the emulated CUDA"
    _, _, file = function.rpartition(" (")
    parts = file.removesuffix(")").replace("\\", "/").split("/")
    other = _USERS_CODE if sampled.by_line and function != sampled.role else "everything else"
    # The innermost folder decides, since `harness` lies within `emucoll`.
    return next((part for part in reversed(parts) if part in _PACKAGE_COLOURS), other)
