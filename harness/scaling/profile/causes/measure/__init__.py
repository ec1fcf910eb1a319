"""Makes the runs that only a profile needs.

`small_jobs` watches the keys, `memory` traces the lines of some of them, and `experiment` runs one
size again without its bottleneck.
"""
