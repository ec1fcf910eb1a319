"""Generates the table of which options apply to which kind of workload."""

from collections.abc import Iterable, Iterator

from emucoll.harness.spec import launch
from emucoll.harness.spec.library_bootstrap import BootstrapWorkload
from emucoll.harness.spec.options.run import RUN_OPTIONS_BY_KEY
from emucoll.harness.spec.workload import Workload
from emucoll.harness.spec.workloads import WORKLOADS

INTRODUCTION = """\
# Workloads

<!-- Generated from the classes of the workloads by `make reference`. -->

A workload is what the ranks run. This table shows which options of `run` apply to each kind. \
Options that are not listed apply to all kinds. The same rules hold in every other command \
that has the option, and in check files and `emucoll.api`. If you give an option that does not \
apply, the command fails with the error code `unsupported-option`, and says why."""
_KINDS = WORKLOADS[::-1]
_CHOSEN_BY: dict[type[Workload], str] = {BootstrapWorkload: "--real bootstrap"}
"""The headings of the workloads that the option of their `kind` does not choose alone."""


def render() -> str:
    """Return the page."""
    options = (_CHOSEN_BY.get(kind, f"--{kind.kind}") for kind in _KINDS)
    lines = [_row("", (f"`{option}`" for option in options)), f"|{'---|' * (len(_KINDS) + 1)}"]
    lines.append(_row("Worlds", (", ".join(kind.worlds) for kind in _KINDS)))
    lines.append(_row("Main metric", (f"`{kind.metrics.main}`" for kind in _KINDS)))
    return "\n".join([INTRODUCTION, "", *lines, *_option_rows()]) + "\n"


def _option_rows() -> Iterator[str]:
    """Yield one row for all options that the same kinds support."""
    described_otherwise = {"world", *(kind.kind for kind in _KINDS)}
    flags_by_support: dict[tuple[bool, ...], list[str]] = {}
    for option in RUN_OPTIONS_BY_KEY.values():
        # All options about hosts fill the one field `launch`.
        field = "launch" if option.key in launch.OPTIONS else option.name
        support = tuple(kind.supports(field) for kind in _KINDS)
        if option.name not in described_otherwise and not all(support) and not option.hidden:
            flags_by_support.setdefault(support, []).append(f"`{option.flag}`")
    for support, flags in sorted(flags_by_support.items(), reverse=True):
        yield _row(", ".join(flags), ("yes" if applies else "no" for applies in support))


def _row(first: str, cells: Iterable[str]) -> str:
    return f"| {' | '.join((first, *cells))} |"
