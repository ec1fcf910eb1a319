"""Decides the time of each line at the target, and whether a timeout would expire there."""
