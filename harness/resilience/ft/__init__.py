"""The command `emucoll ft`: jobs that go on training after replicas have failed."""
