"""`emucoll sweep`, `runs` and `show`: many runs, each saved as soon as it ends, and how their
metrics grow with the number of ranks.
"""
