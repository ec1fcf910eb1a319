"""Compare what a run needs with what this machine has, before anything is started.

`emucoll.machine` reads its limits. The modules here are pure: `resource_usage` calculates what a
layout takes, `limits` compares that with the machine, and `choose_layout` picks the number of
workers and the start window. None of them knows the command line, processes or sockets.
"""
