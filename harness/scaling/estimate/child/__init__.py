"""Simulates the user's code together with its computation.

A sampled run is a recorded run in a process of its own, which `samplers` look at every few
milliseconds. A rank is charged the samples of the user's code as virtual time.
"""
