"""The code in the process of a real rank. Only this package imports PyTorch.

`server.py` imports PyTorch once, installs the replacements, and forks the ranks. Tensors on the
emulated GPU are CPU tensors whose storage is marked (`marks.py`). The same marks follow inexact
answers through the script's computations.
"""
