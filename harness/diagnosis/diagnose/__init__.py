"""`emucoll diagnose`: which rank holds a real job up, from the files that it left behind."""
