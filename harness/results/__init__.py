"""Defines, stores and analyses the results of runs.

Nothing here measures or formats: `runtime` fills results in, and each command's `report.py` shows
them. Nothing here imports click or rich, which are slow to load.
"""
