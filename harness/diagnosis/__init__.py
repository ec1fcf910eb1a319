"""Explains a real job from its files: NCCL logs, flight-recorder dumps and RAS status."""
