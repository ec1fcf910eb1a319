"""Effective training time: the share of a job's time in which it makes progress that it keeps.

`rates` turns counts of failures into the time between them, `storage` turns sizes into write times,
`model` has the closed forms, `isolation` has those for jobs that lose one replica at a time,
`recovery` takes their inputs from a measured job, and `montecarlo` simulates failures. These
modules only calculate: they use no clock and no files, and random numbers only from the generator
that is passed in. Times are in seconds, and rates in failures of one node per second, unless their
names say otherwise.
"""
