"""Evaluates once what many ranks compute from equal inputs, where no rank could tell.

`sites` finds the places at which that may be possible, and `rewriting` lets them ask `reuse` for a
result. That has one if `effects` proves that the code only computes and finds its inputs equal, and
if `uses` proves that nothing changes the result, whose parts `shapes` describes.
"""
