"""`emucoll calibrate`: measures what ranks, servers and connections cost on this machine."""
