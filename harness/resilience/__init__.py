"""Fault-tolerant jobs (`emucoll ft`), and effective training time (`emucoll ett`)."""
