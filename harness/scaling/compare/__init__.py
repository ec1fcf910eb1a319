"""`emucoll compare`: shows two runs, two revisions, or a run and a real job's logs side by side."""
