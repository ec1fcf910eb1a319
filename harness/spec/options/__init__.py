"""The options of the command line, and files of runs, turned into specs."""
