"""`python -m emucoll`: the same as the command `emucoll`."""

from emucoll.harness.cli.main import main

if __name__ == "__main__":
    main()
