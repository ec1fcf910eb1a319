"""Starts, watches and stops child processes, and sets them up from the inside."""
