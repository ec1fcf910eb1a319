"""Simulates the user's code at sizes that are too large to trace, such as the target.

Tracing triples the time of a simulation and doubles its memory. A sampled run is an ordinary
simulation in a process of its own, which `samplers` look at now and then. It gives exact counts and
the exact total time, but only an approximate division of that time among the lines.
"""
