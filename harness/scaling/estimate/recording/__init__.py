"""A simulation of the user's code that records its critical path by line."""
