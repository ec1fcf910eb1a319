"""Compare what a run needs with what this machine has, before anything is started.

`machine` reads the machine and judges nothing. The other modules judge and read nothing: `case`
calculates what a layout takes, `limits` compares that with what there is, and `arithmetic` chooses
the layout and is the module that others call. None of them knows the command line, processes or
sockets.
"""
