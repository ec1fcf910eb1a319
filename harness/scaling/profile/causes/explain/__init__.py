"""Puts the decided times into the costs and the words that all workloads of a profile share."""
