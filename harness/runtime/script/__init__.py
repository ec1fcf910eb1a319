"""Runs an unchanged torchrun script as a job of which only a few ranks are real (`--script`).

`rank/` is the code in a real rank's process, where it replaces NCCL, gloo, the store and CUDA. All
real ranks send their collectives to one `Coordinator`. For the ranks that do not run, it answers
with the rules that `fit/` finds in the contributions of those that do.
"""
