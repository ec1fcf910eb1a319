"""The command `emucoll ft torchft`: how many replicas and ranks torchft's real coordinator and
managers can handle.
"""
