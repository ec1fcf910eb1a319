"""Projects designs to several sizes and to samples of a cluster, for `project` and `sweep`.

Built-in algorithms, plans and process groups compute nothing of their own, so one plain simulation
answers for them. The part of a design in which ranks run the user's code gets an `Estimate`.
"""
