"""Compiled loops for the usual case over TCP: ring AllGathers (`gather`) and the store's requests
of a formation (`store`).

Only the `…_loop` modules are compiled. When a loop meets anything unusual, Python continues from
exactly that point, so that the same code diagnoses faults with and without the engine.
"""
