"""Runs an unmodified NCCL without a GPU (`--library`).

`build` compiles the stand-in for CUDA in `standin/` and links the user's archive against it. Each
real rank is a process of `standin/rank.c`, which `processes` starts and `controller` directs. On
this machine both run in a `supervisor` process with a network of its own, as does the
`impersonator` of `--real one`. `result` and `failure` turn what they saw into a run's result.
"""
