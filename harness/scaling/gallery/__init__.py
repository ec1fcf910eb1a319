"""`emucoll gallery`: published stories of slow initializations, replayed with emucoll's parts."""
