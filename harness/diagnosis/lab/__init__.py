"""`emucoll lab`: hangs whose answer is known, and the scores of detectors on them."""
