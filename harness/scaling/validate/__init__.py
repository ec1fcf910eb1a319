"""`emucoll validate`: compares the model's predictions with runs that it was not fitted to."""
