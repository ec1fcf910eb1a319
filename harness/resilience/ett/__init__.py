"""`emucoll ett`: effective training time, from the profile of a training job."""
