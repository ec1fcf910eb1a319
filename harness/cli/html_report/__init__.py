"""`emucoll report` and the pages that other commands save: `build` loads a directory and chooses
its sections. Each command's own `html_report.py` builds them, and `report.html` writes them.
"""
