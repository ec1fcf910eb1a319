"""The compiled engine, which steps the ring AllGathers of all ranks of a process over TCP.

`program` translates a schedule, `loop` is what is compiled, and `engine` takes ranks in and out.
Whatever is unusual is left to `emucoll.collectives.driver`, from the place where it was met.
"""
