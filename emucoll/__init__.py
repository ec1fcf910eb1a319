"""emucoll: the algorithms that emulated ranks run, and the networks, real and virtual, that they
run on. The processes, the command line and the plots are in `emucoll.harness`.
"""

__version__ = "0.10.0"
