"""The profile of a torchrun script (`--script`).

`measure` runs the script at the sizes that `sizes` chooses. `blame` divides each run's time and
memory among lines, and `costs` turns those into the costs of the profile.
"""
