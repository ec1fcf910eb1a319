"""Runs a user's unchanged Python as ranks (`--program`).

A program is `def main(store, rank, world_size)` or `async def main(rank, world_size)`. Many ranks
share one process, so each gets an `EmulatedProcess`. While a program runs, the functions of the
standard library and of PyTorch that block, read a clock or identify a process are replaced by ones
that act on the running rank, and behave as before outside of ranks (`emucoll.programs.emulation`).

A rank's threads are greenlets (`green`). Its coroutines run on an event loop of its own in one of
them (`rank_loop`, `network_loop`), and reach other ranks through a table of ports (`ports`).
"""
