"""Parses the text that NCCL writes with NCCL_DEBUG=INFO into records, and repairs damaged lines."""
