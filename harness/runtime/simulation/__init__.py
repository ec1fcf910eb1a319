"""A run in virtual time, on a modelled cluster and in this one process."""
