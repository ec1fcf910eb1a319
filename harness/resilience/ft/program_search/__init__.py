"""Searches for the faults that a user's program does not survive (`emucoll ft fuzz --program`).

A schedule is a list of the faults of `emucoll run --inject`, so that command replays whatever is
found. `search` chooses the schedules, and `trial` simulates each of them in a process of its own.
"""
