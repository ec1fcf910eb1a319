"""The profile of a torchrun script (`--script`).

`measure` runs the script at the sizes that `sizes` chooses. `blame` divides each run's time and
memory among lines, `costs` fits their growth, `findings` ranks them, and `report` words the result.
"""
