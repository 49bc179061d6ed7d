"""Runs the command line as `python -m fairlead`."""

from fairlead.apps.cli import main

if __name__ == "__main__":
    main()
