"""Analyses of measured runs: how costs grow with the ranks, which ranks waited for which, and where
CPU time went.

Everything here is arithmetic: it reads no file, waits for nothing and prints nothing.
"""
