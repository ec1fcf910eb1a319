"""The commands that measure, compare, gate and project many runs."""
