"""`emucoll project`: predicts how long plans take on modelled clusters."""
