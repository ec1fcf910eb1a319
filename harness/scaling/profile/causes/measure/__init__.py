"""Runs the user's code, and records what happens. Nothing here decides a line's time at the target.

`target` runs the target itself, and `largest_runs` the largest sizes that can finish. Both are
*sampled* runs, which `line_times` turns into records. `baseline` makes the small *traced* jobs.
`computation`, `large_jobs` and `memory` count, time and weigh the lines of a few ranks.
"""
