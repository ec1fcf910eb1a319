"""Measures how well the tests protect the source: branch coverage, and planted faults."""
