"""Runs on several hosts: starts a process on each, probes them, distributes the ranks, and detects
lost hosts.
"""
