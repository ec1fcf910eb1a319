"""Predicts what absent ranks would contribute to a collective, from what real ranks contributed.

Every contribution is taken apart into integers (`objects.py`, `tensors.py`). For each of these,
`search.py` finds the simplest formula of the rank that all samples agree with. A formula is
confirmed if the search finds the same one without the two newest samples, and if no equally simple
formula predicts something else. Otherwise the search names the ranks that would settle it.
"""
