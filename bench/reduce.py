"""`pycoll bench reduce` as a script: mpirun -n 2 python bench/reduce.py"""

import sys

from pycoll.cli import main

sys.exit(main(["bench", "reduce", *sys.argv[1:]]))
