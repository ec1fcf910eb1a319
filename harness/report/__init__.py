"""Shows results: a model of sections, tables and charts, and writers for it.

Nothing here knows a command. Each command builds what it shows in its own `report.py`.
"""
