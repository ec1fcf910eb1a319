"""Profiles the user's own code line by line. `scaling.estimate` finds the time of each line at the
target, and `run` adds what only a profile needs:

1. `measure` runs small jobs in this process, which show the use of keys and memory.
2. `decide` finds why the job would fail.
3. `explain` describes the result, which the verdict, the tables and the charts all read.
"""
