"""The user's modules, which each rank has for itself, as a process of its own would."""
