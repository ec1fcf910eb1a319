"""Profiles the user's own code line by line. `run` takes it through three folders:

1. `measure` makes ordinary runs of growing sizes, up to the target if that fits. Each gives its
   critical path by line. If the target does not fit, a few of its ranks are timed.
2. `decide` turns these runs into the time of each line at the target, and starts no simulation.
3. `explain` describes that one result, which the verdict, the tables and the charts all read.

A `Cause` is one way in which a line takes time, such as the traffic of a `get`. Its `CauseTime` is
its part of one run, and its `Impact` is what it takes at the target.

A *turn* is the time in which one rank runs, from one wait to the next. A *small* job runs in the
profile's own process, and its computation takes no time. Any other is *sampled*.
"""
