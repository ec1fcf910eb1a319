"""`emucoll check`: runs a change and the code before it side by side, and decides whether the
change passes its gates.
"""
