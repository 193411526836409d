"""`pycoll bench barrier` as a script: mpirun -n 2 python bench/barrier.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "barrier", *sys.argv[1:]]))
