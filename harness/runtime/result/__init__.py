"""Turns what the processes of a run reported into its result."""
