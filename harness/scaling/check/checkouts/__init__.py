"""Gives each side of a check its own checkout, imports and builds, and runs commands in them."""
