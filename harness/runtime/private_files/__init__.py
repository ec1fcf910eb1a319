"""Keeps programs, formations and AllGathers from changing the user's files.

A script has processes of its own, which use their `layer` for good. This code shares its process
with emucoll, which has real files to write. `calls` tells the two apart, `process` confines the
process, `runs` gives each run its layer, and `forked_call` gives the Python API such a process.
"""
