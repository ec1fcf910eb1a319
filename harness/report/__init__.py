"""Shows results: a model of text, tables and charts (`model`), and a writer each for the terminal,
Markdown and HTML.

Nothing here knows a command. Each command builds its text in its own `report.py`, and its page in
its own `html_report.py`.
"""
