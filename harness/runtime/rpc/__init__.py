"""The control plane: messages between a controller and its processes, over ZeroMQ."""
