"""`emucoll profile --library`: finds the C++ function of a real NCCL that will dominate.

`measure` runs one real rank among each number of ranks while `recorder` samples it with perf.
`stacks` charges each sample to a function of the library. `prediction` divides the rank's CPU into
parts and extrapolates them, and `costs` describes them. `profiler` puts these together.
"""
