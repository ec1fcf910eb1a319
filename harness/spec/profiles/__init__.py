"""Profiles: files of values with units and sources: clusters, hosts, training jobs."""
