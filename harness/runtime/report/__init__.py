"""The report of a run, for each kind of workload, and the charts that its page adds."""
