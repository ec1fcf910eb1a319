"""The profile of ranks that run in emucoll's workers: a plan, a formation or a program.

There are three kinds of evidence. Runs on this machine, over real sockets, show what is consumed
(CPU by phase and role, memory, connections, requests), and the fitted growth extrapolates that to
the target. Samples of such runs show in which functions the CPU goes. A simulation in virtual time
shows where the time goes on a cluster, along the critical path, at the same sizes and at the target
itself, so that nothing has to be extrapolated there. Where a user's code cannot run in virtual
time, the first two answer alone. A user's program or formation that can is measured by `causes`.
"""
