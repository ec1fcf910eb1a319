"""Writes the files of a real job (NCCL logs, flight-recorder dumps, RAS status) for a simulated
one, with the known answer beside them.
"""
