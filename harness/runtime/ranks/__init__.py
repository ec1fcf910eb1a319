"""Runs the ranks of one process and reports their state, over TCP and in virtual time alike."""
