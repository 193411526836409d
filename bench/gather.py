"""`pycoll bench gather` as a script: mpirun -n 2 python bench/gather.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "gather", *sys.argv[1:]]))
