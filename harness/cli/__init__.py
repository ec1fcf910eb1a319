"""The command line: one thin module for each command, and what the commands share.

A command turns its options into a spec, passes it to the part of the harness that does the work,
and returns what is to be printed; see `decorator.command`. Data goes to stdout, everything else to
stderr. Commands don't import each other.
"""
