"""The former place of `render_history_page`."""

from emucoll.harness.scaling.history.html_report import render_history_page

__all__ = ["render_history_page"]
