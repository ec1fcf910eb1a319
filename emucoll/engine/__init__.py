"""Compiled loops for the usual case over TCP: ring AllGathers (`gather`) and the store's requests
of a formation (`store`).

The modules `…_loop` are what is compiled. Whatever is unusual goes on in Python, from the place
where it was met, so that faults are diagnosed by one piece of code.
"""
