"""Real programs that can take the place of emucoll's servers: NCCL's root, PyTorch's store, and
torchft's lighthouse and manager.
"""
