"""Answers one question: how long does this design take at this size on this cluster?

`search.estimate` takes a `Question`. It makes the runs that `next_trial` asks for, and `conclude`
turns these trials into an `Estimate`. Both are pure, so tests can script the runs. `wording` has
the sentences about the result. `sweep`, `project`, `profile` and `check` all get their figures
here.

- `recording` is a simulation that knows which line of the user's code its critical path is in.
- `child` is the process that makes a trial.
- `projection` adds what emucoll only models, such as process groups, and the intervals.

A `Cause` is one way in which a line takes time, such as the traffic of a `get`. Its `CauseTime` is
its part of one run, and its `Impact` is what it takes at the target. A *turn* is the time in which
one rank runs, from one wait to the next.
"""
