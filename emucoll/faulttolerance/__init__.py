"""Fault-tolerant training: replicas leave and join while the others keep training."""
