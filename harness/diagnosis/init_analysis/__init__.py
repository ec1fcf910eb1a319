"""Groups the records of NCCL logs by communicator, and finds slow phases, stragglers and hangs."""
