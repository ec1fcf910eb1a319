"""The history: every `emucoll run` is stored with its commit, listed, and plotted over commits."""
