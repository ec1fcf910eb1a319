"""Profiles the user's own code line by line. `run` takes it through four folders:

1. `measure` runs the target, or else the largest sizes that can finish, and some small traced jobs.
2. `model` predicts the target from those small jobs, and finds out who waits for whom.
3. `decide` reconciles the two in one pure function.
4. `explain` describes that one result, which the verdict, the tables and the charts all read.

A *cost* is one kind of time at one call site, such as the latency of a `get`. A `Cause` groups the
costs that a user would remove together, and its `Blame` is its part of one critical path. Its
`Impact` is the time that it takes at the target, and what the job would save without it. The
`Breakdown` has all impacts and the job's total time.

A *turn* is the time in which one rank runs, from one wait to the next. A *traced* run records the
cause of every event, whereas a *sampled* run is only looked at now and then, and can be far larger.
"""
