"""`python -m pycoll` is the command `pycoll`."""

import sys

from .cli import main

if __name__ == "__main__":  # Tools that import every module must not run the command.
    sys.exit(main())
