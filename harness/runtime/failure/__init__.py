"""Explains why a run failed or hung. Nothing here starts a process or waits."""
