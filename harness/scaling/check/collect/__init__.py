"""Collects the evidence: makes the runs that are asked for, and follows the change in them."""
