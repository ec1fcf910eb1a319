"""Kills a torchrun script at each state of its files, and restarts it (`ft fuzz --script`).

One run records the files around each change (`runs`). `states` turns that record into the states
that a crash can leave. `search` starts the script from each of them, and `judge` compares the
weights and the optimizer of such a restart with those that the first run had at its steps.
"""
