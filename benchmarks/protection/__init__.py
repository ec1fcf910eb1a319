"""Measures how well the tests protect the source: line coverage, and planted faults."""
