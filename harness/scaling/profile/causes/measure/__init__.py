"""Makes the runs of a profile.

`small_jobs` and then `ladder` run growing sizes, each as a `recorded_run`. `timing` times a few
ranks of the jobs that do not fit, and `experiment` runs one size again without its bottleneck.
Lines are traced only for `memory`, and to see which `branches` the small jobs take.
"""
