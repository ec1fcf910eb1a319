"""Several hosts: starts a process on each, surveys them, shares the ranks out, and notices a
loss.
"""
