"""`emucoll diagnose`: finds the ranks that block a real job, from its logs and dumps."""
