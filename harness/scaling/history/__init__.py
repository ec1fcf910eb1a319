"""The history: every `emucoll run` is kept with its commit, listed, and drawn over commits."""
