"""Executes one run, over real sockets or in virtual time, and returns its result."""
