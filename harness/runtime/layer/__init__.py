"""A private layer over the file system, which keeps users' code from changing their files.

The code sees the real files together with its own changes, which are stored in a folder of
emucoll's. `view` reads through the layer, `layer` records changes, and `interception` makes
Python's functions use both. `overlay` or `landlock` confines native code. `workspace` has the
layers of a command, and keeps those of `run`. Nothing here knows PyTorch or ranks.
"""
