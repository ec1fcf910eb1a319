"""`emucoll report` and the pages that other commands save: `build` loads a directory and chooses
its report. Each command's own `charts.py` adds the charts, and `report.html` writes the page.
"""
