"""Runs emucoll's own gates against the code before the change: `make gates`.

A commit since the base can accept a regression with a trailer, which names a metric and the reason:

    Accept-Regression: ranks.cpu_s each rank now verifies its neighbour's address
"""

import argparse
import re
import subprocess
import sys
from fnmatch import fnmatchcase
from pathlib import Path

from emucoll import api
from emucoll.harness.report.text import render_full
from emucoll.harness.scaling.check.checkouts.git import raise_if_refused
from emucoll.harness.scaling.check.explain.report import build_report
from emucoll.harness.scaling.check.schema import ALL_RUNS_GATE, GateResult

TRAILER = "Accept-Regression"
_METRIC_AND_REASON = re.compile(r"`?(?P<pattern>[\w.*-]+)`?:?\s+(?P<reason>\S.*)")


def git(*words: str) -> str | None:
    """Return what a git command prints, or None if it fails."""
    done = subprocess.run(["git", *words], capture_output=True, text=True)
    return done.stdout.strip() if done.returncode == 0 else None


def find_base() -> str | None:
    """Return the merge base with main, or the previous commit if HEAD is part of main. Return None
    if the clone has no earlier commit.
    """
    # A clone of a branch has only origin's main, and a repository without a remote only its own.
    merge_base = git("merge-base", "HEAD", "origin/main") or git("merge-base", "HEAD", "main")
    if merge_base is None:
        print("This clone has no merge base with main, so at most the last commit is checked.")
    elif merge_base != git("rev-parse", "HEAD"):
        return merge_base
    return git("rev-parse", "--verify", "--quiet", "HEAD~")


def accepted_regressions(base: str) -> dict[str, str]:
    """Return the reason for each metric, or pattern, that a commit since `base` accepts."""
    trailers = git("log", f"--format=%(trailers:key={TRAILER},valueonly,unfold)", f"{base}..HEAD")
    accepted = {}
    for value in filter(None, (trailers or "").splitlines()):
        if (match := _METRIC_AND_REASON.fullmatch(value)) is None:
            print(f"The trailer '{TRAILER}: {value}' is ignored: it needs one metric and a reason.")
        else:
            accepted[match["pattern"]] = match["reason"]
    return accepted


def failed_gates(file: str, base: str | None, accepted: dict[str, str]) -> dict[str, GateResult]:
    """Run the check and print it. Return the gates that fail and are not accepted, by name."""
    result = api.check(file, base)
    print(render_full(build_report(result)))
    failed = {}
    for gate in result.gates:
        reasons = [why for pattern, why in accepted.items() if fnmatchcase(gate.metric, pattern)]
        if gate.verdict == "inconclusive":
            print(f"The gate '{gate.name}' is inconclusive, which does not count as a failure.")
        elif gate.verdict == "fail" and reasons and gate.name != ALL_RUNS_GATE:
            print(f"A commit accepts the regression of {gate.name}: {reasons[0]}")
        elif gate.verdict == "fail":
            failed[gate.name] = gate
    return failed


def run_gates(file: str, base: str | None) -> bool:
    """Return whether the change may land. Without a base, the stored baseline is used."""
    accepted = {} if base is None else accepted_regressions(base)
    failed = failed_gates(file, base, accepted)
    if failed and all(gate.kind == "time" for gate in failed.values()):
        print("Only measured values have failed. The check runs again, to rule out noise.")
        again = failed_gates(file, base, accepted)
        failed = {name: gate for name, gate in again.items() if name in failed}
    if failed:
        metrics = dict.fromkeys(gate.metric for gate in failed.values())
        print(f"These metrics have failed their gates: {', '.join(metrics)}.")
        print("If that is intended, see 'Intended regressions' in CONTRIBUTING.md.")
    return not failed


def main() -> int:
    """Return the exit code: 1 if a gate fails, and 2 if the check cannot be made."""
    parser = argparse.ArgumentParser(description="Run a check file against the code before HEAD.")
    parser.add_argument("file", help="the check file")
    parser.add_argument("base", nargs="?", help="the revision to compare with [the merge base]")
    options = parser.parse_args()
    try:
        raise_if_refused(Path.cwd())  # which would look like a clone without history
        revision = options.base or find_base()
        if revision is None:
            print("This clone has no earlier commit, so CPU time and memory are NOT compared.")
        return 0 if run_gates(options.file, revision) else 1
    except api.UsageError as error:
        print(f"The gates could not be checked: {error}", file=sys.stderr)
        return 2


if __name__ == "__main__":
    sys.exit(main())
