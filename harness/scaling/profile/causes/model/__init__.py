"""Predicts the target from the traced jobs, and finds out who waits for whom.

`scale_model` simulates a small job whose costs have the proportions that they have at the target.
`blame` gives each second of its critical path to a line, and `breakdown` simulates it again without
each of the largest costs.
"""
