"""Pure functions from the evidence to the next runs and to the verdict. Begin with `decision`."""
