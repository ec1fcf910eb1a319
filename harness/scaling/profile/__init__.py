"""`emucoll profile`: finds the phase, resource and line of code that will dominate at a larger
size.
"""
