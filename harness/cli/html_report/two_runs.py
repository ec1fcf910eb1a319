"""The former place of `write_pair_report`."""

from emucoll.harness.cli.html_report.build import write_pair_report

__all__ = ["write_pair_report"]
