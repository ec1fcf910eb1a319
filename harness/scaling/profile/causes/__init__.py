"""Profiles the user's own code by following causes, and proves the verdict by experiment.

A *cost* is one kind of time at one call site, such as the latency of a `get`. A `Cause` groups the
costs that a user would remove together, and its `Blame` is its part of one critical path. Its
`Impact` is the time that it takes at the target, and what the job would save without it. The
`Breakdown` has all impacts and the job's total time, and the `Estimator` computes it.

A *turn* is the time in which one rank runs, from one wait to the next. A *traced* run records the
cause of every event, whereas a *sampled* run is only looked at now and then, and can be far larger.

1. `baseline` simulates doubling sizes. That gives the load of each cost, and counts the lines that
   a few ranks execute.
2. `scale_model` finds out how often each cost recurs along the critical path. It then simulates a
   small job whose costs have the proportions that they have at the target.
3. `blame` gives each second of that job's critical path to a line, and `breakdown` simulates the
   job again without each of the largest costs.
4. Meanwhile, `target` simulates the real size in another process. `larger_sizes` corrects the
   breakdown by that run, and adds `slow_lines`, `timeouts` and the `branches` that never ran.
5. `costs` describes them for the part of the profile that all workloads share.
"""
